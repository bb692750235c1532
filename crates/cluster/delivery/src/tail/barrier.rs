//! Waits until the tails of all reachable nodes have passed a log index. The outbox uses this so that a client's next messages do not
//! overtake its will.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use magpie_control::{ControlGroup, Members};
use magpie_partitions::query::partition_id;
use magpie_partitions::{Partitions, Timeout};
use magpie_state::{NodeId, NodeIncarnation, PartitionId};
use magpie_task::Throttle;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::Interest;
use crate::proto;

const LOG: &str = "magpie_cluster::tail::barrier";

/// A node that keeps lagging gets this fraction of `will_wait`. An outbox sends nothing during the wait, and would fill up.
const LAGGING_DIVISOR: u32 = 10;
/// A node counts as lagging for this multiple of `will_wait` after a timeout.
const LAGGING_FACTOR: u32 = 5;
/// The timeout of one call. The caller repeats it if its own wait is longer.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Waits for the tails of all nodes to pass an index.
#[derive(Clone)]
pub(crate) struct TailBarrier {
    pub(crate) partitions: Partitions,
    pub(crate) control: ControlGroup,
    pub(crate) members: Members,
    /// The index that this node's tail has passed, for each partition.
    pub(crate) passed: Vec<watch::Receiver<u64>>,
    pub(crate) interest: Interest,
    pub(crate) timeout: AdaptiveTimeout,
}

/// Waits out a node's brief stall, but not its lasting lag. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct AdaptiveTimeout {
    /// The time of each node's last timeout, if it is recent.
    elapsed_at: Arc<Mutex<HashMap<NodeId, Instant>>>,
    warnings: Arc<Throttle>,
}

impl AdaptiveTimeout {
    /// `latency` is what the links need. Without it, a distant node would never stop lagging.
    async fn run<T>(
        &self,
        node: NodeId,
        will_wait: Duration,
        latency: Duration,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let is_recent = |at: &Instant| at.elapsed() < will_wait * LAGGING_FACTOR;
        let within = if self.elapsed_at.lock().get(&node).is_some_and(is_recent) {
            will_wait.min(will_wait / LAGGING_DIVISOR + latency)
        } else {
            will_wait
        };
        let result = tokio::time::timeout(within, work).await;
        if result.is_err() {
            let mut elapsed_at = self.elapsed_at.lock();
            elapsed_at.retain(|_, at| is_recent(at));
            elapsed_at.insert(node, Instant::now());
        }
        result.ok()
    }

    /// Counts and logs that `nodes` have not confirmed a will.
    fn report(&self, partition: PartitionId, nodes: &[String]) {
        magpie_metrics::WILL_WAITS_FAILED_TOTAL.increment(1);
        if self.warnings.admits() {
            tracing::warn!(
                target: LOG,
                %partition,
                nodes = nodes.join(","),
                "nodes did not confirm a will in time, so their subscribers may receive the client's next QoS 0 messages before it; check these \
                 nodes, or raise cluster.will_wait"
            );
        }
    }
}

impl TailBarrier {
    /// Returns when the messages that `partition` committed up to `index` are in the mailboxes of all reachable nodes, or after a timeout.
    /// If they include a will, a node that is not down and does not confirm them is reported.
    pub(crate) async fn passed_everywhere(
        &self,
        partition: PartitionId,
        index: u64,
        has_will: bool,
    ) {
        let members: Vec<_> = self.control.state(|state| {
            let up = state.members().values();
            let up = up.filter(|it| state.is_serving(it.id));
            up.map(|it| (it.id, it.incarnation, it.name.clone()))
                .collect()
        });
        let will_wait = self.partitions.config.settings.get().will_wait;
        let latency = self.members.idle_commit_time();
        let waits = members.into_iter().map(async |(node, incarnation, name)| {
            let passed = self.passed_on(node, partition, index);
            let has_passed = self
                .members
                .is_reachable(NodeIncarnation { node, incarnation })
                && self.timeout.run(node, will_wait, latency, passed).await == Some(true);
            (!has_passed).then_some(name)
        });
        let late = futures::future::join_all(waits).await;
        let late: Vec<_> = late.into_iter().flatten().collect();
        if has_will && !late.is_empty() {
            self.timeout.report(partition, &late);
        }
    }

    /// Returns false if the node cannot be asked.
    async fn passed_on(&self, node: NodeId, partition: PartitionId, index: u64) -> bool {
        if node == self.partitions.local.node {
            self.passed_here(partition, index).await;
            return true;
        }
        loop {
            let request = proto::PassedRequest {
                partition: u32::from(partition.0),
                index,
            };
            match self
                .partitions
                .calls
                .node(node, request, Timeout::Never)
                .await
            {
                Err(error) if error.code() == Some(Code::DeadlineExceeded) => {}
                result => return result.is_ok(),
            }
        }
    }

    /// Requests the progress that the leader of a remote tail has delayed. Call it before taking a
    /// read index, so that both arrive together. For an idle partition, it sends one request ever.
    pub(crate) fn hurry(&self, partition: PartitionId) {
        let passed = *self.passed[usize::from(partition.0)].borrow();
        self.interest.request(partition, passed.saturating_add(1));
    }

    /// Waits until this node's tail has passed `index`. Returns `None` if the node stops.
    pub(crate) async fn passed_here(&self, partition: PartitionId, index: u64) -> Option<()> {
        let mut passed = self.passed.get(usize::from(partition.0))?.clone();
        if *passed.borrow() < index {
            self.interest.request(partition, index);
        }
        passed.wait_for(|it| *it >= index).await.ok().map(drop)
    }

    pub(crate) async fn serve_passed(
        &self,
        request: &proto::PassedRequest,
    ) -> Result<proto::PassedReply, Status> {
        let passed = self.passed_here(partition_id(request.partition)?, request.index);
        match tokio::time::timeout(ANSWER_WITHIN, passed).await {
            Ok(_) => Ok(proto::PassedReply {}),
            Err(_) => Err(Status::deadline_exceeded("the tail lags behind that index")),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stall_is_waited_out_unless_a_wait_for_that_node_has_just_timed_out() {
        for will_wait in [2, 20].map(Duration::from_secs) {
            let timeout = AdaptiveTimeout::default();
            let latency = will_wait / 4;
            let waits_out = async |node, stall| {
                timeout
                    .run(NodeId(node), will_wait, latency, sleep(stall))
                    .await
                    .is_some()
            };
            let brief = will_wait / 2;
            let long = will_wait * 2;
            assert!(waits_out(1, brief).await);
            assert!(waits_out(1, brief).await);
            assert!(!waits_out(1, long).await);
            assert!(!waits_out(1, brief).await);
            assert!(waits_out(1, latency).await);
            assert!(waits_out(2, brief).await);
            sleep(will_wait * LAGGING_FACTOR).await;
            assert!(waits_out(1, brief).await);
        }
    }
}
