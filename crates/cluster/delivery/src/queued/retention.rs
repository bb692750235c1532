//! Trims a partition's log, and keeps each message for as long as a session needs it. Runs on the partition leader.
//!
//! ```text
//!   log:      … purged │ kept rows only │ trimmed ─────── young: everything ─────── applied
//!                      ▲                ▲
//!        the checkpoint has the rows    Trim: the messages that sessions still need become rows
//! ```
//! When the young part exceeds its size or age, the leader queries which of its oldest messages are still needed
//! ([`crate::queued::undelivered`]), once for all replicas, and proposes a `Trim` that lists them. Each replica copies them from its own
//! log at its next checkpoint, and purges its log only when that checkpoint is on disk. A [sweep](super::sweep) queries the kept messages again
//! and deletes those that are no longer needed.
//!
//! A partition that does not respond is assumed to need everything. Nothing is trimmed then, and the log grows up to `message_hold_bytes`.
//! Above that, `stuck_log` drops messages and counts them as lost.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use magpie_control::{ControlGroup, Members};
use magpie_failpoint::Size;
use magpie_metrics::{Gauge, Metric};
use magpie_partitions::Partitions;
use magpie_partitions::index::{PartitionIndex, Waiting};
use magpie_partitions::leader_gauges::LeaderGauges;
use magpie_partitions::replica_task::{Partition, propose};
use magpie_state::partition::{PartitionCommand, PartitionState};
use magpie_state::{PartitionId, Position};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::eviction::{self, Eviction};
use super::retention_rules;
use super::stuck_log::StuckLog;
use super::sweep::Passes;
use crate::queued::undelivered::{KnownSessions, Undelivered, UndeliveredQuery};

/// The number of rounds per `log_retain`.
const ROUNDS_PER_RETENTION: u32 = 8;
/// Bounds on the interval between rounds.
const ROUND_MIN: Duration = Duration::from_millis(100);
const ROUND_MAX: Duration = Duration::from_secs(10);
/// Rounds follow each other at this interval while the log grows fast, and while the index is
/// [tight](PartitionIndex::is_tight), which holds all of the log's messages, needed or not.
const EARLY_ROUND: Duration = Duration::from_millis(500);
/// Connected clients have reported their progress within this time. While the index is tight,
/// everything older is trimmed.
const REPORTED_WITHIN: Duration = Duration::from_secs(2);
/// A round is due early once the log exceeds `log_retain_bytes` by this much.
const EXCESS_BYTES_MAX: Size<u64> = Size::new(64 << 20, "trim", 500);
/// The most messages and topics in one batch.
const MESSAGES_MAX: Size<usize> = Size::new(32_768, "trim", 10);
const TOPICS_MAX: usize = 8192;
/// Bytes of records that one trim keeps. Replicas copy them at their next checkpoint, and the next trim waits for the leader's checkpoint.
const KEEP_BYTES_MAX: Size<u64> = Size::new(4 << 20, "trim", 2000);
/// The longest wait for a checkpoint.
const CHECKPOINT_WITHIN: Duration = Duration::from_secs(30);
/// How long the positions of skipped records are remembered after a trim, for tails that lag.
const SKIPPED_KEPT_FOR: Duration = Duration::from_secs(600);

/// The gauges in which the leader reports the partition's messages.
const SIZES: [&Metric<Gauge, 1>; 4] = [
    &magpie_metrics::MESSAGES_YOUNG,
    &magpie_metrics::MESSAGES_KEPT,
    &magpie_metrics::MESSAGES_KEPT_BYTES,
    &magpie_metrics::MESSAGES_INDEX_BYTES,
];

/// Deletes queued messages in the partitions that this node leads. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Retention {
    pub(crate) partitions: Partitions,
    pub(crate) control: ControlGroup,
    pub(crate) members: Members,
    pub(crate) trims: Arc<Mutex<HashMap<PartitionId, Trims>>>,
}

