//! Finds the share groups whose filter matches a topic, for the dispatcher of one partition.

use std::collections::BTreeMap;

use magpie_codec::{TopicFilter, TopicName};
use magpie_router::{FilterMap, Subscribers};
use magpie_state::ShareGroupId;

/// A partition's share groups, indexed by filter.
#[derive(Default)]
pub(super) struct GroupIndex {
    by_filter: FilterMap<Subscribers<ShareGroupId, ()>>,
    /// Filters that exceed the limits of the map on depth or on distinct shapes. They are matched one by one.
    unindexed: BTreeMap<ShareGroupId, TopicFilter>,
}

impl GroupIndex {
    /// Adds a group. `filter` has no `$share/NAME/` prefix.
    pub(super) fn insert(&mut self, filter: &TopicFilter, group: ShareGroupId) {
        if let Ok((_, groups)) = self.by_filter.get_or_insert_with(filter, Subscribers::new) {
            groups.insert(group, ());
        } else {
            self.unindexed.insert(group, filter.clone());
        }
    }

    pub(super) fn remove(&mut self, filter: &TopicFilter, group: ShareGroupId) {
        self.unindexed.remove(&group);
        if let Some(groups) = self.by_filter.get_mut(filter) {
            groups.remove(group);
            if groups.is_empty() {
                self.by_filter.remove(filter);
            }
        }
    }

    pub(super) fn for_each_match(&self, topic: &TopicName, mut f: impl FnMut(ShareGroupId)) {
        self.by_filter.for_each_match(topic, |_, groups| {
            groups.as_slice().iter().for_each(|(group, ())| f(*group));
        });
        for (group, filter) in &self.unindexed {
            if filter.matches(topic) {
                f(*group);
            }
        }
    }
}
