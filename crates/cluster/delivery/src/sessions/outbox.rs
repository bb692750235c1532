//! Sends records from one partition to another. Each partition's leader sends the batches in its outbox to the leaders of their targets;
//! the state machine decides what they contain.
//!
//! ```text
//!   source: a command puts records into the outbox ──► its leader sends batch n ──► target's leader ──► committed in the target
//!           OutboxDone(n) removes them            ◄── answered ◄──────────────────
//! ```
//!
//! Batches are numbered per source and target, and the target accepts each number once and in order. So a new leader of the source can
//! resend whatever is still in the outbox without causing duplicates.

pub(crate) mod at_most_once;
mod pause;
mod progress;
mod wills;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use magpie_partitions::interface::group_ids::group_of;
use magpie_partitions::replica_task::{Partition, propose, uncancelled};
use magpie_partitions::stream::{Appended, propose_append};
use magpie_partitions::{proto, query};
use magpie_state::partition::{AppendAnswer, OutboxBatch, PartitionAnswer, PartitionCommand};
use magpie_state::{Epoch, NodeId, NodeIncarnation, PartitionId, Publish, Record};
use magpie_task::Backoff;
use tokio::task::JoinSet;

use super::Sessions;
use crate::tail::barrier::TailBarrier;
pub use pause::OutboxPause;
pub use progress::OutboxProgress;
use wills::WillFilter;
pub use wills::{DueWill, WillCheck, WillFate};

const LOG: &str = "magpie_cluster::sessions::outbox";

/// Minimum interval between checks of an outbox, unless an attach is waiting for it.
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// Maximum number of batches sent in one round. The receiver's response queue holds at least as many.
const BATCHES_MAX: usize = 48;
/// A round also ends with the batch that reaches this size.
const BYTES_MAX: usize = 1 << 20;

/// The dependencies of the outbox tasks.
pub(super) struct OutboxParts {
    pub(super) sessions: Sessions,
    pub(super) barrier: TailBarrier,
    pub(super) will_check: WillCheck,
}

/// Sends a partition's outbox during one term, with one task per target.
pub(super) async fn lead(parts: Arc<OutboxParts>, source: PartitionId, group: Partition) {
    let mut applied = group.watch_applied();
    let mut sending = JoinSet::new();
    let mut targets = HashSet::new();
    loop {
        if sending.is_empty() {
            group
                .until(|state| !state.outbox().targets().is_empty())
                .await;
        }
        applied.mark_unchanged();
        for (target, _) in group.with_state(|it| it.outbox().targets()) {
            if targets.insert(target) {
                let outbox = Outbox {
                    parts: Arc::clone(&parts),
                    group: group.clone(),
                    source,
                    target,
                };
                sending.spawn(async move {
                    outbox.send_all().await;
                    target
                });
            }
        }
        tokio::select! {
            _ = applied.changed() => {}
            // A batch may have been added just after the task found none, so check again.
            Some(Ok(target)) = sending.join_next() => {
                targets.remove(&target);
            }
        }
        tokio::select! {
            () = tokio::time::sleep(LOOK_EVERY) => {}
            () = parts.sessions.sent.is_awaited(source) => {}
        }
    }
}

/// Sends the batches of one source partition to one target.
#[derive(Clone)]
struct Outbox {
    parts: Arc<OutboxParts>,
    /// The replica of the source.
    group: Partition,
    source: PartitionId,
    target: PartitionId,
}

/// Why sending ended before all batches were confirmed.
enum SendError {
    /// The node does not lead the target; it may name the node that does.
    NotLeader(Option<NodeId>),
    /// The call failed, or the response was unusable.
    Broken,
}

/// The batches that the target has confirmed in one round.
#[derive(Default)]
struct Confirmed {
    /// Number of the last batch committed in the target, or 0.
    seq: u64,
    /// An index of the target's log that includes that batch.
    index: u64,
    /// Whether the committed batches contain messages.
    has_messages: bool,
    /// Whether one of those is a will, and not an event.
    has_will: bool,
}

