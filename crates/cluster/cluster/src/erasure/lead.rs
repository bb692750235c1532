//! The part of a partition's leader in an erasure.
//!
//! When a batch of erasures is due, the leader trims the log past it, deletes the kept messages that it names, and *releases* it. Each
//! replica then clears its disk (`scrub`). The leader *forgets* the batch when all members of the Raft group have done so. A member
//! that is down delays only that last step. Erased topics and users are *deferred* until all have rewritten their old history too.

use std::time::Duration;

use futures::future::join_all;
use magpie_archive::replica::Archive;
use magpie_delivery::queued::retention::trim;
use magpie_delivery::queued::sweep::sweep;
use magpie_delivery::queued::undelivered::UndeliveredQuery;
use magpie_history::Erased;
use magpie_metrics::{Gauge, Metric};
use magpie_partitions::OldPass;
use magpie_partitions::groups::Groups;
use magpie_partitions::leader_gauges::LeaderGauges;
use magpie_partitions::query::{Calls, partition_id, replica, unavailable};
use magpie_partitions::replica_task::{Partition, outbox_drained, propose, rounds};
use magpie_state::partition::{PartitionCommand, PartitionState};
use magpie_state::{NodeId, PartitionId, Position};
use tokio::time::Instant;
use tonic::Status;

use super::Eraser;
use crate::proto;

const ROUND_EVERY: Duration = Duration::from_millis(400);
/// The timeout of one replica's report.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// How long a batch waits for nodes to report their clients' acknowledgements. A node reports no further than the last message that it
/// has received, so the wait needs a bound.
const REPORTED_WITHIN: Duration = Duration::from_secs(10);

/// The interval at which replicas are asked about a pass over old history, which may take days.
const DEFERRED_ASK_EVERY: Duration = Duration::from_secs(5);

const GAUGES: [&Metric<Gauge, 1>; 2] = [
    &magpie_metrics::ERASURES_PENDING,
    &magpie_metrics::ERASURE_OVERDUE_SECONDS,
];

impl Eraser {
    /// Completes the partition's erasures during one term.
    pub(super) async fn lead(self, partition: PartitionId, group: Partition) {
        let mut next_round = rounds(ROUND_EVERY);
        loop {
            group
                .until(|it| {
                    it.pending_erasures().newest() > it.pending_erasures().progress().cleared
                })
                .await;
            next_round().await;
            let gauges = LeaderGauges::new(partition, &GAUGES);
            let mut due_since = None;
            let mut asked_at = None;
            while let Backlog {
                pending,
                oldest_ms: oldest_ms @ Some(_),
                oldest_open_ms,
            } = group.with_state(Backlog::of)
            {
                let overdue_ms = self.partitions.config.erasure_overdue_ms(
                    oldest_ms,
                    oldest_open_ms,
                    &self.partitions.clock,
                );
                gauges.set([pending, overdue_ms.div_ceil(1000)]);
                if group.with_state(|state| self.may_be_completed(state, asked_at)) {
                    asked_at = Some(Instant::now());
                    // A later round, or the next leader, completes unfinished work.
                    let _ = self.forget_erasures(partition, &group).await;
                }
                let since = due_since.take().unwrap_or_else(Instant::now);
                if let Some(upto) = group.with_state(|state| {
                    self.partitions
                        .config
                        .due_erasures(state, &self.partitions.clock)
                }) {
                    let released = self.release_erasures(partition, &group, upto, since);
                    due_since = released.await.is_none().then_some(since);
                }
                next_round().await;
            }
            // The last erasures are gone, but a replica had not recorded that for its old history.
            let _ = self.forget_erasures(partition, &group).await;
        }
    }

    /// Whether the replicas should be asked for their progress.
    fn may_be_completed(&self, state: &PartitionState, asked_at: Option<Instant>) -> bool {
        let progress = state.pending_erasures().progress();
        let config = &self.partitions.config;
        progress.released > progress.forgotten
            || config.old_pass(state, progress.cleared, &self.partitions.clock) == OldPass::Urgent
            || asked_at.is_none_or(|it| {
                it.elapsed() >= DEFERRED_ASK_EVERY.min(config.old_erasure_deadline() / 16)
            })
    }

