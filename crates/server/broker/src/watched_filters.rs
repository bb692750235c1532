//! Registers a resumed session's topic filters with the cluster before CONNACK, so that other nodes already route direct messages here.
//!
//! `sessions::attach` starts the watches, and `subscribe::resumed` hands them over to the subscriptions.

use std::collections::HashSet;
use std::fmt;

use magpie_cluster::{Cluster, Watch};
use magpie_codec::TopicFilter;

/// Cluster watches that no subscription owns yet. Dropping this cancels them.
pub(crate) struct WatchedFilters {
    pub(crate) cluster: Cluster,
    pub(crate) filters: HashSet<TopicFilter>,
    pub(crate) watch: Watch,
}

impl fmt::Debug for WatchedFilters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchedFilters")
            .field("filters", &self.filters.len())
            .finish_non_exhaustive()
    }
}

impl WatchedFilters {
    pub(crate) fn new(cluster: &Cluster) -> Self {
        Self {
            cluster: cluster.clone(),
            filters: HashSet::new(),
            watch: Watch::default(),
        }
    }

    /// Starts to watch those of `filters` that are not watched yet.
    pub(crate) fn add(&mut self, filters: impl IntoIterator<Item = TopicFilter>) {
        for filter in filters {
            if !self.filters.contains(&filter) {
                self.watch = self.watch.and(self.cluster.subscriptions.watch([&filter]));
                self.filters.insert(filter);
            }
        }
    }

    /// Waits, for a limited time, until the other nodes have the routes.
    pub(crate) async fn routed(&self) {
        self.cluster.subscriptions.routed(self.watch).await;
    }
}

impl Drop for WatchedFilters {
    fn drop(&mut self) {
        for filter in &self.filters {
            self.cluster.subscriptions.unwatch(filter);
        }
    }
}
