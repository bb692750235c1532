//! Waits for retained messages that are in flight on the links to this node.
//!
//! Other nodes may already have delivered such a message. A subscription that began before it arrives would receive it as a live message:
//! without RETAIN, and possibly with older messages of its topic after the retained copy. So a SUBSCRIBE waits for these messages first.
//! Concurrent SUBSCRIBEs share one call to each node, which is why the call names no filters.

use std::time::Duration;

use futures::future::join_all;
use magpie_partitions::{Partitions, Timeout};
use magpie_rpc::{Rounds, reply_to_all};
use magpie_state::NodeId;
use tokio::time::timeout;

use crate::proto::FlushRetainedRequest;

/// Maximum number of waiters for one call to a node.
const WAITING_MAX: usize = 4096;

/// Asks the other nodes to flush their links to this node.
pub(crate) struct RetainedFlush {
    /// Timeout for a flush.
    within: Duration,
    rounds: Rounds<NodeId, (), ()>,
}

impl RetainedFlush {
    pub(crate) fn new(partitions: &Partitions) -> Self {
        let calls = partitions.calls.clone();
        let within = partitions.config.retained_wait();
        let rounds = Rounds::new(WAITING_MAX, move |node, waiters| {
            let calls = calls.clone();
            Box::pin(async move {
                let flushed = calls.node(node, FlushRetainedRequest {}, Timeout::Exact(within));
                if flushed.await.is_ok() {
                    reply_to_all(waiters, &());
                }
            })
        });
        Self { within, rounds }
    }

    /// Resolves when the retained messages that `nodes` sent before the call are in the mailboxes. Returns false on failure or timeout.
    pub(crate) async fn wait(&self, nodes: &[NodeId]) -> bool {
        let flushes = nodes.iter().map(|node| self.rounds.ask(*node, ()));
        let flushed = timeout(self.within, join_all(flushes)).await;
        flushed.is_ok_and(|all| all.iter().all(Option::is_some))
    }
}
