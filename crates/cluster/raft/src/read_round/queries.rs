//! Batches the queries of read rounds by node, so that a slow node delays only its own replies.
//!
//! They use the streams of the heartbeats, which stay open and carry no bulk traffic.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use magpie_rpc::{Channels, Purpose};
use magpie_state::NodeId;
use magpie_storage::GroupId;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::proto::{HeartbeatsReply, HeartbeatsRequest, VoteReport};
use crate::service::Registry;

/// The most unanswered batches to one node. With only one, a read would often wait for the
/// surplus reply of the round before it.
const IN_FLIGHT_MAX: usize = 2;

/// The queries to all nodes, including this one.
pub(super) struct Queries {
    registry: Registry,
    channels: Channels,
    within: Duration,
    /// An idle node has no entry.
    queues: Mutex<HashMap<NodeId, Queue>>,
}

#[derive(Default)]
struct Queue {
    /// A read may only join this batch. The replies to those in flight may be older than the read.
    unsent: Option<Batch>,
    in_flight: usize,
}

#[derive(Default)]
struct Batch {
    groups: BTreeSet<u32>,
    /// Dropped unchanged if the node does not reply.
    reply: watch::Sender<HeartbeatsReply>,
}

impl Queries {
    pub(super) fn new(registry: Registry, channels: Channels, within: Duration) -> Arc<Self> {
        Arc::new(Self {
            registry,
            channels,
            within,
            queues: Mutex::default(),
        })
    }

    /// Adds a query to the node's next batch. It results in `None` if the node does not reply.
    pub(super) fn enqueue(
        &self,
        node: NodeId,
        group: GroupId,
    ) -> impl Future<Output = Option<VoteReport>> + use<> {
        let mut queues = self.queues.lock();
        let batch = queues
            .entry(node)
            .or_default()
            .unsent
            .get_or_insert_default();
        batch.groups.insert(group.0);
        let mut reply = batch.reply.subscribe();
        async move {
            reply.changed().await.ok()?;
            Some(
                reply
                    .borrow()
                    .votes
                    .get(&group.0)
                    .cloned()
                    .unwrap_or_default(),
            )
        }
    }

    /// Sends the node's next batch: now, or else when an earlier one has ended.
    pub(super) fn flush(self: &Arc<Self>, node: NodeId) {
        let mut queues = self.queues.lock();
        let Some(queue) = queues.get_mut(&node) else {
            return;
        };
        if let Some(batch) = queue.unsent.take_if(|_| queue.in_flight < IN_FLIGHT_MAX) {
            queue.in_flight += 1;
            drop(queues);
            magpie_task::spawn(Arc::clone(self).send(node, batch));
        } else if queue.in_flight == 0 {
            queues.remove(&node);
        }
    }

    async fn send(self: Arc<Self>, node: NodeId, batch: Batch) {
        let reply = tokio::time::timeout(self.within, self.call(node, batch.groups)).await;
        self.queues
            .lock()
            .entry(node)
            .and_modify(|it| it.in_flight -= 1);
        self.flush(node);
        if let Ok(Some(reply)) = reply {
            batch.reply.send_replace(reply);
        }
    }

    async fn call(&self, node: NodeId, groups: BTreeSet<u32>) -> Option<HeartbeatsReply> {
        let request = HeartbeatsRequest {
            heartbeats: Vec::new(),
            votes_of: Vec::from_iter(groups),
        };
        if node == self.channels.identity().node {
            return Some(self.registry.reply_to(node, request).await);
        }
        let channel = || self.channels.to(node, Purpose::Control);
        let heartbeats = self.registry.heartbeats();
        heartbeats.streams.call(node, request, channel).await.ok()
    }
}
