//! The topics that a reader's filters select, during one hold of the index lock.

use magpie_state::Position;

use super::{Matcher, TOPICS_EXAMINED_MAX, Topics};

pub(super) struct Selected<'a, 'f> {
    topics: &'a Topics,
    filters: &'a Matcher<'f>,
    listed: Option<Vec<(u32, Position)>>,
    /// The results of [`since`](Self::since), because a scan meets most topics many times.
    known: hashbrown::HashMap<u32, Option<Position>, foldhash::fast::FixedState>,
}

impl<'a, 'f> Selected<'a, 'f> {
    pub(super) fn new(topics: &'a Topics, filters: &'a Matcher<'f>) -> Self {
        Self {
            topics,
            filters,
            listed: topics.matching(filters, TOPICS_EXAMINED_MAX.get()),
            known: hashbrown::HashMap::default(),
        }
    }

    /// All of them, each with the result of [`since`](Self::since); `None` if finding them would
    /// hold the lock for too long.
    pub(super) fn listed(&self) -> Option<&[(u32, Position)]> {
        self.listed.as_deref()
    }

    /// The position above which the messages of a topic are selected; `None` if no filter matches.
    pub(super) fn since(&mut self, topic: u32) -> Option<Position> {
        let find = || match &self.listed {
            Some(listed) => {
                let at = listed.binary_search_by_key(&topic, |it| it.0).ok()?;
                Some(listed[at].1)
            }
            None => self.filters.since(self.topics.name(topic)?),
        };
        *self.known.entry(topic).or_insert_with(find)
    }
}
