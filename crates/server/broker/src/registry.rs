//! The connections of this node by client id, and the local side of session takeover.
//!
//! Of two connections of one client, only the one with the higher epoch may act. The session's partition assigns the epochs; the registry evicts the
//! older connections.

mod by_user;

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use foldhash::fast::RandomState;
use magpie_cluster::Handover;
use magpie_session::Eviction;
use magpie_state::{ClientId, Epoch};
use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;
use tokio::sync::oneshot;

use crate::handle::Handle;
use crate::mailbox::{HandoverSender, Wakes};

const SHARDS: usize = 32;

/// Maps client ids to this node's connections, including those that are attaching or closing.
#[derive(Debug)]
pub(crate) struct Registry {
    shards: [Mutex<Shard>; SHARDS],
    hasher: RandomState,
    by_user: by_user::ByUser,
    /// The number of registered connections that have an epoch.
    attached: AtomicUsize,
    last_number: AtomicU64,
}

/// Ordered, so that a page of clients does not visit the others.
type Shard = BTreeMap<ClientId, Entry>;

#[derive(Debug, Default)]
struct Entry {
    handles: SmallVec<[Arc<Handle>; 1]>,
    /// The client's highest epoch, on any node, that became known while it had a connection here.
    newest: Epoch,
}

impl Registry {
    pub(crate) fn new() -> Self {
        Self {
            shards: std::array::from_fn(|_| Mutex::default()),
            hasher: RandomState::default(),
            by_user: by_user::ByUser::new(),
            attached: AtomicUsize::new(0),
            last_number: AtomicU64::new(0),
        }
    }

