//! Publishes push events: the clients that have not acknowledged the newest message of a topic. Runs on the leader of the topic's partition.
//!
//! ```text
//!   topic index ──► newest message and count ──► each session partition lists ──► ACL ──► Push: cursor + outbox ──► $events/push/N
//!   (cursor, upto]   of each topic (round.rs)     its recipients (recipients.rs)           (event.rs)
//! ```
//!
//! A round covers the messages that are older than `push_delay`, and begins `push_interval` after the previous one has ended. It names a
//! client at most once per topic. A large round takes several commands, and the next leader resumes it from the replicated cursor.
//!
//! The cursor does not hold back the log. Rounds read the topic index, which keeps a trimmed message for as long as a session has not
//! acknowledged it, or until the cursor passes it if a replay has yet to bring it. For `member_push_filters`, the recipients are the
//! members of a chat, who need no session; their trimmed messages come from history. A topic of
//! `broadcast_push_filters` is such a chat, but its event stands for all members, and names only the mentioned ones.
//!
//! An event previews the current version of its message (`preview.rs`). Between its rounds, the
//! leader withdraws the events of deleted messages (`withdrawal.rs`).

mod event;
mod pace;
mod preview;
pub(crate) mod recipients;
mod round;
mod sent;
mod withdrawal;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magpie_archive::history::History;
use magpie_codec::{Text, TopicFilter};
use magpie_control::{Access, ControlGroup};
use magpie_metrics::{Gauge, Metric};
use magpie_partitions::index::PartitionIndex;
use magpie_partitions::leader_gauges::LeaderGauges;
use magpie_partitions::replica_task::{Partition, propose, rounds, uncancelled};
use magpie_partitions::{ClusterSettings, Config, Partitions};
use magpie_state::partition::{OpenRound, PartitionCommand, PartitionState, PushCursor, PushStep};
use magpie_state::{ClientId, PartitionId, Position, Publish};
use tokio::sync::Mutex;
use tokio::time::Instant;

use pace::Pace;
use recipients::Place;
use round::{Round, Summary};
use sent::SentEvents;
use withdrawal::Withdrawing;

const GAUGES: [&Metric<Gauge, 1>; 1] = [&magpie_metrics::PUSH_LAG_SECONDS];

/// The interval between checks for a due round, and between retries.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// A command ends with the event that reaches this size, or a quarter of the outbox.
const STEP_BYTES_MAX: u64 = 512 << 10;
/// A round waits for progress reports for `down_after` plus this time, which lets the partitions end a dead node's connections.
const PROGRESS_SLACK: Duration = Duration::from_secs(10);

/// Publishes the push events of the partitions that this node leads, until the node stops. Call it once the cluster has formed.
pub async fn run(partitions: Partitions, control: ControlGroup, access: Access, history: History) {
    let config = &partitions.config;
    let inputs = |it: &ClusterSettings| {
        let filters = [
            &it.push_filters,
            &it.member_push_filters,
            &it.broadcast_push_filters,
        ];
        (
            filters.map(Vec::clone),
            it.push_interval,
            it.push_delay,
            it.is_provisional,
        )
    };
    let following = async {
        loop {
            let settings = config.settings.get();
            let stop = partitions.stop.child_token();
            if let Some(push) = prepare(&partitions, &control, &access, &history, &settings) {
                // After a change, new tasks resume from the cursors as new leaders would.
                partitions.groups.lead(&stop, Arc::clone(&push), lead);
                magpie_task::spawn(stop.clone().run_until_cancelled_owned(async move {
                    push.follow().await;
                }));
            }
            while inputs(&config.settings.get()) == inputs(&settings) {
                magpie_task::tick(LOOK_EVERY).await;
            }
            stop.cancel();
        }
    };
    partitions.stop.run_until_cancelled(following).await;
}

