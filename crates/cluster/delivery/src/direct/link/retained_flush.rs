//! Waits for retained messages that are in flight on the links to this node.
//!
//! Other nodes may already have delivered such a message. A subscription that began before it arrives would receive it as a live message:
//! without RETAIN, and possibly with older messages of its topic after the retained copy. So a SUBSCRIBE waits for these messages first.
//! Concurrent SUBSCRIBEs share one call to each node, which is why the call names no filters.

use std::time::Duration;

use futures::future::join_all;
use magpie_partitions::{Partitions, proto};
use magpie_rpc::Channels;
use magpie_state::NodeId;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::direct::rounds::Rounds;

/// Maximum number of waiters for one call to a node.
const WAITING_MAX: usize = 4096;

/// Asks the other nodes to flush their links to this node.
pub(crate) struct RetainedFlush {
    /// Timeout for a flush.
    within: Duration,
    rounds: Rounds<oneshot::Sender<()>>,
}

impl RetainedFlush {
    pub(crate) fn new(partitions: &Partitions) -> Self {
        let (channels, stop) = (partitions.channels.clone(), partitions.stop.clone());
        let within = partitions.config.retained_wait();
        let rounds = Rounds::new(WAITING_MAX, stop, move |node, waiters| {
            Box::pin(call(node, channels.clone(), within, waiters))
        });
        Self { within, rounds }
    }

    /// Resolves when the retained messages that `nodes` sent before the call are in the mailboxes. Returns false on failure or timeout.
    pub(crate) async fn wait(&self, nodes: &[NodeId]) -> bool {
        // An async closure here crashes the incremental builds of Rust 1.95.
        let flushes = self
            .rounds
            .queues(nodes)
            .into_iter()
            .map(|waiting| async move {
                let (waiter, flushed) = oneshot::channel();
                waiting.send(waiter).await.ok()?;
                flushed.await.ok()
            });
        let flushed = timeout(self.within, join_all(flushes)).await;
        flushed.is_ok_and(|all| all.iter().all(Option::is_some))
    }
}

async fn call(
    node: NodeId,
    channels: Channels,
    within: Duration,
    waiters: Vec<oneshot::Sender<()>>,
) {
    let mut client = proto::links_client::LinksClient::new(channels.forwarding(node));
    let flushing = client.flush_retained(proto::FlushRetainedRequest {});
    let is_flushed = matches!(timeout(within, flushing).await, Ok(Ok(_)));
    // Dropping a sender reports the failure.
    for waiter in waiters.into_iter().filter(|_| is_flushed) {
        // The waiter may have timed out.
        let _ = waiter.send(());
    }
}
