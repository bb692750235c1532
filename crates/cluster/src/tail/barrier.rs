//! Waits until the tails of all reachable nodes have passed a log index. The outbox uses this so that a client's next messages do not
//! overtake its will.

use std::sync::Arc;
use std::time::Duration;

use magpie_rpc::{Channels, Purpose};
use magpie_state::{NodeId, PartitionId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use crate::membership::Membership;
use crate::proto;

/// Timeout for a node that stalls; shorter than CONNACK waits for a will. Older releases wait less, or lack the call.
const PASSED_WITHIN: Duration = Duration::from_secs(2);
/// Timeout while a node keeps lagging. An outbox sends nothing during the wait, and would fill up.
const LAGGING_WITHIN: Duration = Duration::from_millis(200);
/// How long the shorter timeout applies after a wait has timed out.
const LAGGING_FOR: Duration = Duration::from_secs(10);

/// Waits for the tails of all nodes to pass an index.
#[derive(Clone)]
pub(crate) struct TailBarrier {
    pub(crate) membership: Membership,
    pub(crate) channels: Channels,
    /// The index that this node's tail has passed, for each partition.
    pub(crate) passed: Vec<watch::Receiver<u64>>,
    pub(crate) timeout: AdaptiveTimeout,
}

/// Waits out a brief stall, but not a lasting lag. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct AdaptiveTimeout {
    last_elapsed: Arc<Mutex<Option<Instant>>>,
}

impl AdaptiveTimeout {
    async fn run<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let within = match *self.last_elapsed.lock() {
            Some(at) if at.elapsed() < LAGGING_FOR => LAGGING_WITHIN,
            _ => PASSED_WITHIN,
        };
        let deadline = Instant::now() + within;
        let result = tokio::time::timeout_at(deadline, work).await;
        // The work may have ended with the other node's own timeout.
        if Instant::now() >= deadline {
            *self.last_elapsed.lock() = Some(Instant::now());
        }
        result.ok()
    }
}

impl TailBarrier {
    /// Returns when the messages that `partition` committed up to `index` are in the mailboxes of all reachable nodes, or after a timeout.
    pub(crate) async fn passed_everywhere(&self, partition: PartitionId, index: u64) {
        let others = self.membership.reachable_others().into_iter();
        let others = others.map(|node| self.passed_there(node, partition, index));
        let passed = futures::future::join(
            self.passed_here(partition, index),
            futures::future::join_all(others),
        );
        self.timeout.run(passed).await;
    }

    async fn passed_here(&self, partition: PartitionId, index: u64) {
        if let Some(passed) = self.passed.get(usize::from(partition.0)) {
            // This fails only when the node stops.
            let _ = passed.clone().wait_for(|passed| *passed >= index).await;
        }
    }

    async fn passed_there(&self, node: NodeId, partition: PartitionId, index: u64) {
        let channel = self.channels.to(node, Purpose::Control);
        let mut sessions = proto::sessions_client::SessionsClient::new(channel);
        let request = proto::PassedRequest {
            partition: u32::from(partition.0),
            index,
        };
        // The barrier is best effort, so a failure only ends the wait.
        let _ = sessions.passed(request).await;
    }

    pub(crate) async fn serve_passed(
        &self,
        request: &proto::PassedRequest,
    ) -> Result<proto::PassedReply, Status> {
        let partition = u16::try_from(request.partition)
            .map_err(|_| Status::invalid_argument("no such partition"))?;
        let passed = self.passed_here(PartitionId(partition), request.index);
        match tokio::time::timeout(PASSED_WITHIN, passed).await {
            Ok(()) => Ok(proto::PassedReply {}),
            Err(_) => Err(Status::deadline_exceeded("the tail lags behind that index")),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stall_is_waited_out_unless_a_wait_has_just_timed_out() {
        let timeout = AdaptiveTimeout::default();
        let waits_out = async |stall| timeout.run(sleep(stall)).await.is_some();
        let (brief, long) = (PASSED_WITHIN / 2, PASSED_WITHIN * 2);
        assert!(waits_out(brief).await);
        assert!(waits_out(brief).await);
        assert!(!waits_out(long).await);
        assert!(!waits_out(brief).await);
        sleep(LAGGING_FOR).await;
        assert!(waits_out(brief).await);
    }
}
