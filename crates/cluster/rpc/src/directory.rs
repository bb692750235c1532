//! The address directory, which maps node ids to advertised addresses.
//!
//! `control` fills it from the membership, and `channels` reads it before each dial.

use std::collections::BTreeMap;
use std::sync::Arc;

use magpie_state::NodeId;
use tokio::sync::watch;

/// Maps each node id to its advertised `host:port`. Cheap to clone. Host names are stored unresolved, and looked up again for each dial.
#[derive(Debug, Clone)]
pub struct Directory {
    addresses: Arc<watch::Sender<BTreeMap<NodeId, String>>>,
}

impl Default for Directory {
    fn default() -> Self {
        Self {
            addresses: Arc::new(watch::Sender::new(BTreeMap::new())),
        }
    }
}

impl Directory {
    /// Sets the address that the next dial to `node` uses. Returns whether the address is new or has changed.
    pub fn set(&self, node: NodeId, address: impl Into<String>) -> bool {
        let address = address.into();
        self.addresses
            .send_if_modified(|map| map.insert(node, address.clone()).as_ref() != Some(&address))
    }

    /// Removes the address of `node`.
    pub fn remove(&self, node: NodeId) {
        self.addresses
            .send_if_modified(|map| map.remove(&node).is_some());
    }

    /// The address of `node`, if it is known.
    pub fn address(&self, node: NodeId) -> Option<String> {
        self.addresses.borrow().get(&node).cloned()
    }

    /// Subscribes to changes of the addresses.
    pub fn watch(&self) -> watch::Receiver<BTreeMap<NodeId, String>> {
        self.addresses.subscribe()
    }
}
