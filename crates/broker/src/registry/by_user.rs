//! The connections of this node by user name. It is filled only once the cluster uses topic memberships.

use std::collections::BTreeMap;
use std::sync::{Arc, Once};

use magpie_codec::Text;
use parking_lot::Mutex;

use super::Registry;
use crate::handle::Handle;

#[derive(Debug)]
pub(super) struct ByUser {
    /// The key is the user name and the connection number.
    handles: Mutex<BTreeMap<(Text, u64), Arc<Handle>>>,
    /// Adds the connections that began before the cluster used memberships.
    backfill: Once,
}

impl ByUser {
    pub(super) const fn new() -> Self {
        Self {
            handles: Mutex::new(BTreeMap::new()),
            backfill: Once::new(),
        }
    }
}

impl Registry {
    /// Makes a registered connection known to [`of_user`](Self::of_user). Call it before the attach.
    pub(crate) fn index_by_user(&self, handle: &Arc<Handle>) {
        let (Some(key), Some(client)) = (key_of(handle), handle.client()) else {
            return;
        };
        // The connection may have left already. The lock orders this check against its removal.
        let mut handles = self.by_user.handles.lock();
        if self.of(client).iter().any(|it| Arc::ptr_eq(it, handle)) {
            handles.insert(key, Arc::clone(handle));
        }
    }

    /// Call it after [`leave`](Self::leave).
    pub(crate) fn unindex_by_user(&self, handle: &Handle) {
        if let Some(key) = key_of(handle) {
            self.by_user.handles.lock().remove(&key);
        }
    }

    /// The connections of a user. Call it only when the cluster uses topic memberships.
    pub(crate) fn of_user(&self, user: &Text) -> Vec<Arc<Handle>> {
        if !self.by_user.backfill.is_completed() {
            let backfill = || self.visit(|handle, _| self.index_by_user(handle));
            // Other callers wait for the first one.
            magpie_task::off_worker(|| self.by_user.backfill.call_once(backfill));
        }
        let handles = self.by_user.handles.lock();
        let of_user = handles.range((user.clone(), 0)..=(user.clone(), u64::MAX));
        of_user.map(|(_, handle)| Arc::clone(handle)).collect()
    }
}

fn key_of(handle: &Handle) -> Option<(Text, u64)> {
    Some((handle.identity()?.subject.username.clone()?, handle.number))
}
