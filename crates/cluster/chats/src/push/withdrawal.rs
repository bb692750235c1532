//! Publishes `$events/withdrawn/N` for a message that is deleted after a push event has had its id.
//!
//! A delete is a pending erasure, so a second replicated cursor follows those. The partition
//! forgets no erasure before this cursor has passed it, and a new leader therefore misses none.
//!
//! The leader withdraws between its rounds. So a message is either gone before a round reads it, or
//! its events are in [`SentEvents`] before its erasure is examined. If that memory does not reach
//! back far enough, the withdrawal names all recipients that the topic has now.

use bytes::Bytes;
use magpie_codec::{MessageId, Text, TopicFilter, TopicName};
use magpie_failpoint::Size;
use magpie_partitions::replica_task::{propose, uncancelled};
use magpie_state::partition::{OpenRound, PartitionCommand, PartitionState, PushCursor, PushStep};
use magpie_state::{ClientId, Erasure, Position};

use super::sent::{Name, SENT_BYTES_MAX, SentEvents};
use super::{Leader, event, recipients};

/// The most erasures that one command passes.
const ERASURES_MAX: Size<usize> = Size::new(1024, "push step", 1);
/// The most queries for one command, so that many deletes of old messages do not delay a round.
const QUERIES_MAX: usize = 64;

/// A command that is being composed.
struct Step {
    to: PushCursor,
    events: Vec<Bytes>,
    /// The bytes that its events may still take.
    bytes_left: usize,
    queries: usize,
}

impl Leader<'_> {
    /// Prepares the withdrawals of this term. A new cursor begins behind all erasures.
    pub(super) async fn begin_withdrawals(&mut self) -> Option<()> {
        let (from, newest) = self.group.with_state(|state| {
            let cursor = state.withdrawal_cursor().cloned();
            (cursor, state.pending_erasures().newest())
        });
        let new = PushCursor {
            after: newest,
            round: None,
        };
        let to = from.clone().unwrap_or(new);
        // After this commit, the push events of all earlier leaders are applied.
        self.commit_withdrawals(from, to, Vec::new()).await?;
        let pushed = self.group.with_state(|it| it.push_cursor().cloned())?;
        let floor = pushed.round.map_or(pushed.after, |it| it.upto);
        let config = &self.push.config;
        let bytes_max = config.buffer_bytes(SENT_BYTES_MAX, config.partitions);
        self.sent = Some(SentEvents::new(floor, bytes_max));
        Some(())
    }

    /// Commits the withdrawals for the next pending erasures, if there are any.
    pub(super) async fn withdraw(&mut self) -> Option<()> {
        let (from, erasures, has_capacity) = self.group.with_state(|state| {
            let from = state.withdrawal_cursor()?.clone();
            let pending = state.pending_erasures().above(from.after);
            let pending = pending.map(|(at, it)| (at, it.erasure.clone()));
            let erasures = Vec::from_iter(pending.take(ERASURES_MAX.get()));
            Some((from, erasures, state.can_emit_events()))
        })?;
        let mut step = Step {
            to: from.clone(),
            events: Vec::new(),
            bytes_left: usize::from(has_capacity) * self.push.step_bytes_max(),
            queries: 0,
        };
        for (at, erasure) in erasures {
            match erasure {
                Erasure::Sender(user) => self.sent.as_mut()?.forget(&user),
                Erasure::Message(topic, position) if self.is_pushed(&topic) => {
                    let added = self.add_withdrawal(&mut step, at, &topic, position).await;
                    if added.is_none() {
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
        self.commit_withdrawals(Some(from), step.to, step.events)
            .await
    }

    /// After a split, a partition also has the erasures of topics that are now in others.
    fn is_pushed(&self, topic: &TopicName) -> bool {
        matches(&self.push.filters, topic) && self.push.partitions.of_topic(topic) == self.partition
    }

    /// Adds the remaining events for the message at `position`, whose erasure is at `at`. Returns
    /// `None` if a later command must continue from the step's cursor.
    async fn add_withdrawal(
        &self,
        step: &mut Step,
        at: Position,
        topic: &TopicName,
        position: Position,
    ) -> Option<()> {
        let id = MessageId::new(self.partition.0, position.0, self.push.control.mark());
        let by_membership = matches(&self.push.member_filters, topic);
        loop {
            let after = step.to.round.as_ref().map_or("", |it| it.client.0.as_str());
            let (names, is_complete) = match self.sent.as_ref()?.recipients(topic, position, after)
            {
                Some(names) => (names, true),
                None if step.queries == QUERIES_MAX || step.bytes_left == 0 => return None,
                None => {
                    step.queries += 1;
                    self.all_recipients(topic, by_membership, after).await?
                }
            };
            let mut rest = &names[..];
            while !rest.is_empty() {
                if step.bytes_left == 0 {
                    return None;
                }
                let (payload, count) = event::withdrawal(topic, id, by_membership, rest);
                step.to.round = Some(OpenRound {
                    upto: at,
                    topic: topic.clone(),
                    client: ClientId(Text::try_from(rest[count - 1].0.as_str()).ok()?),
                });
                step.bytes_left = step.bytes_left.saturating_sub(payload.len());
                step.events.push(payload);
                rest = &rest[count..];
            }
            if is_complete {
                return Some(());
            }
        }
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

    /// Returns `None` unless the cursor has moved to `to`.
    async fn commit_withdrawals(
        &self,
        from: Option<PushCursor>,
        to: PushCursor,
        events: Vec<Bytes>,
    ) -> Option<()> {
        let group = self.group.clone();
        let count = events.len() as u64;
        let step = PushStep {
            from,
            to: Some(to.clone()),
            events,
        };
        uncancelled(async move {
            propose(&group, &PartitionCommand::Withdraw(Box::new(step))).await?;
            let has_moved = |it: &PartitionState| it.withdrawal_cursor() == Some(&to);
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