/// The state that a leader carries between rounds.
struct Round {
    passes: Passes,
    /// Whether the log's growth has started the current round ahead of its time.
    is_for_growth: bool,
    known: KnownSessions,
    stuck_log: StuckLog,
    sizes: LeaderGauges,
}

/// The history of trims. Followers record it too, so that a change of leader does not restart [`SKIPPED_KEPT_FOR`].
#[derive(Default)]
pub(crate) struct Trims {
    /// Trimmed indexes, each with the time when this replica first saw it.
    recent: VecDeque<(u64, Instant)>,
    /// The highest index that has been trimmed for [`SKIPPED_KEPT_FOR`].
    old: Option<u64>,
}

impl Trims {
    fn note(&mut self, trimmed: u64, now: Instant) {
        let newest = self.recent.back().map(|(upto, _)| *upto).or(self.old);
        if trimmed > newest.unwrap_or(0) {
            self.recent.push_back((trimmed, now));
        }
        while let Some((upto, at)) = self.recent.front()
            && now - *at >= SKIPPED_KEPT_FOR
        {
            self.old = Some(*upto);
            self.recent.pop_front();
        }
    }

    /// The index below which skipped records may be forgotten, if the log begins at `first`.
    fn forgettable_below(&self, first: u64) -> u64 {
        self.old.map_or(0, |old| first.min(old + 1))
    }
}

