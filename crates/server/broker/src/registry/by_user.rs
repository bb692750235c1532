//! The connections of this node by user name. The index is built when it is first read, so a node that never needs it does not pay for it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};

use magpie_codec::Text;
use parking_lot::Mutex;

use super::Registry;
use crate::handle::Handle;

#[derive(Debug)]
pub(super) struct ByUser {
    /// The key is the user name and the connection number.
    handles: Mutex<BTreeMap<(Text, u64), Arc<Handle>>>,
    is_in_use: AtomicBool,
    /// Adds the connections that began before the first use.
    backfill: Once,
}

impl ByUser {
    pub(super) const fn new() -> Self {
        Self {
            handles: Mutex::new(BTreeMap::new()),
            is_in_use: AtomicBool::new(false),
            backfill: Once::new(),
        }
    }
}

impl Registry {
    /// Makes a registered connection known to [`of_user`](Self::of_user). If the index is not in use yet, its backfill finds the connection.
    pub(super) fn index_by_user(&self, handle: &Arc<Handle>) {
        let (Some(key), Some(client)) = (self.key_of(handle), handle.client()) else {
            return;
        };
        // The connection may have left already. The lock orders this check against its removal.
        let mut handles = self.by_user.handles.lock();
        if self.of(client).iter().any(|it| Arc::ptr_eq(it, handle)) {
            handles.insert(key, Arc::clone(handle));
        }
    }

    /// Call it after the connection has left its shard.
    pub(super) fn unindex_by_user(&self, handle: &Handle) {
        if let Some(key) = self.key_of(handle) {
            self.by_user.handles.lock().remove(&key);
        }
    }

    /// The connections of a user. They include those that are attaching or closing.
    pub(crate) fn of_user(&self, user: &Text) -> Vec<Arc<Handle>> {
        if !self.by_user.backfill.is_completed() {
            self.by_user.is_in_use.store(true, Ordering::SeqCst);
            let backfill = || self.visit(|handle, _| self.index_by_user(handle));
            // Other callers wait for the first one.
            magpie_task::off_worker(|| self.by_user.backfill.call_once(backfill));
        }
        let handles = self.by_user.handles.lock();
        let of_user = handles.range((user.clone(), 0)..=(user.clone(), u64::MAX));
        of_user.map(|(_, handle)| Arc::clone(handle)).collect()
    }

    /// As [`of_user`](Self::of_user), for a name that may not be valid.
    pub(crate) fn of_username(&self, name: &str) -> Vec<Arc<Handle>> {
        Text::try_from(name).map_or_else(|_| Vec::new(), |it| self.of_user(&it))
    }

    fn key_of(&self, handle: &Handle) -> Option<(Text, u64)> {
        let identity = self
            .by_user
            .is_in_use
            .load(Ordering::SeqCst)
            .then(|| handle.identity())??;
        Some((identity.subject.username.clone()?, handle.number))
    }
}
