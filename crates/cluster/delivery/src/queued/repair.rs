//! Replaces queued messages that a replica cannot read with copies from other replicas. Meanwhile, those serve the reads.
//!
//! The leader gives a message up only when every voter has answered that it has no intact copy. That counts as a loss, like an eviction.
//! A missing file is no such answer: its messages wait until it is back, or an operator gives it up.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use magpie_metrics::{Gauge, Metric};
use magpie_partitions::groups::Groups;
use magpie_partitions::index::{LocalCopy, PartitionIndex};
use magpie_partitions::leader_gauges::LeaderGauges;
use magpie_partitions::query::{no_replica, partition_id, unavailable};
use magpie_partitions::replica_task::Partition;
use magpie_state::partition::PartitionCommand;
use magpie_state::{PartitionId, Position};
use tokio::time::Instant;
use tonic::Status;

use super::eviction::{Eviction, Limit, by_topic};
use super::retention::Retention;
use super::sweep::sweep;
use super::undelivered::UndeliveredQuery;
use crate::proto;

const LOG: &str = "magpie_cluster::queued::repair";

const ROUND_EVERY: Duration = Duration::from_secs(1);
/// The most messages in one round.
const MESSAGES_MAX: usize = 32_768;
/// The limits of one request. A longer message is requested alone.
const REQUEST_MESSAGES_MAX: usize = 1024;
const REQUEST_BYTES_MAX: usize = 1 << 20;
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

const GAUGES: [&Metric<Gauge, 1>; 2] = [
    &magpie_metrics::PAYLOAD_FILE_BYTES,
    &magpie_metrics::PAYLOAD_FILES_DAMAGED,
];

impl Retention {
    /// Repairs one replica until it stops.
    pub(super) async fn repair(self, partition: PartitionId, group: Partition) {
        let gauges = LeaderGauges::new(partition, &GAUGES);
        let repaired = magpie_metrics::MESSAGES_REPAIRED_TOTAL.handle();
        loop {
            magpie_task::tick(ROUND_EVERY).await;
            let (file_bytes, damaged_files) = group.payload_usage();
            gauges.set([file_bytes, damaged_files as u64]);
            let Some(index) = self.partitions.groups.any_index(partition) else {
                continue;
            };
            let mut count = 0;
            let mut lost = Vec::new();
            for mut wanted in requests(index.unreadable(MESSAGES_MAX)) {
                let copies = self.copies(partition, &group, &mut wanted).await;
                lost.extend(wanted);
                if copies.is_empty() {
                    continue;
                }
                match index.repair(copies).await {
                    Ok(stored) => count += stored,
                    Err(error) => {
                        tracing::warn!(target: LOG, %partition, %error, "cannot store the copies of damaged queued messages")
                    }
                }
            }
            if count > 0 {
                repaired.increment(count as u64);
                tracing::info!(target: LOG, %partition, messages = count, "damaged queued messages repaired");
            }
            if !lost.is_empty() && group.is_leader() {
                // A later round, or the next leader, completes unfinished work.
                let _ = self.give_up(partition, &group, &index, &lost).await;
            }
        }
    }