impl Outbox {
    /// Sends until nothing is left for the target.
    async fn send_all(&self) {
        // The last batch that the target has committed and that is still in the outbox, or 0.
        let mut committed = 0;
        let mut wills = WillFilter::new(Arc::clone(&self.parts.will_check));
        loop {
            if committed > 0 && !self.parts.sessions.pause.is_on() {
                if !self.remove_upto(committed).await {
                    Backoff::Prompt.pause().await;
                }
                committed = 0;
                continue;
            }
            if !self.may_send().await {
                return std::future::pending().await;
            }
            let mut batches = self.group.with_state(|state| {
                state
                    .outbox()
                    .batches(self.target, committed, BATCHES_MAX, BYTES_MAX)
            });
            let Some(first) = batches.first() else {
                if committed == 0 {
                    return;
                }
                // Wait for another batch, or for the end of the pause.
                tokio::time::sleep(LOOK_EVERY).await;
                continue;
            };
            let first = first.seq;
            let denied = wills.apply(&mut batches).await;
            if batches.is_empty() {
                Backoff::Prompt.pause().await;
                continue;
            }
            // Only the sender of an accepted batch delivers its QoS 0 wills to share groups; the next leader's copy is a duplicate.
            let this = self.clone();
            let stop = self.parts.sessions.partitions.stop.clone();
            let sending = stop.run_until_cancelled_owned(async move { this.send(batches).await });
            let confirmed = uncancelled(sending).await.unwrap_or_default();
            if confirmed.seq >= first {
                let denied = denied.partition_point(|seq| *seq <= confirmed.seq);
                magpie_metrics::WILLS_DENIED_TOTAL.increment(denied as u64);
                // Wait for the subscribers first: a client that attaches after the batches are removed does not wait for them.
                self.wake_attaches(&confirmed).await;
                committed = confirmed.seq;
            } else {
                let mut leaders = self.parts.sessions.partitions.leaders.changes();
                tokio::select! {
                    () = leaders.next() => {}
                    () = Backoff::Prompt.pause() => {}
                }
            }
        }
    }

    /// Waits while the target has a mark that is not drained: a will must not overtake the batches of
    /// its connection, for which the detach has not waited. Returns false if the node stops.
    async fn may_send(&self) -> bool {
        let Sessions {
            control,
            health,
            partitions,
            ..
        } = &self.parts.sessions;
        // Without a lease, this node may not know the mark.
        while !health.lease.is_valid(std::time::Instant::now()) && control.catch_up().await.is_err()
        {
        }
        partitions.outages().until_drained(self.target).await
    }

    /// Removes the batches up to `upto`, which the target has committed, from the outbox. Returns whether the removal committed.
    async fn remove_upto(&self, upto: u64) -> bool {
        let command = PartitionCommand::OutboxDone {
            target: self.target,
            upto,
        };
        propose(&self.group, &command).await.is_some()
    }

    /// Wakes the attaches that wait for these batches, after the messages have reached all subscribers. Otherwise a QoS 0 message that the
    /// client publishes next, which bypasses the log, could overtake its will.
    async fn wake_attaches(&self, confirmed: &Confirmed) {
        if confirmed.has_messages {
            self.parts
                .barrier
                .passed_everywhere(self.target, confirmed.index, confirmed.has_will)
                .await;
        }
        self.parts
            .sessions
            .sent
            .record_committed(self.source, self.target, confirmed.seq);
    }

    /// Sends batches to the target's leader.
    async fn send(&self, batches: Vec<OutboxBatch>) -> Confirmed {
        let mut confirmed = Confirmed::default();
        let id = group_of(self.target);
        let Some(leader) = self.parts.sessions.partitions.leaders.leader(id) else {
            return confirmed;
        };
        let batches = batches.into_iter().map(|batch| proto::AppendBatch {
            partition: u32::from(self.target.0),
            seq: batch.seq,
            count: batch.count,
            has_control: true,
            records: batch.stamped(self.parts.sessions.partitions.clock.later_ms()),
            outbox_of: None,
        });
        let batches: Vec<_> = batches.collect();
        let result = if leader == self.parts.sessions.partitions.local.node {
            self.send_here(&batches, &mut confirmed).await
        } else {
            self.send_there(leader, &batches, &mut confirmed).await
        };
        if let Err(SendError::NotLeader(Some(hint))) = result {
            self.parts.sessions.partitions.leaders.hint(id, hint);
        }
        confirmed
    }

