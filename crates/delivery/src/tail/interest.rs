//! This node's *interest*: the reference-counted, versioned set of its subscribers' filters.
//!
//! A remote tail sends it to the leader, which then sends only matching messages. A SUBSCRIBE waits until its version is in effect.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use magpie_codec::TopicFilter;
use magpie_partitions::proto;
use magpie_state::PartitionId;
use parking_lot::Mutex;
use tokio::sync::watch;

/// Number of changes kept. A remote tail that is further behind resends the whole set.
const CHANGES_KEPT: usize = 4096;

/// The node's interest. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Interest {
    inner: Arc<VersionedFilters>,
}

#[derive(Default)]
struct VersionedFilters {
    table: Mutex<Table>,
    version: watch::Sender<u64>,
    /// The version in effect for each partition's tail; absent while the tail has no source.
    in_force: watch::Sender<HashMap<PartitionId, u64>>,
}

struct Table {
    /// Filters without share name, with the number of subscriptions. A hash table of a million would block for a long time whenever it grows.
    filters: BTreeMap<String, u32>,
    /// The latest changes, oldest first. The last one produced `version`.
    changes: VecDeque<proto::InterestChange>,
    version: u64,
}

impl Default for Table {
    fn default() -> Self {
        Self {
            filters: BTreeMap::new(),
            changes: VecDeque::new(),
            // Start at 1, because ticket 0 means none.
            version: 1,
        }
    }
}

impl Interest {
    /// Adds a subscription, and returns a version that contains its filter.
    pub(crate) fn add(&self, filter: &TopicFilter) -> u64 {
        self.change(filter, false)
    }

    /// Removes a subscription.
    pub(crate) fn remove(&self, filter: &TopicFilter) {
        self.change(filter, true);
    }

    /// Resolves when `version` is in effect for a partition's tail, so that every later commit that matches is delivered.
    pub(crate) async fn in_force(&self, partition: PartitionId, version: u64) {
        let mut in_force = self.inner.in_force.subscribe();
        let holds = |known: &HashMap<PartitionId, u64>| {
            known.get(&partition).is_some_and(|holds| *holds >= version)
        };
        // The sender lives in `self`.
        let _ = in_force.wait_for(holds).await;
    }

    /// Whether the tails of all `partitions` read local replicas.
    pub(crate) fn are_all_local(&self, partitions: u16) -> bool {
        let in_force = self.inner.in_force.borrow();
        (0..partitions).all(|it| in_force.get(&PartitionId(it)) == Some(&u64::MAX))
    }

    /// Records that a partition's tail reads the local replica. That is unfiltered, so every version is in effect.
    pub(super) fn set_local(&self, partition: PartitionId) {
        self.set_in_force(partition, Some(u64::MAX));
    }

    /// Records the version that the leader serving a partition's tail has applied; `None` if it has applied none yet.
    pub(super) fn set_remote(&self, partition: PartitionId, version: Option<u64>) {
        self.set_in_force(partition, version);
    }

    fn set_in_force(&self, partition: PartitionId, version: Option<u64>) {
        self.inner.in_force.send_if_modified(|known| match version {
            Some(version) => known.insert(partition, version) != Some(version),
            None => known.remove(&partition).is_some(),
        });
    }

    /// Watches the version, which changes whenever a filter is added or removed.
    pub(super) fn watch(&self) -> watch::Receiver<u64> {
        self.inner.version.subscribe()
    }

    /// Returns the changes since a version, whether they are the whole set, and the resulting version. The whole set is returned if `since`
    /// is `None` or too old.
    pub(super) fn since(&self, since: Option<u64>) -> (Vec<proto::InterestChange>, bool, u64) {
        let table = self.inner.table.lock();
        let missing =
            since.map(|since| usize::try_from(table.version - since).unwrap_or(usize::MAX));
        match missing.filter(|missing| *missing <= table.changes.len()) {
            Some(missing) => {
                let changes = table.changes.iter().skip(table.changes.len() - missing);
                (changes.cloned().collect(), false, table.version)
            }
            None => {
                let all = table.filters.keys().map(|filter| proto::InterestChange {
                    filter: filter.clone(),
                    remove: false,
                });
                (all.collect(), true, table.version)
            }
        }
    }

    fn change(&self, filter: &TopicFilter, remove: bool) -> u64 {
        let mut table = self.inner.table.lock();
        let filter = filter.filter().to_owned();
        let count = table.filters.entry(filter.clone()).or_insert(0);
        *count = if remove {
            count.saturating_sub(1)
        } else {
            *count + 1
        };
        let (now, first) = (*count, !remove && *count == 1);
        if now == 0 {
            table.filters.remove(&filter);
        }
        if now == 0 || first {
            table
                .changes
                .push_back(proto::InterestChange { filter, remove });
            if table.changes.len() > CHANGES_KEPT {
                table.changes.pop_front();
            }
            table.version += 1;
        }
        let version = table.version;
        drop(table);
        self.inner
            .version
            .send_if_modified(|known| std::mem::replace(known, version) != version);
        version
    }
}
