//! Makes all nodes commit their buffers, so that a position that is taken afterwards follows every
//! QoS 0 message that was published before. No node is asked unless a rule or a sink has `qos0`.
//!
//! Only an erasure insists on every node. The others wait for the reachable ones, and for a limited
//! time, because a node that has failed must not stop them.

use futures::future::{BoxFuture, join_all};
use magpie_codec::TopicFilter;
use magpie_partitions::Timeout;
use magpie_partitions::query::partition_id;
use magpie_state::{PartitionId, partitions_of_any};
use tokio::time::timeout;
use tonic::Status;

use super::buffer::later_of;
use super::{Qos0Buffers, settled};
use crate::proto::{SettleQos0Reply, SettleQos0Request};

impl Qos0Buffers {
    /// Waits until the messages that any node has buffered for these partitions are committed or
    /// lost. Returns false if a node that is in service has not confirmed that in time.
    pub fn settle<'a>(&'a self, partitions: &'a [PartitionId]) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            if !self.is_in_use() {
                return true;
            }
            let config = &self.partitions.config;
            let within = config.down_after + config.publish_deadline;
            let settling = self.control.on_every_node(request_for(partitions));
            timeout(within, settling).await.is_ok()
        })
    }

    /// Settles the history of these filters, before a read or a join takes its position.
    pub fn settle_history(
        &self,
        filters: impl IntoIterator<Item = TopicFilter>,
    ) -> BoxFuture<'_, ()> {
        let partitions = self.partitions_with_history(filters);
        Box::pin(async move {
            if !partitions.is_empty() {
                self.ask_all(&request_for(&partitions)).await;
            }
        })
    }

    /// Settles all partitions, and makes the other nodes follow the rules and sinks that this one
    /// knows. A backup does this, and so does a change of a rule or a sink, before and after its commit.
    pub fn settle_all(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.is_in_use() {
                let request = SettleQos0Request {
                    control_index: *self.control.applied().borrow(),
                    ..request_for(&Vec::from_iter(self.partitions.all()))
                };
                self.ask_all(&request).await;
            }
        })
    }

    /// Finds the time that divides the stored QoS 0 messages of these filters for a replay, whose
    /// subscription must be in effect already. The copies of earlier messages are committed, and all
    /// others reach the subscription live. That does not depend on how well the clocks agree.
    ///
    /// Returns the time in Unix milliseconds, and whether all nodes have confirmed it. `None` means
    /// that no rule stores such messages.
    pub fn cut(
        &self,
        filters: impl IntoIterator<Item = TopicFilter>,
    ) -> BoxFuture<'_, Option<(u64, bool)>> {
        let partitions = self.partitions_with_history(filters);
        Box::pin(async move {
            if partitions.is_empty() {
                return None;
            }
            let mut request = request_for(&partitions);
            let now_ms = self.partitions.clock.later_ms();
            // The messages that may have missed the subscription must be before the cut.
            let first = self.ask_all(&request).await;
            let newest = first.iter().flatten();
            let ends = newest.map(|it| later_of(now_ms, it.newest_ms.saturating_add(1)));
            request.floor_ms = ends.fold(now_ms, u64::max);
            // No node may still have, or later get, a copy from before the cut.
            let second = self.ask_all(&request).await;
            let is_confirmed = first.iter().chain(&second).all(Option::is_some);
            Some((request.floor_ms, is_confirmed))
        })
    }

    /// Serves a node that settles the buffers.
    ///
    /// # Errors
    /// The request names an invalid partition.
    pub async fn serve_settle(
        &self,
        request: SettleQos0Request,
    ) -> Result<SettleQos0Reply, Status> {
        self.control.wait_applied(request.control_index).await;
        let mut newest_ms = 0;
        let mut batches = Vec::new();
        let now_ms = self.partitions.clock.later_ms();
        for partition in request.partitions {
            if let Some(intake) = self.intakes().get(usize::from(partition_id(partition)?.0)) {
                let (time_ms, unsettled) = intake.flush(request.floor_ms);
                // A time from before a correction of the clocks would hide those of other partitions.
                if time_ms <= later_of(now_ms, time_ms) {
                    newest_ms = time_ms.max(newest_ms);
                }
                batches.extend(unsettled);
            }
        }
        magpie_failpoint::case!("a boundary meets buffered messages", !batches.is_empty());
        settled(batches).await;
        Ok(SettleQos0Reply { newest_ms })
    }

    fn is_in_use(&self) -> bool {
        let control = &self.control;
        control.state(|state| state.qos0_filters().next().is_some())
    }

    /// The partitions in which a history rule stores QoS 0 messages that match one of `filters`.
    fn partitions_with_history(
        &self,
        filters: impl IntoIterator<Item = TopicFilter>,
    ) -> Vec<PartitionId> {
        let rules: Vec<_> =
            (self.control).state(|state| state.qos0_rules().map(|it| it.filter.clone()).collect());
        if rules.is_empty() {
            return Vec::new();
        }
        let is_stored = |filter: &TopicFilter| rules.iter().any(|it| it.overlaps(filter));
        let stored: Vec<_> = filters.into_iter().filter(is_stored).collect();
        partitions_of_any(&stored, self.partitions.count())
    }

    /// The reply of each reachable node that may have clients; `None` if it fails or is late.
    async fn ask_all(&self, request: &SettleQos0Request) -> Vec<Option<SettleQos0Reply>> {
        let within = Timeout::Exact(self.partitions.config.retained_wait());
        let mut nodes = self.members.serving_others();
        nodes.push(self.partitions.local.node);
        let ask = |node| self.partitions.calls.node(node, request.clone(), within);
        let replies = join_all(nodes.into_iter().map(ask)).await;
        replies.into_iter().map(Result::ok).collect()
    }
}

fn request_for(partitions: &[PartitionId]) -> SettleQos0Request {
    SettleQos0Request {
        partitions: partitions.iter().map(|it| it.0.into()).collect(),
        ..SettleQos0Request::default()
    }
}
