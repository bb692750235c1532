//! Commits an operator's erasures, and reports their progress.

use std::time::Duration;

use futures::future::{BoxFuture, join_all, try_join_all};
use magpie_codec::{AmendmentKind, Message, Text, TopicFilter};
use magpie_partitions::query::partition_id;
use magpie_state::{
    ConnectionRecord, ErasedBy, Erasure, LogMessage, NodeId, PartitionId, Position, Record,
    partition_of,
};
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::Eraser;
use crate::erasure::lead::{Backlog, completed_by};
use crate::erasure::recent::Source;
use crate::{Error, HISTORY_AWAITED, proto};

const LOOK_EVERY: Duration = Duration::from_millis(200);
/// How long a node waits for its replica to apply an erasure. If that lags further, the check of each delivery hides the messages.
const APPLIED_WITHIN: Duration = Duration::from_secs(1);
/// How long a request waits for its erasure to reach the copies of its messages. It reaches them in
/// any case, but a backup keeps an outbox from draining.
const FORWARDED_WITHIN: Duration = Duration::from_secs(2);

/// The work that is left until no disk has an erased message.
#[derive(Debug, Clone)]
pub struct ErasureBacklog {
    /// The partitions that have pending erasures.
    pub partitions: Vec<PendingErasures>,
    /// The names of the members that have yet to scrub former replicas. No partition waits for them.
    pub absent: Vec<String>,
}

impl ErasureBacklog {
    /// Whether no work is left.
    pub const fn is_empty(&self) -> bool {
        self.partitions.is_empty() && self.absent.is_empty()
    }
}

/// The erasures of a partition whose messages may still be on a disk.
#[derive(Debug, Clone)]
pub struct PendingErasures {
    /// The partition.
    pub partition: PartitionId,
    /// Their number. It is 0 if the partition only takes part in the batch of another one.
    pub count: u64,
    /// When the oldest was requested, in Unix milliseconds.
    pub oldest_ms: u64,
    /// Whether one has passed its deadline.
    pub is_overdue: bool,
    /// Whether only old history still has their messages.
    pub is_deferred: bool,
    /// The names of the nodes that have not finished the disk work. Empty until that work begins.
    pub waiting_for: Vec<String>,
}

/// The report of a partition's leader, and the replicas that have not completed what it has released.
struct Report {
    partition: PartitionId,
    status: proto::ErasureStatusReply,
    lagging: Vec<NodeId>,
}