    async fn send_here(
        &self,
        batches: &[proto::AppendBatch],
        confirmed: &mut Confirmed,
    ) -> Result<(), SendError> {
        let group = self
            .parts
            .sessions
            .partitions
            .groups
            .partition(self.target)
            .ok_or(SendError::Broken)?;
        let stream = NodeIncarnation::outbox(self.source);
        let mut answers = Vec::with_capacity(batches.len());
        for batch in batches {
            let (answer, answered) = tokio::sync::oneshot::channel();
            let proposing = propose_append(&group, None, stream, batch.clone(), move |outcome| {
                // The receiver is gone if an earlier batch failed.
                let _ = answer.send(outcome);
            });
            proposing.await;
            answers.push(answered);
        }
        for (batch, answered) in batches.iter().zip(answers) {
            match self
                .committed(self.parts.sessions.partitions.local.node, answered)
                .await
            {
                Some(Ok(Ok(Appended {
                    index,
                    answer: PartitionAnswer::Append(answer),
                    ..
                }))) => self.handle_answer(batch, index, &answer, confirmed).await?,
                Some(Ok(Err(magpie_raft::ProposeError::NotLeader { leader }))) => {
                    return Err(SendError::NotLeader(leader));
                }
                _ => return Err(SendError::Broken),
            }
        }
        Ok(())
    }

    async fn send_there(
        &self,
        leader: NodeId,
        batches: &[proto::AppendBatch],
        confirmed: &mut Confirmed,
    ) -> Result<(), SendError> {
        // The first message only names both partitions. Real batches are numbered from 1.
        let hello = proto::AppendBatch {
            partition: u32::from(self.target.0),
            outbox_of: Some(u32::from(self.source.0)),
            ..Default::default()
        };
        let sent: Vec<_> = std::iter::once(hello)
            .chain(batches.iter().cloned())
            .collect();
        let calls = &self.parts.sessions.partitions.calls;
        let opening = calls.open(self.target, leader, tokio_stream::iter(sent));
        let mut answers = opening.await.map_err(|_| SendError::Broken)?;
        for batch in batches {
            let answer = self.committed(leader, answers.message()).await;
            let Some(Ok(Some(reply))) = answer else {
                return Err(SendError::Broken);
            };
            if reply.answer.is_empty() {
                let leader = (reply.leader != 0).then_some(NodeId(reply.leader));
                return Err(SendError::NotLeader(leader));
            }
            match PartitionAnswer::decode(reply.answer) {
                Ok(PartitionAnswer::Append(answer)) => {
                    self.handle_answer(batch, reply.index, &answer, confirmed)
                        .await?;
                }
                _ => return Err(SendError::Broken),
            }
        }
        Ok(())
    }

    /// Waits for the target leader's response to a batch.
    async fn committed<T>(&self, leader: NodeId, answer: impl Future<Output = T>) -> Option<T> {
        query::committed(
            &self.parts.sessions.partitions.leaders,
            group_of(self.target),
            leader,
            answer,
        )
        .await
    }

    /// Records the target's response to a batch. Success confirms all batches up to it.
    async fn handle_answer(
        &self,
        batch: &proto::AppendBatch,
        index: u64,
        answer: &AppendAnswer,
        confirmed: &mut Confirmed,
    ) -> Result<(), SendError> {
        let seq = batch.seq;
        match answer {
            AppendAnswer::Accepted(_) | AppendAnswer::Duplicate { .. } => {
                let messages = messages(batch);
                confirmed.seq = seq;
                confirmed.index = index;
                confirmed.has_messages |= !messages.is_empty();
                confirmed.has_will |= messages.iter().any(|it| it.epoch != Epoch::default());
                if let AppendAnswer::Accepted(_) = answer {
                    self.parts.sessions.hand_over(&messages).await;
                }
                Ok(())
            }
            AppendAnswer::Gap { last } => {
                // Should not happen: batches arrive in order, and leave the outbox only after the target has accepted them.
                tracing::error!(target: LOG, source = %self.source, target = %self.target, seq, last, "the target of an outbox is missing batches that it had accepted");
                Err(SendError::Broken)
            }
            AppendAnswer::Ended => {
                tracing::error!(target: LOG, source = %self.source, target = %self.target, "the target of an outbox has closed its stream");
                Err(SendError::Broken)
            }
        }
    }
}

/// Decodes the publish records of a batch.
fn messages(batch: &proto::AppendBatch) -> Vec<Publish> {
    let mut rest = batch.records.clone();
    let records = (0..batch.count).map_while(|_| Record::decode(&mut rest).ok());
    let messages = records.filter_map(|record| match record {
        Record::Publish(publish) => Some(publish),
        _ => None,
    });
    messages.collect()
}