    async fn release_erasures(
        &self,
        partition: PartitionId,
        group: &Partition,
        upto: Position,
        due_since: Instant,
    ) -> Option<u64> {
        let index = self.partitions.groups.index(partition)?;
        let query = UndeliveredQuery {
            // Acknowledged messages go as well: a push event among them may quote an erased one.
            awaits_reports: due_since.elapsed() < REPORTED_WITHIN,
            ..UndeliveredQuery::new(&self.partitions)
        };
        // The state can be ahead of the applied index, up to which the topic index is complete.
        group.wait_applied(upto.index()).await.ok()?;
        trim(partition, group, &index, &query, upto.index(), &mut 0).await?;
        // The last trim may be that of a retention round. The index must have the messages that it kept.
        group.catch_up().await.ok()?;
        let erasures = group.with_state(|state| {
            let pending = state.pending_erasures();
            pending.between(pending.progress().released, upto)
        });
        let mut after = Position::START;
        while !erasures.is_empty()
            && let Some(erased) = index.erased_kept(&erasures, after).await.ok()?
        {
            self.requeue(partition, erased.remains).await.ok()?;
            let positions = erased.positions;
            if !positions.is_empty() {
                propose(group, &PartitionCommand::ForgetKept { positions }).await?;
            }
            after = erased.last;
        }

        sweep(partition, group, &index, &query, &mut None, usize::MAX).await?;
        propose(group, &PartitionCommand::ReleaseErasures { upto }).await
    }

    async fn forget_erasures(&self, partition: PartitionId, group: &Partition) -> Option<u64> {
        let progress = group.with_state(|it| it.pending_erasures().progress());
        if progress.released == progress.cleared {
            return None;
        }
        let completed =
            completed_by(&self.partitions.calls, partition, group.members().all()).await;
        let completed = completed
            .into_iter()
            .map(|(_, it)| it)
            .collect::<Option<Vec<_>>>()?;
        let upto = Position(completed.iter().map(|it| it.recent).min()?).min(progress.released);
        let cleared = Position(completed.iter().map(|it| it.old).min()?).min(upto);
        if upto <= progress.forgotten && cleared <= progress.cleared {
            return None;
        }
        if group.with_state(|it| it.awaits_withdrawal(upto)) {
            magpie_failpoint::case!("an erasure waits for its withdrawal");
            return None;
        }
        let now_ms = self.partitions.clock.later_ms();
        let command = if cleared < upto {
            PartitionCommand::DeferErasures {
                upto,
                cleared,
                now_ms,
            }
        } else {
            PartitionCommand::CompleteErasures { upto, now_ms }
        };
        propose(group, &command).await
    }
}

/// The pending erasures of a partition.
pub(crate) struct Backlog {
    /// The number of those that name messages.
    pub(crate) pending: u64,
    /// The time of the oldest one of any kind.
    pub(crate) oldest_ms: Option<u64>,
    /// The same without the deferred ones.
    pub(crate) oldest_open_ms: Option<u64>,
}

impl Backlog {
    pub(crate) fn of(state: &PartitionState) -> Self {
        let pending = state.pending_erasures();
        let all = pending.tally(Position::START).all;
        Self {
            pending: all.naming,
            oldest_ms: all.oldest_ms,
            oldest_open_ms: pending.tally(pending.progress().forgotten).all.oldest_ms,
        }
    }
}

/// Asks replicas up to which erasures they have cleared their disks; `None` for one that does not respond.
pub(crate) async fn completed_by(
    calls: &Calls,
    partition: PartitionId,
    nodes: impl Iterator<Item = NodeId>,
) -> Vec<(NodeId, Option<Erased>)> {
    let request = proto::ErasureStatusRequest {
        partition: partition.0.into(),
        ..Default::default()
    };
    let asked: Vec<_> = nodes
        .map(|node| async move {
            let reply = calls.node(node, request, ANSWER_WITHIN).await;
            (
                node,
                reply.ok().map(|it| Erased {
                    recent: it.completed,
                    old: it.completed_old(),
                }),
            )
        })
        .collect();
    join_all(asked).await
}

/// Reports on the local replica. The caller bounds the wait.
pub(crate) async fn serve_status(
    groups: &Groups,
    request: proto::ErasureStatusRequest,
) -> Result<proto::ErasureStatusReply, Status> {
    let partition = partition_id(request.partition)?;
    let group = replica(groups, partition)?;
    if request.is_linearizable {
        group.catch_up().await.map_err(unavailable)?;
    }
    if request.drains_outbox {
        outbox_drained(&group).await;
    }
    let (backlog, progress) =
        group.with_state(|state| (Backlog::of(state), state.pending_erasures().progress()));
    let erased = Archive::of(groups, partition)
        .map(|it| it.store.erased())
        .unwrap_or_default();
    Ok(proto::ErasureStatusReply {
        pending: backlog.pending,
        oldest_ms: backlog.oldest_ms,
        oldest_open_ms: backlog.oldest_open_ms,
        cleared: Some(progress.cleared.0),
        released: progress.released.0,
        forgotten: progress.forgotten.0,
        unrecorded: group.with_state(PartitionState::unrecorded_erasure).0,
        completed: erased.recent,
        completed_old: Some(erased.old),
        members: group.members().all().map(|node| node.0).collect(),
    })
}