/// `None` if these settings cause no events.
fn prepare(
    partitions: &Partitions,
    control: &ControlGroup,
    access: &Access,
    history: &History,
    settings: &ClusterSettings,
) -> Option<Arc<Push>> {
    let parse = |texts: &[String]| {
        Vec::from_iter(
            texts
                .iter()
                .filter_map(|it| TopicFilter::try_from(it.as_str()).ok()),
        )
    };
    let broadcast_filters = parse(&settings.broadcast_push_filters);
    let member_filters = [
        parse(&settings.member_push_filters),
        broadcast_filters.clone(),
    ]
    .concat();
    let filters = [parse(&settings.push_filters), member_filters.clone()].concat();
    if filters.is_empty() || settings.is_provisional {
        return None;
    }
    let pace = |_| Pace::new(settings.push_interval, settings.push_delay, Instant::now());
    Some(Arc::new(Push {
        paces: partitions.all().map(pace).map(Mutex::new).collect(),
        partitions: partitions.clone(),
        control: control.clone(),
        access: access.clone(),
        history: history.clone(),
        config: Arc::clone(&partitions.config),
        filters,
        member_filters,
        broadcast_filters,
    }))
}

/// The settings and handles that all partitions share.
struct Push {
    partitions: Partitions,
    control: ControlGroup,
    access: Access,
    history: History,
    config: Arc<Config>,
    /// Each list includes the next.
    filters: Vec<TopicFilter>,
    member_filters: Vec<TopicFilter>,
    broadcast_filters: Vec<TopicFilter>,
    /// Indexed by partition. A leader holds the lock for its whole term.
    paces: Vec<Mutex<Pace>>,
}

impl Push {
    /// A command ends with the event that reaches this size.
    fn step_bytes_max(&self) -> usize {
        STEP_BYTES_MAX.min(self.config.settings.get().outbox_bytes_max.as_u64() / 4) as usize
    }

    /// Keeps pace in the partitions that this node does not lead. Never returns.
    async fn follow(&self) {
        loop {
            magpie_task::tick(LOOK_EVERY).await;
            for (partition, group) in self.partitions.groups.partitions() {
                if let Ok(mut pace) = self.paces[usize::from(partition.0)].try_lock() {
                    observe(&group, &mut pace);
                }
            }
        }
    }
}

/// Publishes a partition's push events during one term.
async fn lead(push: Arc<Push>, partition: PartitionId, group: Partition) {
    let mut pace = push.paces[usize::from(partition.0)].lock().await;
    let mut leader = Leader {
        push: &push,
        partition,
        group: &group,
        searched: Position::START,
        unreadable_since: None,
        interrupted: None,
        sent: None,
        withdrawing: Withdrawing::default(),
        lag: LeaderGauges::new(partition, &GAUGES),
    };
    let mut next_round = rounds(LOOK_EVERY);
    loop {
        next_round().await;
        let cursor = observe(&group, &mut pace);
        // After a failure, the next attempt or the next leader continues from the cursor.
        let _ = leader.advance(cursor, &mut pace).await;
    }
}

/// Records the replica's state in `pace`, and returns its cursor.
fn observe(group: &Partition, pace: &mut Pace) -> Option<PushCursor> {
    let cursor = group.with_state(|state| state.push_cursor().cloned());
    pace.observe(cursor.as_ref(), group.applied(), Instant::now());
    cursor
}

/// The push events of one partition, while this node leads it.
struct Leader<'a> {
    push: &'a Push,
    partition: PartitionId,
    group: &'a Partition,
    /// No message between the cursor and this position matches a filter.
    searched: Position,
    /// The first of the latest failures to read a round's messages.
    unreadable_since: Option<Instant>,
    /// If an erasure has interrupted a round: the end of its wait for progress reports.
    interrupted: Option<Instant>,
    /// `None` until the withdrawals have begun.
    sent: Option<SentEvents>,
    withdrawing: Withdrawing,
    lag: LeaderGauges,
}

