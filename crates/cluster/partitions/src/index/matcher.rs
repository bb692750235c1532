//! Matches topics against all filters of one reader, at a cost that does not depend on their number.

use std::sync::OnceLock;

use magpie_codec::{TopicFilter, TopicName};
use magpie_router::{FilterMap, Limits};
use magpie_state::Position;

/// Topic filters, each with the position above which it selects messages.
pub(super) struct Matcher<'a> {
    filters: Vec<(&'a TopicFilter, Position)>,
    /// Most searches find their topics by name, and never need it.
    table: OnceLock<Table<'a>>,
}

struct Table<'a> {
    map: FilterMap<Position>,
    /// The filters with more levels than the map takes.
    deep: Vec<(&'a TopicFilter, Position)>,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(filters: impl IntoIterator<Item = (&'a TopicFilter, Position)>) -> Self {
        Self {
            filters: filters.into_iter().collect(),
            table: OnceLock::new(),
        }
    }

    /// The filters select all their messages.
    pub(super) fn of(filters: &'a [TopicFilter]) -> Self {
        Self::new(filters.iter().map(|it| (it, Position::START)))
    }

    pub(super) fn filters(&self) -> &[(&'a TopicFilter, Position)] {
        &self.filters
    }

    /// The lowest position of the filters that match; `None` if none does.
    pub(super) fn since(&self, topic: &TopicName) -> Option<Position> {
        let table = self.table.get_or_init(|| Table::new(&self.filters));
        let deep = table.deep.iter().filter(|(it, _)| it.matches(topic));
        let mut lowest = deep.map(|(_, since)| *since).min();
        table.map.for_each_match(topic, |_, since| {
            lowest = Some(lowest.map_or(*since, |it| it.min(*since)));
        });
        lowest
    }
}

impl<'a> Table<'a> {
    fn new(filters: &[(&'a TopicFilter, Position)]) -> Self {
        // The placements of `+` were limited when the client subscribed.
        let mut map = FilterMap::with_limits(Limits {
            shapes_max: usize::MAX,
            ..Limits::default()
        });
        let mut deep = Vec::new();
        for &(filter, since) in filters {
            match map.get_or_insert_with(filter, || since) {
                Ok((_, lowest)) => *lowest = since.min(*lowest),
                Err(_) => deep.push((filter, since)),
            }
        }
        Self { map, deep }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_topic_gets_the_lowest_position_of_its_filters_at_any_depth() {
        let deep = "a/".repeat(200);
        let texts = ["a/+", "$share/g/a/+", "a/b", &format!("{deep}#")];
        let filters = texts.map(|it| TopicFilter::try_from(it).unwrap());
        let matcher = Matcher::new(filters.iter().zip([5, 3, 4, 9].map(Position)));
        let since = |topic: &str| matcher.since(&topic.try_into().unwrap());
        assert_eq!(since("a/b"), Some(Position(3)));
        assert_eq!(since(&format!("{deep}b")), Some(Position(9)));
        assert_eq!(since("b"), None);
    }
}