impl Retention {
    /// Trims the log and enforces the limits on queued messages for each replica on this node, until `stop`.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let groups = &self.partitions.groups;
        groups.lead(&stop, self.clone(), Self::lead);
        groups.lead(&stop, self.clone(), Self::limit_session_bytes);
        let this = self.clone();
        let until = stop.clone();
        magpie_task::spawn(async move {
            let repair = |partition, group| this.clone().repair(partition, group);
            this.partitions.groups.tend(&until, repair).await;
        });
        while !stop.is_cancelled() {
            let settings = self.partitions.config.settings.get();
            let retain_bytes = settings.log_retain_bytes.as_u64();
            if let Some(control) = groups.control() {
                control.retain_log(retain_bytes, settings.log_retain);
            }
            for (partition, group) in groups.partitions() {
                group.retain_log(retain_bytes, settings.log_retain);
                let trimmed = group.with_state(PartitionState::trimmed);
                let mut trims = self.trims.lock();
                let trims = trims.entry(partition).or_default();
                trims.note(trimmed, Instant::now());
            }
            stop.run_until_cancelled(magpie_task::tick(self.round_every()))
                .await;
        }
    }

    /// The interval between rounds of retention and of the per-session limit.
    pub(super) fn round_every(&self) -> Duration {
        let every = self.partitions.config.settings.get().log_retain / ROUNDS_PER_RETENTION;
        every.clamp(ROUND_MIN, ROUND_MAX)
    }

    /// Runs the retention rounds of one term.
    async fn lead(self, partition: PartitionId, group: Partition) {
        eviction::begin_to_count(partition);
        let mut round = Round {
            passes: Passes::default(),
            is_for_growth: false,
            known: KnownSessions::default(),
            stuck_log: StuckLog::default(),
            sizes: LeaderGauges::new(partition, &SIZES),
        };
        round.is_for_growth = tokio::select! {
            biased;
            () = magpie_task::tick_after(Instant::now(), self.round_every()) => false,
            () = self.growth_round(&group) => true,
        };
        loop {
            // A later round, or the next leader, completes unfinished work.
            let finished = self.run_round(partition, &group, &mut round).await;
            let _ = self.forget_skipped(partition, &group).await;
            round.is_for_growth = tokio::select! {
                biased;
                () = tokio::time::sleep(self.round_every()) => false,
                () = self.tight_round(partition) => false,
                () = self.growth_round(&group), if finished.is_some() => true,
            };
        }
    }

    /// Resolves when a round is due because the log has grown. Under a heavy load, it would
    /// otherwise gain gigabytes between two rounds, all in newly filled files.
    async fn growth_round(&self, group: &Partition) {
        let mut applied = group.watch_applied();
        while applied.changed().await.is_ok() {
            magpie_task::tick(EARLY_ROUND).await;
            let retained = self.partitions.config.settings.get().log_retain_bytes;
            let bytes_max = retained.as_u64().saturating_add(EXCESS_BYTES_MAX.get());
            let excess = group.settled(bytes_max, Duration::MAX).min(reported(group));
            if excess > Some(group.with_state(PartitionState::trimmed)) {
                return magpie_failpoint::case!("a log that grows fast is trimmed early");
            }
        }
        std::future::pending().await
    }

    /// Resolves when a round is due because of the index's memory.
    async fn tight_round(&self, partition: PartitionId) {
        let Some(index) = self.partitions.groups.any_index(partition) else {
            return std::future::pending().await;
        };
        index.until_tight().await;
        tokio::time::sleep(EARLY_ROUND).await;
    }

    /// Discards old positions of skipped records, to bound their memory. A tail that is still that far behind gets a gap.
    async fn forget_skipped(&self, partition: PartitionId, group: &Partition) -> Option<()> {
        let first = group.log_range().start;
        let below = self.trims.lock().get(&partition)?.forgettable_below(first);
        if below > group.with_state(PartitionState::readable_from) {
            propose(group, &PartitionCommand::ForgetSkipped { below }).await?;
        }
        Some(())
    }

    async fn run_round(
        &self,
        partition: PartitionId,
        group: &Partition,
        round: &mut Round,
    ) -> Option<()> {
        let index = self.partitions.groups.index(partition)?;
        let partitions = self.control.settings().borrow().as_ref()?.partitions;
        let undelivered_query = UndeliveredQuery {
            known: Some(&round.known),
            ..UndeliveredQuery::new(&self.partitions)
        };
        let mut settled = {
            let settings = self.partitions.config.settings.get();
            let age_max = if index.is_tight() {
                REPORTED_WITHIN
            } else {
                Duration::MAX
            };
            group.settled(
                settings.log_retain_bytes.as_u64(),
                settings.log_retain.min(age_max),
            )
        };
        if round.is_for_growth {
            // A message that seems to be needed would be copied, although it may be delivered.
            settled = settled.min(reported(group));
        }
        let settled = settled.unwrap_or(0).min(group.applied());
        let mut batches = 0;
        let trimmed = trim(
            partition,
            group,
            &index,
            &undelivered_query,
            settled,
            &mut batches,
        )
        .await;
        // A round sweeps more batches than it has trimmed. Otherwise, under a steady load, the sweep would never reach the end and start over.
        let mut batches = 2 * (1 + batches);
        // Delivered messages must not count towards a limit.
        if retention_rules::exceeds_bytes(&self.partitions.config, &index, partition, partitions)
            .await?
        {
            round.passes = Passes::default();
            batches = usize::MAX;
        }
        let swept = round
            .passes
            .advance(partition, group, &index, &undelivered_query, batches)
            .await;
        let evictor = Eviction {
            partition,
            partitions,
            group: group.clone(),
            config: Arc::clone(&self.partitions.config),
            outages: self.partitions.outages().clone(),
            began: Instant::now(),
        };
        // A trim succeeds during an outage too, if the log has no new messages.
        if trimmed.is_some() && evictor.outages.list().is_empty() {
            round.stuck_log.reset();
        } else if !self.partitions.config.settings.get().is_provisional {
            let stuck_log = &mut round.stuck_log;
            let every = self.round_every();
            stuck_log
                .limit(&evictor, &index, &undelivered_query, every)
                .await;
        }
        // After a failed sweep, the excess may consist of delivered messages, and a partition may be
        // unable to flag its sessions.
        let mut enforced = None;
        if swept.is_some() {
            let now = self.partitions.clock.earlier();
            enforced = retention_rules::enforce(&evictor, &index, &undelivered_query, now).await;
        }
        let size = index.size();
        let sizes = [size.young, size.kept, size.kept_bytes, size.memory];
        round.sizes.set(sizes);
        trimmed.and(enforced)
    }
}