impl Leader<'_> {
    /// Runs a round if one is open or due.
    async fn advance(&mut self, cursor: Option<PushCursor>, pace: &mut Pace) -> Option<()> {
        let trimmed = Position::end_of(self.group.with_state(PartitionState::trimmed));
        let Some(cursor) = cursor else {
            self.sent = None;
            // Messages that were queued long before push events were switched on cause none.
            return self.skip(None, trimmed, pace).await;
        };
        if self.sent.is_none() {
            return self.begin_withdrawals().await;
        }
        // After a failure, the next look repeats it. Push events need not wait for that.
        let _ = self.withdraw().await;
        let after = cursor.after.max(self.searched);
        let upto = match &cursor.round {
            Some(open) => open.upto,
            None => pace.due(Instant::now())?.max(after),
        };
        let index = self.push.partitions.groups.index(self.partition)?;
        let mut round = Round::new(
            self.push.config.settings.get().push_payload_bytes.as_u64() as usize,
            cursor.round.is_some(),
        );
        (round.skips_quiet, round.member_filters) = (
            self.push.control.has_chats(),
            self.push.member_filters.clone(),
        );
        round
            .broadcast_filters
            .clone_from(&self.push.broadcast_filters);
        // All rounds together get a sixteenth of the node's memory, as four kinds of buffers would.
        let config = &self.push.config;
        round.bytes_max = 4 * config.buffer_bytes(round::ROUND_BYTES_MAX / 4, config.partitions);
        let read_at = Position::end_of(self.group.applied());
        let Some(upto) = self.read(&mut round, &index, after, upto).await else {
            // The age of the messages is unknown, but at least this.
            let since = *self.unreadable_since.get_or_insert_with(Instant::now);
            let age = self.push.config.settings.get().push_delay + since.elapsed();
            self.lag.set([age.as_secs()]);
            return None;
        };
        self.unreadable_since = None;
        if round.is_empty() && cursor.round.is_none() {
            self.searched = upto;
            self.interrupted = None;
            self.lag.set([0]);
            // Keep the cursor recent, or a filter that is added later would cause events for old messages.
            return if cursor.after < trimmed {
                self.skip(Some(cursor), upto, pace).await
            } else {
                Some(())
            };
        }
        let published = self.publish(cursor, upto, round, read_at).await;
        if self.interrupted.is_none() {
            pace.restart(Instant::now());
        }
        published
    }

    /// Fills a round, and returns its end.
    async fn read(
        &self,
        round: &mut Round,
        index: &PartitionIndex,
        after: Position,
        upto: Position,
    ) -> Option<Position> {
        self.push.partitions.groups.await_time().await;
        let trimmed =
            || Position::end_of(self.group.with_state(PartitionState::trimmed)).clamp(after, upto);
        let before = trimmed();
        let history = &self.push.history;
        let now = self.push.partitions.clock.later();
        let source = (self.partition, self.group.applied());
        let reading = round.read_history(history, source, after, before, now);
        tokio::time::timeout(self.push.config.publish_deadline, reading)
            .await
            .ok()??;
        let end = round
            .read(index, &self.push.filters, after, upto, now)
            .await?;
        // Otherwise the log was trimmed meanwhile, and both sources may have left out a message.
        (round.member_filters.is_empty() || trimmed() == before).then_some(end)
    }

    /// Moves the cursor without events, so the interval does not restart.
    async fn skip(&self, from: Option<PushCursor>, after: Position, pace: &mut Pace) -> Option<()> {
        let to = PushCursor { after, round: None };
        commit(self.group, from, &to, Vec::new(), Vec::new()).await?;
        pace.ignore(to);
        Some(())
    }

    /// Publishes the remaining events of the round that ends at `upto`. It was read at `read_at`.
    async fn publish(
        &mut self,
        mut cursor: PushCursor,
        upto: Position,
        round: Round,
        read_at: Position,
    ) -> Option<()> {
        let Push {
            partitions, config, ..
        } = self.push;
        let oldest_ms = round.oldest_ms();
        let (summaries, mut after) = round.remaining(cursor.round.as_ref());
        let mut rest: &[Summary] = &summaries;
        let wait_until = Instant::now() + config.down_after + PROGRESS_SLACK;
        let wait_until = self.interrupted.take().unwrap_or(wait_until);
        let bytes_max = self.push.step_bytes_max();
        loop {
            self.lag
                .set([partitions.clock.later_ms().saturating_sub(oldest_ms) / 1000]);
            let (is_current, has_room) = self.group.with_state(|state| {
                let is_current = state.push_cursor() == Some(&cursor);
                (is_current, state.can_emit_events())
            });
            if !is_current {
                return None;
            }
            let may_wait = Instant::now() < wait_until;
            let page = if has_room {
                recipients::ask(
                    partitions,
                    (self.partition, self.group),
                    rest,
                    &after,
                    may_wait,
                )
                .await
            } else {
                None
            };
            let Some(mut page) = page else {
                tokio::time::sleep(LOOK_EVERY).await;
                if self.is_outdated(rest, read_at) {
                    // Only a waiting round is read again, or one user could stop all rounds.
                    magpie_failpoint::case!("an erasure interrupts a round of push events");
                    self.interrupted = Some(wait_until);
                    return None;
                }
                continue;
            };
            page.retain_notified(rest);
            let policy = Arc::clone(&self.push.access.policy().borrow());
            page.retain_permitted(&policy, self.push.access.ban_time_ms());
            let scheme = self.push.control.id_scheme();
            let previews = self.previews(rest, &page, read_at).await;
            let mut events =
                event::compose(self.partition, scheme, rest, page, &previews, bytes_max);
            // The events count as sent even if the outcome of their command stays unknown.
            if let Some(sent) = &mut self.sent {
                events.sent.drain(..).for_each(|it| sent.add(it));
            }
            let Place { message, client } = events.next.clone();
            (rest, after) = (&rest[message..], client);
            let to = match rest.first() {
                None => PushCursor {
                    after: upto,
                    round: None,
                },
                Some(_) if events.payloads.is_empty() => continue,
                Some(next) => PushCursor {
                    after: cursor.after,
                    round: Some(OpenRound {
                        upto,
                        topic: next.newest.topic.clone(),
                        client: ClientId(Text::try_from(after.as_str()).ok()?),
                    }),
                },
            };
            self.commit_events(cursor, to.clone(), events).await?;
            if rest.is_empty() {
                self.lag.set([0]);
                return Some(());
            }
            cursor = to;
        }
    }

    /// Commits the events together with the move of the cursor.
    async fn commit_events(
        &self,
        from: PushCursor,
        to: PushCursor,
        events: event::Events,
    ) -> Option<()> {
        magpie_failpoint::fail_point!("push.composed", &events.payloads);
        let group = self.group.clone();
        let count = events.payloads.len() as u64;
        let mut payloads = events.payloads;
        let mut with_sources = Vec::new();
        if events.sources.iter().any(Option::is_some) {
            let payloads = std::mem::take(&mut payloads);
            let now_ms = self.push.partitions.clock.later_ms();
            with_sources = event::with_sources(self.partition, payloads, events.sources, now_ms);
        }
        uncancelled(async move {
            commit(&group, Some(from), &to, payloads, with_sources).await?;
            magpie_metrics::PUSH_EVENTS_TOTAL.increment(count);
            magpie_metrics::PUSH_NOTIFICATIONS_TOTAL.increment(events.clients);
            Some(())
        })
        .await
    }

    /// Whether an erasure after `read_at` may have changed one of these summaries.
    fn is_outdated(&self, summaries: &[Summary], read_at: Position) -> bool {
        let (newest, last_forgotten, erasures) = self.group.with_state(|state| {
            let pending = state.pending_erasures();
            let last_forgotten = pending.progress().last_forgotten;
            (pending.newest(), last_forgotten, state.erasures().clone())
        });
        last_forgotten > read_at
            || (newest > read_at && summaries.iter().any(|it| it.is_outdated(&erasures)))
    }
}

/// Returns `None` unless the cursor has moved to `to`.
async fn commit(
    group: &Partition,
    from: Option<PushCursor>,
    to: &PushCursor,
    events: Vec<Bytes>,
    with_sources: Vec<Publish>,
) -> Option<()> {
    let step = Box::new(PushStep {
        from,
        to: Some(to.clone()),
        events,
    });
    let command = if with_sources.is_empty() {
        PartitionCommand::Push(step)
    } else {
        let events = with_sources;
        PartitionCommand::PushPreviews { step, events }
    };
    propose(group, &command).await?;
    let has_moved = group.with_state(|it| it.push_cursor() == Some(to));
    has_moved.then_some(())
}

#[cfg(test)]
mod tests;