    /// Returns a connection number that is unique within this incarnation of the node.
    pub(crate) fn next_number(&self) -> u64 {
        self.last_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Registers a connection that begins its attach. Returns the client's other connections on this node.
    pub(crate) fn enter(
        &self,
        client: &ClientId,
        handle: &Arc<Handle>,
    ) -> SmallVec<[Arc<Handle>; 1]> {
        // [MQTT-3.1.3-2], [MQTT-3.1.3-2 v3.1.1]
        let mut shard = self.shard(client);
        let handles = &mut shard.entry(client.clone()).or_default().handles;
        debug_assert!(
            !handles.iter().any(|it| Arc::ptr_eq(it, handle)),
            "a connection is registered once"
        );
        let others = handles.clone();
        handles.push(Arc::clone(handle));
        drop(shard);
        self.index_by_user(handle);
        others
    }

    /// Records that the connection is attached under `epoch`. Returns false if a newer epoch is already known; the connection must then not act.
    ///
    /// The client's older connections on this node are evicted, if the cluster has not done so yet.
    pub(crate) fn attached(&self, client: &ClientId, handle: &Arc<Handle>, epoch: Epoch) -> bool {
        let mut shard = self.shard(client);
        let is_first = handle.epoch().is_none();
        handle.set_epoch(epoch);
        let Some(entry) = shard.get_mut(client) else {
            return false;
        };
        if is_first && entry.position(handle).is_some() {
            self.attached.fetch_add(1, Ordering::Relaxed);
        }
        if epoch < entry.newest {
            return false;
        }
        entry.newest = epoch;
        for older in entry.below(epoch) {
            older.mailbox.evict(Eviction::TakenOver);
        }
        true
    }

    /// Removes a connection that is closed and has no pending appends.
    pub(crate) fn leave(&self, client: &ClientId, handle: &Arc<Handle>) {
        let mut shard = self.shard(client);
        if let Some(entry) = shard.get_mut(client)
            && let Some(at) = entry.position(handle)
        {
            if entry.handles.remove(at).epoch().is_some() {
                self.attached.fetch_sub(1, Ordering::Relaxed);
            }
            if entry.handles.is_empty() {
                shard.remove(client);
            }
        }
        drop(shard);
        self.unindex_by_user(handle);
    }

    /// Evicts every connection of `client` below `epoch`, and sends the session's progress once none has a pending append. A connection that is still
    /// attaching has appended nothing; [`attached`](Self::attached) refuses it later.
    pub(crate) fn supersede(
        &self,
        client: &ClientId,
        epoch: Epoch,
        gone: oneshot::Sender<Option<Handover>>,
    ) {
        let gone = HandoverSender::new(gone);
        let mut shard = self.shard(client);
        if let Some(entry) = shard.get_mut(client) {
            entry.newest = entry.newest.max(epoch);
            for older in entry.below(epoch) {
                // [MQTT-3.1.4-3], [MQTT-3.1.4-2 v3.1.1]: the older connection learns that it was taken over.
                older.mailbox.evict(Eviction::TakenOver);
                older.mailbox.when_gone(Arc::clone(&gone));
            }
        }
    }

    /// Evicts a client's connections. Returns false if it has none on this node.
    pub(crate) fn evict(&self, client: &ClientId, why: Eviction) -> bool {
        let shard = self.shard(client);
        let Some(entry) = shard.get(client) else {
            return false;
        };
        entry
            .handles
            .iter()
            .for_each(|handle| handle.mailbox.evict(why));
        true
    }

    /// Whether a connection of `client` is closing and has not requested its detach yet.
    pub(crate) fn is_leaving(&self, client: &ClientId) -> bool {
        let shard = self.shard(client);
        let mut handles = shard.get(client).into_iter().flat_map(|it| &it.handles);
        handles.any(|handle| handle.mailbox.is_evicted())
    }

    /// The connections of a client.
    pub(crate) fn of(&self, client: &ClientId) -> SmallVec<[Arc<Handle>; 1]> {
        let shard = self.shard(client);
        let entry = shard.get(client);
        entry.map_or_else(SmallVec::new, |entry| entry.handles.clone())
    }

    /// The number of attached connections, including those that are closing.
    pub(crate) fn attached_count(&self) -> usize {
        self.attached.load(Ordering::Relaxed)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.shards.iter().all(|shard| shard.lock().is_empty())
    }

    /// Visits all connections that have begun their attach, and then wakes those that `visit` has added to the [`Wakes`]. With very many, this
    /// blocks only the calling task.
    pub(crate) fn visit(&self, mut visit: impl FnMut(&Arc<Handle>, &mut Wakes)) {
        let mut wakes = Wakes::default();
        magpie_task::visit_clients(self.attached_count(), || {
            self.shards()
                .flatten()
                .for_each(|it| visit(&it, &mut wakes));
        });
    }

    /// Evicts all connections.
    pub(crate) fn evict_all(&self, why: Eviction) {
        self.visit(|handle, wakes| handle.mailbox.evict_among(wakes, why));
    }

    /// All connections that have begun their attach, one shard at a time.
    pub(crate) fn shards(&self) -> impl Iterator<Item = Vec<Arc<Handle>>> + Send {
        self.shards.iter().map(|shard| {
            let shard = shard.lock();
            let handles = shard.values().flat_map(|entry| &entry.handles);
            handles.cloned().collect()
        })
    }

    /// Returns the first `limit` connections of each shard that follow a client id and are `wanted`.
    pub(crate) fn first_after(
        &self,
        after: Option<&ClientId>,
        limit: usize,
        wanted: fn(&Handle) -> bool,
    ) -> impl Iterator<Item = Vec<Arc<Handle>>> {
        self.shards.iter().map(move |shard| {
            let shard = shard.lock();
            let entries = shard.range((
                after.map_or(Bound::Unbounded, Bound::Excluded),
                Bound::Unbounded,
            ));
            let handles = entries.flat_map(|(_, entry)| &entry.handles);
            handles
                .filter(|it| wanted(it))
                .take(limit)
                .cloned()
                .collect()
        })
    }

    fn shard(&self, client: &ClientId) -> MutexGuard<'_, Shard> {
        let hash = self.hasher.hash_one(client);
        self.shards[hash as usize % SHARDS].lock()
    }
}

impl Entry {
    fn position(&self, handle: &Arc<Handle>) -> Option<usize> {
        self.handles.iter().position(|it| Arc::ptr_eq(it, handle))
    }
    /// The attached connections below `epoch`.
    fn below(&self, epoch: Epoch) -> impl Iterator<Item = &Arc<Handle>> {
        self.handles
            .iter()
            .filter(move |handle| handle.epoch().is_some_and(|it| it < epoch))
    }
}

#[cfg(test)]
mod tests;
