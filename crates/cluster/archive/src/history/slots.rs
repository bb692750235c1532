//! Limits concurrent reads by the node that serves them.
//!
//! This node's slots bound the work on its disk. Those for another node bound the replies on their
//! way from it, so a read that waits for one node never delays the reads from the others.

use std::collections::HashMap;
use std::sync::Arc;

use magpie_state::NodeId;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The same number of slots for each node.
pub(super) struct Slots {
    per_node: usize,
    nodes: Mutex<HashMap<NodeId, Arc<Semaphore>>>,
}

impl Slots {
    pub(super) fn new(per_node: usize) -> Arc<Self> {
        Arc::new(Self {
            per_node: per_node.min(Semaphore::MAX_PERMITS),
            nodes: Mutex::default(),
        })
    }

    pub(super) async fn take(&self, node: NodeId) -> OwnedSemaphorePermit {
        let slot = self.of(node).acquire_owned().await;
        slot.expect("the semaphore is never closed")
    }

    fn of(&self, node: NodeId) -> Arc<Semaphore> {
        let mut nodes = self.nodes.lock();
        if !nodes.contains_key(&node) {
            // This forgets the nodes that have left the cluster.
            nodes.retain(|_, it| Arc::strong_count(it) > 1);
        }
        let new = || Arc::new(Semaphore::new(self.per_node));
        Arc::clone(nodes.entry(node).or_insert_with(new))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_node_that_does_not_answer_holds_only_its_own_slots() {
        let slots = Slots::new(1);
        let take = |node| slots.take(NodeId(node)).now_or_never();
        let unanswered = take(2);
        assert!(take(1).is_some());
        assert!(take(2).is_none());
        drop(unanswered);
        assert!(take(2).is_some());
    }
}
