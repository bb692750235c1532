//! Publishes `$events/withdrawn/N` for a message that is deleted after a push event has counted it.
//!
//! A delete is a pending erasure, so a second replicated cursor follows those. The partition
//! forgets no erasure before this cursor has passed it, and a new leader therefore misses none.
//!
//! The leader withdraws between its rounds. So a message is either gone before a round reads it, or
//! its events are in [`SentEvents`] before its erasure is examined. If that memory does not reach
//! back far enough, the withdrawal names all recipients that the topic has now.
//!
//! Such a withdrawal, or one with many known recipients, moves into a replicated queue, so that the
//! cursor passes on. The queue's topics take turns, and a large one rests between its pages.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use bytes::Bytes;
use magpie_archive::history::read::{HISTORY_SELECTIONS_MAX, HistorySelection};
use magpie_codec::{MessageId, Text, TopicFilter, TopicName};
use magpie_failpoint::Size;
use magpie_partitions::replica_task::{propose, uncancelled};
use magpie_state::partition::{
    OpenRound, PartitionCommand, PartitionState, PushCursor, PushStep, QUEUED_WITHDRAWALS_MAX,
    QueuedWithdrawal,
};
use magpie_state::{ClientId, Erasure, Position};
use tokio::time::Instant;

use super::sent::{Name, SENT_BYTES_MAX, SentEvents};
use super::{Leader, event, recipients};

/// The most erasures that one command passes.
const ERASURES_MAX: Size<usize> = Size::new(HISTORY_SELECTIONS_MAX, "push step", 1);
/// The most queries for one command, so that many deletes of old messages do not delay a round.
const QUERIES_MAX: usize = 64;
/// A withdrawal with more recipients is queued, and its topic rests after a turn with more.
const NAMES_FEW: Size<usize> = Size::new(2000, "push step", 1);
const REST: Duration = Duration::from_secs(1);
/// Without an answer in this time, no message counts as quiet.
const QUIET_WITHIN: Duration = Duration::from_secs(2);

/// The state that a leader keeps between its withdrawals.
#[derive(Default)]
pub(super) struct Withdrawing {
    /// The messages of the erasures up to here were looked up.
    examined: Position,
    /// The erasures among those that the cursor has not passed, and whose messages caused no push event.
    quiet: BTreeSet<Position>,
    /// The topic of the queue that had the last turn.
    turn: Option<TopicName>,
    /// When the next turns of large topics may begin.
    resting: BTreeMap<TopicName, Instant>,
}

/// A command that is being composed.
struct Step {
    to: PushCursor,
    queue: Vec<QueuedWithdrawal>,
    events: Vec<Bytes>,
    /// The bytes that its events may still take.
    bytes_left: usize,
    queries: usize,
    /// The number of recipients in its events.
    names: usize,
}

impl Step {
    const fn new(to: PushCursor, bytes_left: usize) -> Self {
        Self {
            to,
            queue: Vec::new(),
            events: Vec::new(),
            bytes_left,
            queries: 0,
            names: 0,
        }
    }

    const fn is_full(&self) -> bool {
        self.bytes_left == 0 || self.queries == QUERIES_MAX
    }
}