impl Eraser {
    /// Erases messages. When this returns, no node returns or sends them any more, and the notices are published. They leave the disks within `erase_within`.
    ///
    /// # Errors
    /// After any error, the erasure may be partly in force; repeating it is safe.
    pub fn erase(&self, mut erasure: Erasure) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let settings = self.partitions.config.settings.get();
            if let Erasure::Message(topic, position) = &mut erasure
                && (settings.delayed || settings.is_provisional)
            {
                *position = match self.resolve_scheduled(topic, *position).await {
                    // An erasure must not wait for a restore.
                    Err(Error::NotProposed(HISTORY_AWAITED)) => *position,
                    resolved => resolved?,
                };
            }
            let topics = self.topics_of(&erasure).await?;
            // Retained QoS 0 messages and wills may still be on their way into the log.
            let partitions = match &erasure {
                Erasure::Message(topic, _) => vec![self.partitions.of_topic(topic)],
                Erasure::Topic(topic) => {
                    let filter = TopicFilter::try_from(topic.as_str()).ok();
                    self.retained.settle(filter.as_slice()).await;
                    vec![self.partitions.of_topic(topic)]
                }
                Erasure::Sender(_)
                | Erasure::Expired { .. }
                | Erasure::Leftovers { .. }
                | Erasure::FormerMembers
                | Erasure::Copies(..) => {
                    self.partitions.outages().check_all()?;
                    self.retained.settle(&[TopicFilter::from_static("#")]).await;
                    if let Erasure::Sender(user) = &erasure {
                        self.forget_connections(user).await?;
                    }
                    let all = Vec::from_iter(self.partitions.all());
                    self.drain_outboxes(&all).await?;
                    all
                }
            };
            // So may the copies of QoS 0 messages, but none that already has an id.
            let is_settled =
                matches!(erasure, Erasure::Message(..)) || self.qos0.settle(&partitions).await;
            let positions = self
                .commit_erasure(&partitions, &erasure, self.partitions.clock.later_ms())
                .await?;
            let mut encoded = Vec::new();
            erasure.encode(&mut encoded);
            let request = proto::HideRequest {
                erasure: encoded.into(),
                partitions: partitions.iter().map(|it| it.0.into()).collect(),
                positions: positions.iter().map(|it| it.0).collect(),
            };
            let hidden = self.control.on_every_node(request);
            let hidden = timeout(
                self.partitions.config.down_after + self.partitions.config.publish_deadline,
                hidden,
            )
            .await;
            magpie_metrics::ERASURES_TOTAL.increment(1);
            hidden.map_err(|_| {
                Error::Unknown(
                    "the erasure is committed, but a node has not confirmed it; repeat the request",
                )
            })?;
            let _ = timeout(FORWARDED_WITHIN, self.drain_outboxes(&partitions)).await;
            let positions = partitions.into_iter().zip(positions).collect();
            self.announce(&erasure, &topics, &positions).await?;
            is_settled.then_some(()).ok_or(Error::Unknown(
                "the erasure is committed, but a node may still store earlier QoS 0 messages; repeat the request",
            ))
        })
    }

    /// Removes all erased and expired messages from the disks now, and with them everything else that the partitions have deleted.
    ///
    /// Returns what is not done: after `within`, or as soon as it waits only for unreachable nodes. The work continues.
    ///
    /// # Errors
    /// As [`erase`](Self::erase).
    pub fn flush(&self, within: Duration) -> BoxFuture<'_, Result<ErasureBacklog, Error>> {
        Box::pin(async move {
            self.partitions.outages().check_all()?;
            let deadline = magpie_task::deadline(Instant::now(), within);
            let partitions = Vec::from_iter(self.partitions.all());
            // An erasure passes two outboxes on its way to the dead letter of a push event.
            for _ in 0..2 {
                self.drain_outboxes(&partitions).await?;
            }
            let flush = Erasure::Leftovers { is_urgent: true };
            let until_ms = self.partitions.clock.earlier().ms();
            if until_ms > 0 {
                self.commit_erasure(&partitions, &Erasure::Expired { until_ms }, until_ms)
                    .await?;
            }
            let positions = self
                .commit_erasure(&partitions, &flush, self.partitions.clock.later_ms())
                .await?;
            let target = |it: &Report| positions[usize::from(it.partition.0)].0;
            loop {
                magpie_task::tick(LOOK_EVERY).await;
                let mut reports = self.erasure_reports(true).await?;
                let absent = self.absent(&reports);
                reports.retain(|it| it.status.cleared() < target(it));
                let mut reachable = self.members.reachable_others();
                reachable.push(self.partitions.local.node);
                let is_stuck = |it: &Report| {
                    it.status.released >= target(it)
                        && !it.lagging.is_empty()
                        && it.lagging.iter().all(|node| !reachable.contains(node))
                };
                let is_over = reports.iter().all(is_stuck)
                    && absent.iter().all(|node| !reachable.contains(node));
                if is_over || Instant::now() >= deadline {
                    return Ok(self.backlog_of(reports, &absent));
                }
            }
        })
    }

    /// The pending erasures, and the members that they wait for.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if a partition does not respond.
    pub fn pending(&self) -> BoxFuture<'_, Result<ErasureBacklog, Error>> {
        Box::pin(async move {
            let reports = self.erasure_reports(false).await?;
            let absent = self.absent(&reports);
            Ok(self.backlog_of(reports, &absent))
        })
    }

    /// Whether a partition that this node leads has an erasure that has passed its deadline.
    pub fn has_overdue(&self) -> bool {
        let mut backlogs = self.led().map(|group| group.with_state(Backlog::of));
        backlogs.any(|it| {
            self.partitions.config.erasure_overdue_ms(
                it.oldest_ms,
                it.oldest_open_ms,
                &self.partitions.clock,
            ) > 0
        })
    }

    /// The time within which erased messages are removed from the disks.
    pub fn erase_within(&self) -> Duration {
        self.partitions.config.erasure_deadline()
    }

    /// The same for the old history of erased topics and users.
    pub fn erase_old_within(&self) -> Duration {
        self.partitions.config.old_erasure_deadline()
    }

    /// Whether, and why, a message in memory was erased since it was read. Check it before sending the message to a client.
    #[inline]
    #[must_use]
    pub fn erased_by(
        &self,
        partition: PartitionId,
        position: Position,
        message: &Message,
    ) -> Option<ErasedBy> {
        let reason = self.recent_erasures.reason(partition, position, message);
        // Only the broker publishes there, so no client can probe for erasures with false sources.
        if message.properties.is_some() && message.topic.as_str().starts_with("$events/") {
            return reason.or_else(|| self.has_erased_source(message).then_some(ErasedBy::Source));
        }
        reason
    }

    fn has_erased_source(&self, copy: &Message) -> bool {
        magpie_state::Source::all_of(copy).any(|it| {
            let partition = partition_of(it.topic, self.partitions.count());
            self.recent_erasures.hides_source(partition, it)
        })
    }

    /// Call for each message of a tail. If it is a delete, [`erased_by`](Self::erased_by) covers its original from now on.
    #[inline]
    pub fn note_delete(&self, partition: PartitionId, item: &LogMessage) {
        if let Some(delete) = item
            .message
            .amendment()
            .filter(|it| it.kind == AmendmentKind::Delete)
        {
            let erasure = Erasure::Message(item.message.topic.clone(), Position(delete.original));
            let user = item
                .message
                .sender
                .as_deref()
                .filter(|_| !item.publisher.0.is_empty());
            let source = user.map_or(Source::Backend, Source::Client);
            self.recent_erasures
                .insert(source, partition, item.position, &erasure);
        }
    }

    /// Serves the node that has committed an erasure.
    pub(crate) async fn serve_hide(
        &self,
        mut request: proto::HideRequest,
    ) -> Result<proto::HideReply, Status> {
        let erasure = Erasure::decode(&mut request.erasure);
        let erasure = erasure.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let mut applying = Vec::new();
        for (partition, position) in request.partitions.into_iter().zip(request.positions) {
            let partition = partition_id(partition)?;
            let position = Position(position);
            self.recent_erasures
                .insert(Source::Request, partition, position, &erasure);
            let replica = self.partitions.groups.current(partition);
            applying
                .extend(replica.map(|it| async move { it.wait_applied(position.index()).await }));
        }
        let _ = timeout(APPLIED_WITHIN, join_all(applying)).await;
        Ok(proto::HideReply {})
    }

    /// Returns its position in each of the partitions.
    pub(super) async fn commit_erasure(
        &self,
        partitions: &[PartitionId],
        erasure: &Erasure,
        at_ms: u64,
    ) -> Result<Vec<Position>, Error> {
        let erasure = erasure.clone();
        let records = &[Record::Erase { erasure, at_ms }];
        let no_leader = "a partition has no leader; repeat the request";
        let no_answer = "a partition did not confirm the erasure; repeat the request";
        let commit = |partition: PartitionId| async move {
            let submitted = self.partitions.stream(partition).commit(records).await?;
            match submitted.or(no_leader, no_answer)?.place(0) {
                Ok(position) => position.ok_or(Error::Unknown(no_answer)),
                Err(_) => Err(Error::Full(
                    "too many erasures are pending; `magpie ctl erasure status` shows what they wait for",
                )),
            }
        };
        let commits: Vec<_> = partitions.iter().copied().map(commit).collect();
        join_all(commits).await.into_iter().collect()
    }

    /// Waits until the records that are in these outboxes now have reached their partitions.
    async fn drain_outboxes(&self, partitions: &[PartitionId]) -> Result<(), Error> {
        let drained = Vec::from_iter(partitions.iter().map(|it| self.erasure_status(*it, true)));
        try_join_all(drained).await.map(drop)
    }

    /// Drops the user's connection events that are not in an outbox yet, because they would be
    /// published after the erasure.
    async fn forget_connections(&self, user: &Text) -> Result<(), Error> {
        let settings = self.partitions.config.settings.get();
        if !settings.connection_events && !settings.is_provisional {
            return Ok(());
        }
        let records = &[Record::from(ConnectionRecord::Forget(user.clone()))];
        let commits = self.partitions.all().map(|partition| async move {
            self.partitions.stream(partition).commit(records).await?.or(
                "a partition has no leader; repeat the request",
                "a partition did not confirm the erasure; repeat the request",
            )
        });
        try_join_all(commits).await.map(drop)
    }

    pub(super) async fn erasure_status(
        &self,
        partition: PartitionId,
        drains_outbox: bool,
    ) -> Result<proto::ErasureStatusReply, Error> {
        let request = proto::ErasureStatusRequest {
            partition: partition.0.into(),
            is_linearizable: true,
            drains_outbox,
        };
        let late = if drains_outbox {
            "a partition has no leader, or a backup is holding its outbox: check magpie ctl status, and repeat the request"
        } else {
            "a partition has no leader: check magpie ctl status, and repeat the request"
        };
        self.partitions
            .calls
            .until_leader(partition, request, late)
            .await
    }

    fn is_overdue(&self, status: &proto::ErasureStatusReply) -> bool {
        self.partitions.config.erasure_overdue_ms(
            status.oldest_ms,
            status.oldest_open_ms,
            &self.partitions.clock,
        ) > 0
    }

    /// A replica whose old history is not rewritten yet counts as lagging only for a flush, or after the deadline.
    async fn erasure_reports(&self, is_flush: bool) -> Result<Vec<Report>, Error> {
        let report = |partition| async move {
            let status = self.erasure_status(partition, false).await?;
            let awaits_old = is_flush || self.is_overdue(&status);
            let done = if awaits_old {
                status.cleared()
            } else {
                status.forgotten
            };
            let is_open = status.released > done;
            let members = if is_open { &status.members[..] } else { &[] };
            let members: Vec<_> = members.iter().copied().map(NodeId).collect();
            let mut completed =
                completed_by(&self.partitions.calls, partition, members.into_iter()).await;
            completed.retain(|(_, it)| {
                it.is_none_or(|it| (if awaits_old { it.old } else { it.recent }) < status.released)
            });
            let lagging = completed.into_iter().map(|(node, _)| node).collect();
            Ok::<_, Error>(Report {
                partition,
                status,
                lagging,
            })
        };
        try_join_all(self.partitions.all().map(report)).await
    }

    /// The members that may have erased messages of replicas that they no longer hold. `reports`
    /// has all partitions, in order.
    fn absent(&self, reports: &[Report]) -> Vec<NodeId> {
        if reports.iter().all(|it| it.status.released == 0) {
            return Vec::new();
        }
        let absent = self.members.with_leftovers(|partition, node| {
            let report = reports.get(usize::from(partition.0));
            report.is_some_and(|it| it.status.members.contains(&node.0))
        });
        magpie_failpoint::case!(
            "an erasure waits for an absent member",
            absent
                .iter()
                .any(|it| self.control.state(|state| !state.is_up(*it)))
        );
        absent
    }

    fn backlog_of(&self, reports: Vec<Report>, absent: &[NodeId]) -> ErasureBacklog {
        let name = |node: &NodeId| self.control.name_of(*node);
        let pending = reports.into_iter().filter_map(|it| {
            let oldest_ms = it.status.oldest_ms?;
            Some(PendingErasures {
                partition: it.partition,
                count: it.status.pending,
                oldest_ms,
                is_overdue: self.is_overdue(&it.status),
                is_deferred: it.status.oldest_open_ms.is_none(),
                waiting_for: it.lagging.iter().map(name).collect(),
            })
        });
        ErasureBacklog {
            partitions: pending.collect(),
            absent: absent.iter().map(name).collect(),
        }
    }
}
