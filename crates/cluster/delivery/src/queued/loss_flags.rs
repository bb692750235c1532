//! Flags the sessions that an eviction takes messages from, before the messages are removed.
//!
//! A session and its messages are in different partitions. If the report followed the eviction, a
//! client could resume in between, and pass over the gap unaware. So the leader sends the report
//! through its outbox, and evicts only when every partition has committed it. If the leader fails
//! in between, the flags are set although nothing is lost yet. ADR 9 has the alternatives.

use std::collections::HashMap;
use std::time::Duration;

use futures::future::join_all;
use magpie_partitions::replica_task::{outbox_drained, outbox_drained_to, propose};
use magpie_state::partition::PartitionCommand;
use magpie_state::{LostTopic, PartitionId, Position};
use tokio::time::timeout;

use super::eviction::{Eviction, steps_to_tell};

/// The most reports that are in the outbox at once.
const STEPS_MAX: usize = 64;
/// How long an eviction waits for the other partitions, before a later round tries again.
const COMMITTED_WITHIN: Duration = Duration::from_secs(15);
/// How long an eviction waits that cannot be postponed.
const URGENT_WITHIN: Duration = Duration::from_secs(3);

/// For each partition whose readers were all flagged in this term, the last position which that
/// covers. It keeps a long outage from filling the outbox.
#[derive(Default)]
pub(super) struct FlaggedReaders(HashMap<PartitionId, Position>);

impl Eviction {
    /// Flags the sessions for which any of these messages is queued. Returns `None` if a partition
    /// has not confirmed that; the messages must then stay.
    pub(super) async fn flag_sessions(&self, lost: Vec<LostTopic>) -> Option<()> {
        if lost.is_empty() {
            return Some(());
        }
        let within = self.config.for_call(COMMITTED_WITHIN);
        let mut steps = Vec::from_iter(steps_to_tell(lost));
        loop {
            // Waiting first keeps the retries during an outage out of the outbox.
            timeout(within, outbox_drained(&self.group)).await.ok()?;
            if steps.is_empty() {
                return Some(());
            }
            // An oversized report goes alone, or its messages could never be evicted.
            let count = self.fitting(&steps).max(1);
            self.propose_steps(&mut steps, count).await?;
        }
    }

    /// Like [`flag_sessions`](Self::flag_sessions), for an eviction up to `upto` that cannot wait
    /// for an unavailable partition. That partition flags all readers of this one when it returns.
    pub(super) async fn flag_sessions_urgently(
        &self,
        lost: Vec<LostTopic>,
        upto: Position,
        flagged: &mut FlaggedReaders,
    ) -> Option<()> {
        if lost.is_empty() {
            return Some(());
        }
        let mut steps = Vec::from_iter(steps_to_tell(lost));
        while let count @ 1.. = self.fitting(&steps) {
            self.propose_steps(&mut steps, count).await?;
        }
        if !steps.is_empty() {
            let all = (0..self.partitions).map(PartitionId).collect();
            self.flag_readers(all, upto, flagged).await?;
        }
        let mut late = self.group.with_state(|it| it.outbox().ends());
        let within = self.config.for_call(URGENT_WITHIN);
        let drained = outbox_drained_to(&self.group, |it| !self.outages.contains(it));
        let _ = timeout(within, drained).await;
        late.retain(|(target, seq)| {
            self.group
                .with_state(|it| it.outbox().contains(*target, *seq))
        });
        let late = late.into_iter().map(|(target, _)| target).collect();
        self.flag_readers(late, upto, flagged).await
    }

    /// Flags all sessions in `targets` that may need a message of this partition, unless an earlier
    /// record covers the position `evicted`.
    pub(super) async fn flag_readers(
        &self,
        mut targets: Vec<PartitionId>,
        evicted: Position,
        flagged: &mut FlaggedReaders,
    ) -> Option<()> {
        targets.retain(|it| flagged.0.get(it).is_none_or(|upto| *upto < evicted));
        if targets.is_empty() {
            return Some(());
        }
        // A client that learns of a loss makes up for all messages so far, not only evicted ones.
        let upto = Position::end_of(self.group.applied());
        let command = PartitionCommand::FlagReaders {
            targets: targets.clone(),
            upto,
        };
        propose(&self.group, &command).await?;
        flagged.0.extend(targets.into_iter().map(|it| (it, upto)));
        Some(())
    }

    /// The number of `steps`, counted from the end, that the outbox has space for.
    fn fitting(&self, steps: &[Vec<LostTopic>]) -> usize {
        let mut free = self.outbox_space();
        let fitting = steps.iter().rev().take(STEPS_MAX).map_while(|step| {
            free = free.checked_sub(self.outbox_bytes_of(step))?;
            Some(())
        });
        fitting.count()
    }

    /// Removes the last `count` steps, and commits their reports.
    async fn propose_steps(&self, steps: &mut Vec<Vec<LostTopic>>, count: usize) -> Option<()> {
        let commands = steps.drain(steps.len() - count..);
        let commands = Vec::from_iter(commands.map(|topics| PartitionCommand::FlagLoss { topics }));
        let proposals = Vec::from_iter(commands.iter().map(|it| propose(&self.group, it)));
        let indexes = join_all(proposals).await;
        indexes.iter().all(Option::is_some).then_some(())
    }
}
