//! Finds the share groups whose filter matches a topic, for the dispatcher of one partition.

use magpie_codec::{TopicFilter, TopicName};
use magpie_router::FilterMap;
use magpie_state::ShareGroupId;

/// A partition's share groups, indexed by filter.
#[derive(Default)]
pub(super) struct GroupIndex {
    by_filter: FilterMap<Vec<ShareGroupId>>,
    /// Filters that exceed the limits of the map on depth or on distinct shapes. They are matched one by one.
    unindexed: Vec<(TopicFilter, ShareGroupId)>,
}

impl GroupIndex {
    /// Adds a group. `filter` has no `$share/NAME/` prefix.
    pub(super) fn insert(&mut self, filter: TopicFilter, group: ShareGroupId) {
        match self.by_filter.get_or_insert_with(&filter, Vec::new) {
            Ok((_, groups)) => groups.push(group),
            Err(_) => self.unindexed.push((filter, group)),
        }
    }

    pub(super) fn for_each_match(&self, topic: &TopicName, mut f: impl FnMut(ShareGroupId)) {
        self.by_filter
            .for_each_match(topic, |_, groups| groups.iter().for_each(|group| f(*group)));
        for (filter, group) in &self.unindexed {
            if filter.matches(topic) {
                f(*group);
            }
        }
    }
}