    /// Asks the members for copies, and leaves in `wanted` the messages that are known to be lost.
    async fn copies(
        &self,
        partition: PartitionId,
        group: &Partition,
        wanted: &mut Vec<Position>,
    ) -> Vec<(Position, Bytes)> {
        let members = group.members();
        let calls = &self.partitions.calls;
        let reachable = self.members.reachable_others();
        let mut copies = Vec::new();
        let mut have_all_answered = true;
        let mut absent = BTreeSet::new();
        // This node is asked too: its log may still have them, or their file may be back.
        let mut nodes = Vec::from_iter(members.all());
        self.members.put_slow_last(&mut nodes);
        for node in nodes {
            if wanted.is_empty() {
                break;
            }
            let request = proto::QueuedCopiesRequest {
                partition: partition.0.into(),
                positions: wanted.iter().map(|position| position.0).collect(),
            };
            let reply = if node == self.partitions.local.node || reachable.contains(&node) {
                calls.node(node, request, ANSWER_WITHIN).await.ok()
            } else {
                None
            };
            let Some(reply) = reply.filter(|it| it.records.len() == wanted.len()) else {
                have_all_answered &= !members.voters.contains(&node);
                continue;
            };
            absent.extend(reply.absent);
            for (position, record) in std::mem::take(wanted).into_iter().zip(reply.records) {
                if record.is_empty() {
                    wanted.push(position)
                } else {
                    copies.push((position, record))
                }
            }
        }
        magpie_failpoint::case!(
            "queued messages wait for a missing file",
            have_all_answered && wanted.iter().any(|it| absent.contains(&it.0))
        );
        wanted.retain(|it| have_all_answered && !absent.contains(&it.0));
        copies
    }

    async fn give_up(
        &self,
        partition: PartitionId,
        group: &Partition,
        index: &PartitionIndex,
        lost: &[Position],
    ) -> Option<()> {
        let partitions = self.control.settings().borrow().as_ref()?.partitions;
        // A voter lacks a message also if it has applied its deletion. And one that no session needs is no loss.
        group.catch_up().await.ok()?;
        let query = UndeliveredQuery::new(&self.partitions);
        sweep(partition, group, index, &query, &mut None, usize::MAX).await?;
        let lost = index.kept_at(lost).await.ok()?;
        let positions: Vec<_> = lost.messages.iter().map(|it| it.position).collect();
        if positions.is_empty() {
            return Some(());
        }
        let evictor = Eviction {
            partition,
            partitions,
            group: group.clone(),
            config: self.partitions.config.clone(),
            outages: self.partitions.outages().clone(),
            began: Instant::now(),
        };
        evictor.flag_sessions(by_topic(&lost)).await?;
        let removal = |lost| PartitionCommand::Evict { positions, lost };
        let log = move |lost| tracing::error!(target: LOG, %partition, lost, "queued messages are lost: no replica has an intact copy");
        evictor
            .remove(Limit::Damage, by_topic(&lost), removal, log)
            .await
    }
}

/// Splits messages with their lengths into the positions of each request.
fn requests(messages: Vec<(Position, u32)>) -> Vec<Vec<Position>> {
    let mut requests = Vec::<Vec<Position>>::new();
    let mut total = 0;
    for (position, bytes) in messages {
        total += bytes as usize;
        match requests.last_mut() {
            Some(last) if last.len() < REQUEST_MESSAGES_MAX && total <= REQUEST_BYTES_MAX => {
                last.push(position)
            }
            _ => {
                requests.push(vec![position]);
                total = bytes as usize;
            }
        }
    }
    requests
}

/// Serves the request of a damaged replica. A replica that lags answers too, because it may have the only intact copy.
pub(crate) async fn serve(
    groups: &Groups,
    request: proto::QueuedCopiesRequest,
) -> Result<proto::QueuedCopiesReply, Status> {
    let index = groups
        .any_index(partition_id(request.partition)?)
        .ok_or_else(no_replica)?;
    let mut records = Vec::new();
    let mut bytes = 0;
    let mut absent = Vec::new();
    for position in request.positions {
        if records.len() == REQUEST_MESSAGES_MAX || bytes > REQUEST_BYTES_MAX {
            return Err(Status::invalid_argument("too many messages"));
        }
        let found = index.local_copy(Position(position)).await;
        let copy = match found.map_err(unavailable)? {
            // A slice would keep its whole log entry in memory.
            LocalCopy::Intact(record) => Bytes::copy_from_slice(&record),
            LocalCopy::Absent => {
                absent.push(position);
                Bytes::new()
            }
            LocalCopy::Lost => Bytes::new(),
        };
        bytes += copy.len();
        records.push(copy);
    }
    Ok(proto::QueuedCopiesReply { records, absent })
}