impl Leader<'_> {
    /// Prepares the withdrawals of this term. A new cursor begins behind all erasures.
    pub(super) async fn begin_withdrawals(&mut self) -> Option<()> {
        let (from, newest) = self.group.with_state(|state| {
            let cursor = state.push_cursors().withdrawals.clone();
            (cursor, state.pending_erasures().newest())
        });
        let new = PushCursor {
            after: newest,
            round: None,
        };
        let to = from.clone().unwrap_or(new);
        // After this commit, the push events of all earlier leaders are applied.
        self.commit_withdrawals(from, Step::new(to, 0)).await?;
        let pushed = self.group.with_state(|it| it.push_cursor().cloned())?;
        let floor = pushed.round.map_or(pushed.after, |it| it.upto);
        let config = &self.push.config;
        let bytes_max = config.buffer_bytes(SENT_BYTES_MAX, config.partitions);
        self.sent = Some(SentEvents::new(floor, bytes_max));
        Some(())
    }

    /// Commits the withdrawals for the next pending erasures, and then some of the queued ones.
    pub(super) async fn withdraw(&mut self) -> Option<()> {
        self.pass_erasures().await?;
        self.serve_queue().await
    }

    /// A step that begins at the cursor.
    fn step(&self) -> Option<Step> {
        self.group.with_state(|state| {
            let bytes = usize::from(state.can_emit_events()) * self.push.step_bytes_max();
            Some(Step::new(state.push_cursors().withdrawals.clone()?, bytes))
        })
    }

    async fn pass_erasures(&mut self) -> Option<()> {
        let mut step = self.step()?;
        let from = step.to.clone();
        let (erasures, queued) = self.group.with_state(|state| {
            let pending = state.pending_erasures().above(from.after);
            let pending = pending.map(|(at, it)| (at, it.erasure.clone()));
            let erasures = Vec::from_iter(pending.take(ERASURES_MAX.get()));
            (erasures, state.push_cursors().queued.len())
        });
        self.withdrawing.quiet.retain(|at| *at > from.after);
        self.find_quiet(&erasures).await;
        for (at, erasure) in erasures {
            match erasure {
                Erasure::Sender(user) => self.sent.as_mut()?.forget(&user),
                Erasure::Message(..) if self.withdrawing.quiet.contains(&at) => {
                    magpie_failpoint::case!("a quiet message needs no withdrawal");
                }
                Erasure::Message(topic, position) if self.may_be_pushed(&topic, position) => {
                    let done = step.to.round.take().map(|it| it.client);
                    let mut done = done.unwrap_or_else(|| ClientId(Text::default()));
                    let has_room = queued + step.queue.len() < QUEUED_WITHDRAWALS_MAX;
                    if has_room && self.may_be_large(&topic, position) {
                        let (from, to) = (None, Some(done));
                        step.queue.push(QueuedWithdrawal {
                            topic,
                            position,
                            from,
                            to,
                        });
                    } else if !self.add_all(&mut step, &topic, position, &mut done).await {
                        let (upto, client) = (at, done);
                        let has_begun = !client.0.is_empty();
                        step.to.round = has_begun.then_some(OpenRound {
                            upto,
                            topic,
                            client,
                        });
                        break;
                    }
                }
                _ => {}
            }
            step.to = PushCursor {
                after: at,
                round: None,
            };
        }
        if step.to == from {
            return Some(());
        }
        self.commit_withdrawals(Some(from), step).await
    }

    /// Gives turns to the topics of the queue. In each, the oldest message gets one page of recipients.
    async fn serve_queue(&mut self) -> Option<()> {
        let (mut step, now) = (self.step()?, Instant::now());
        self.withdrawing.resting.retain(|_, until| *until > now);
        // Each message changes at most once in a command.
        let mut last: Option<(TopicName, Position)> = None;
        while !step.is_full() {
            let Withdrawing { turn, resting, .. } = &self.withdrawing;
            let next = self.group.with_state(|state| {
                let queue = &state.push_cursors().queued;
                let after = |start| queue.range((start, Unbounded)).next();
                let same = last
                    .take()
                    .and_then(|it| after(Excluded(it.clone())).filter(|next| next.0.0 == it.0));
                let passed = turn.clone().map(|it| Excluded((it, Position(u64::MAX))));
                let next = same.or_else(|| after(passed.unwrap_or(Unbounded)));
                next.map(|(message, done)| (message.clone(), done.clone()))
            });
            let is_resting = next
                .as_ref()
                .is_some_and(|it| resting.contains_key(&it.0.0));
            self.withdrawing.turn = next.as_ref().map(|it| it.0.0.clone());
            let Some(((topic, position), client)) = next else {
                break;
            };
            if is_resting {
                continue;
            }
            let (mut done, names) = (client.clone(), step.names);
            let is_complete = self.add_page(&mut step, &topic, position, &mut done).await;
            if step.names - names > NAMES_FEW.get() {
                magpie_failpoint::case!("a large withdrawal rests");
                self.withdrawing.resting.insert(topic.clone(), now + REST);
            } else if is_complete == Some(true) {
                last = Some((topic.clone(), position));
            }
            if is_complete == Some(true) || done != client {
                let (from, to) = (
                    Some(client),
                    Some(done).filter(|_| is_complete != Some(true)),
                );
                step.queue.push(QueuedWithdrawal {
                    topic,
                    position,
                    from,
                    to,
                });
            }
            if is_complete.is_none() {
                break;
            }
        }
        if step.queue.is_empty() {
            return Some(());
        }
        self.commit_withdrawals(Some(step.to.clone()), step).await
    }

    /// After a split, a partition also has the erasures of topics that are now in others.
    fn may_be_pushed(&self, topic: &TopicName, position: Position) -> bool {
        let events = || self.sent.as_ref()?.covering(topic, position);
        matches(&self.push.filters, topic)
            && self.push.partitions.of_topic(topic) == self.partition
            && events().is_none_or(|mut it| it.next().is_some())
    }

    fn may_be_large(&self, topic: &TopicName, position: Position) -> bool {
        match self
            .sent
            .as_ref()
            .and_then(|it| it.covering(topic, position))
        {
            Some(events) => events.map(|it| it.names.len()).sum::<usize>() > NAMES_FEW.get(),
            None => !matches(&self.push.broadcast_filters, topic),
        }
    }

    /// Looks up the messages of new erasures. History keeps an erased one until it rewrites that file.
    async fn find_quiet(&mut self, erasures: &[(Position, Erasure)]) {
        let new = erasures
            .iter()
            .filter(|it| it.0 > self.withdrawing.examined);
        let selection = |(at, erasure): &(Position, Erasure)| match erasure {
            Erasure::Message(topic, position) if self.may_be_pushed(topic, *position) => {
                let selection = HistorySelection {
                    above: Position(position.0.saturating_sub(1)),
                    upto: *position,
                    is_newest_first: true,
                    only_quiet: true,
                    accepts_awaited: true,
                    ..HistorySelection::for_erasure(topic, 1)
                };
                Some((*at, selection))
            }
            _ => None,
        };
        let (ats, selections): (Vec<_>, Vec<_>) = new.filter_map(selection).unzip();
        let Some(last) = ats.last().filter(|_| self.push.control.has_chats()) else {
            return;
        };
        self.withdrawing.examined = *last;
        let reading =
            (self.push.history).read_at(self.partition, self.group.applied(), &selections);
        if let Ok(Ok(pages)) = tokio::time::timeout(QUIET_WITHIN, reading).await {
            let quiet = ats.into_iter().zip(pages).filter(|it| it.1.quiet.is_some());
            self.withdrawing.quiet.extend(quiet.map(|it| it.0));
        }
    }

    /// Adds pages while the step has room. Returns whether the withdrawal is complete.
    async fn add_all(
        &self,
        step: &mut Step,
        topic: &TopicName,
        position: Position,
        done: &mut ClientId,
    ) -> bool {
        loop {
            match self.add_page(step, topic, position, done).await {
                Some(false) => {}
                outcome => return outcome.is_some(),
            }
        }
    }

    /// Adds the events for the next recipients after `done`, and advances that. Returns whether they
    /// were the last, or `None` if a later command must continue.
    async fn add_page(
        &self,
        step: &mut Step,
        topic: &TopicName,
        position: Position,
        done: &mut ClientId,
    ) -> Option<bool> {
        if self.push.partitions.of_topic(topic) != self.partition {
            // A split has copied the queue.
            return Some(true);
        }
        let id = MessageId::new(self.partition.0, position.0, self.push.control.id_scheme());
        let by_membership = matches(&self.push.member_filters, topic);
        let is_broadcast = matches(&self.push.broadcast_filters, topic);
        let (names, is_complete) = match self.sent.as_ref()?.recipients(topic, position, &done.0) {
            Some(names) => (names, true),
            None if is_broadcast => (Vec::new(), true),
            None if step.is_full() => return None,
            None => {
                step.queries += 1;
                self.all_recipients(topic, by_membership, &done.0).await?
            }
        };
        let (mut rest, mut owes_broadcast) = (&names[..], is_broadcast && done.0.is_empty());
        while owes_broadcast || !rest.is_empty() {
            if step.bytes_left == 0 {
                return None;
            }
            let kind = (by_membership, std::mem::take(&mut owes_broadcast));
            let (payload, count) = event::withdrawal(topic, id, kind, rest);
            if let Some((last, _)) = rest[..count].last() {
                *done = ClientId(Text::try_from(last.as_str()).ok()?);
            }
            step.bytes_left = step.bytes_left.saturating_sub(payload.len());
            step.events.push(payload);
            step.names += count;
            rest = &rest[count..];
        }
        Some(is_complete)
    }

    /// The next page of a topic's recipients, and whether it is the last.
    async fn all_recipients(
        &self,
        topic: &TopicName,
        by_membership: bool,
        after: &str,
    ) -> Option<(Vec<Name>, bool)> {
        magpie_failpoint::case!("a withdrawal does not know its recipients");
        let source = (self.partition, self.group);
        let page = recipients::ask_all(&self.push.partitions, source, topic, by_membership, after);
        let page = page.await?;
        let names = page.recipients.iter().map(recipients::name_of);
        Some((names.collect(), page.next.message > 0))
    }

    /// Returns `None` unless the cursor has moved to the step's.
    async fn commit_withdrawals(
        &self,
        from: Option<PushCursor>,
        Step {
            to, queue, events, ..
        }: Step,
    ) -> Option<()> {
        let group = self.group.clone();
        let count = events.len() as u64;
        let step = Box::new(PushStep {
            from,
            to: Some(to.clone()),
            events,
        });
        let command = if queue.is_empty() {
            PartitionCommand::Withdraw(step)
        } else {
            PartitionCommand::WithdrawQueued { step, queue }
        };
        uncancelled(async move {
            propose(&group, &command).await?;
            let has_moved =
                |it: &PartitionState| it.push_cursors().withdrawals.as_ref() == Some(&to);
            group.with_state(has_moved).then_some(())?;
            magpie_metrics::PUSH_WITHDRAWALS_TOTAL.increment(count);
            Some(())
        })
        .await
    }
}

fn matches(filters: &[TopicFilter], topic: &TopicName) -> bool {
    filters.iter().any(|it| it.matches(topic))
}