/// The index up to which connected clients have had the time to report their progress.
fn reported(group: &Partition) -> Option<u64> {
    group.settled(u64::MAX, REPORTED_WITHIN)
}

/// Trims the log up to the applied index `settled`, keeping the messages that are still needed. Counts the batches of young messages.
pub async fn trim(
    partition: PartitionId,
    group: &Partition,
    index: &PartitionIndex,
    undelivered_query: &UndeliveredQuery<'_>,
    settled: u64,
    batches: &mut usize,
) -> Option<()> {
    while group.with_state(PartitionState::trimmed) < settled {
        let (young, needed) =
            oldest_batch(partition, group, index, undelivered_query, settled).await?;
        trim_batch(group, &young, &needed).await?;
        *batches += 1;
    }
    Some(())
}

/// The oldest young messages up to the index `settled`, and which of them are needed.
pub(super) async fn oldest_batch(
    partition: PartitionId,
    group: &Partition,
    index: &PartitionIndex,
    query: &UndeliveredQuery<'_>,
    settled: u64,
) -> Option<(Waiting, Undelivered)> {
    let young = index.oldest_young(settled, MESSAGES_MAX.get(), TOPICS_MAX);
    let young = young.await.ok()?;
    let last = young.messages.last().map(|it| it.position);
    let needed = query.ask(partition, group, &young.topics, last).await?;
    Some((young, needed))
}

pub(super) async fn trim_batch(
    group: &Partition,
    young: &Waiting,
    needed: &Undelivered,
) -> Option<()> {
    let is_needed = |topic, position| needed.is_needed(topic, position);
    for (upto, keep) in in_steps(young, is_needed) {
        let copies = !keep.is_empty();
        let trim = PartitionCommand::Trim { upto, keep };
        let at = propose(group, &trim).await?;
        if copies {
            checkpointed(group, at).await;
        }
    }
    Some(())
}

/// Splits a range into trims that each keep a bounded number of bytes. Splits only between log entries.
fn in_steps(
    young: &Waiting,
    is_needed: impl Fn(u32, Position) -> bool,
) -> Vec<(u64, Vec<Position>)> {
    let mut steps = Vec::new();
    let mut keep = Vec::new();
    let mut bytes = 0;
    for message in &young.messages {
        if !is_needed(message.topic, message.position) {
            continue;
        }
        let index = message.position.index();
        let last: Option<&Position> = keep.last();
        if bytes >= KEEP_BYTES_MAX.get() && last.is_some_and(|last| last.index() < index) {
            steps.push((index - 1, std::mem::take(&mut keep)));
            bytes = 0;
        }
        bytes += u64::from(message.bytes);
        keep.push(message.position);
    }
    steps.push((young.upto, keep));
    steps
}

/// Waits until this replica's checkpoint covers `index`, for at most [`CHECKPOINT_WITHIN`].
async fn checkpointed(group: &Partition, index: u64) {
    let deadline = Instant::now() + CHECKPOINT_WITHIN;
    while group.checkpointed() < index && Instant::now() < deadline {
        tokio::time::sleep(ROUND_MIN / 4).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_records_are_forgotten_without_a_later_trim() {
        let mut trims = Trims::default();
        let start = Instant::now();
        trims.note(40, start);
        trims.note(70, start + SKIPPED_KEPT_FOR / 2);
        assert_eq!(trims.forgettable_below(100), 0);
        trims.note(70, start + SKIPPED_KEPT_FOR);
        assert_eq!(trims.forgettable_below(100), 41);
        assert_eq!(trims.forgettable_below(30), 30, "the log still has them");
        trims.note(70, start + SKIPPED_KEPT_FOR * 2);
        assert_eq!(trims.forgettable_below(100), 71);
        assert!(trims.recent.is_empty());
    }
}
