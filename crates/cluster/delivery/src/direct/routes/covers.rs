//! Chooses the *covers*: filters such as `app/chat/#`, which a node announces in place of the many topic memberships below them (ADR 45).
//!
//! A cover only takes the filters that are added after it, and lasts until it has none. So no route is ever exchanged for another.

use std::collections::{BTreeMap, BTreeSet};

use magpie_codec::TopicFilter;

const LOG: &str = "magpie_cluster::direct::routes";

/// The candidates are forgotten when they are this many times enough for a cover, and still have no common prefix.
const CANDIDATES_FACTOR: usize = 16;

#[derive(Default)]
pub(super) struct Covers {
    /// By prefix, which ends with a slash.
    by_prefix: BTreeMap<String, TopicFilter>,
    /// Exact filters of memberships that have a route of their own, or had one.
    candidates: BTreeSet<TopicFilter>,
    /// The number of candidates after the last search.
    searched: usize,
}

impl Covers {
    /// The cover of a filter. No cover is ever added below another, so this stays the same while the cover has subscribers.
    pub(super) fn of(&self, filter: &TopicFilter) -> Option<&TopicFilter> {
        if self.by_prefix.is_empty() || !is_plain(filter) {
            return None;
        }
        let cover = prefixes(filter.as_str()).find_map(|it| self.by_prefix.get(it));
        magpie_failpoint::case!("a filter uses a covering route", cover.is_some());
        cover
    }

    /// Takes note of a membership's filter.
    pub(super) fn note(&mut self, filter: &TopicFilter) {
        if is_plain(filter) && self.of(filter).is_none() {
            self.candidates.insert(filter.clone());
        }
    }

    /// Adds a cover for each prefix that `count` filters with a route share, the longest first, if it `is_allowed`.
    pub(super) fn search(
        &mut self,
        count: usize,
        has_route: impl Fn(&TopicFilter) -> bool,
        is_allowed: impl Fn(&TopicFilter) -> bool,
    ) {
        if self.candidates.len() < count.max(self.searched + self.searched / 4 + 1) {
            return;
        }
        self.candidates.retain(&has_route);
        self.by_prefix.retain(|_, cover| has_route(cover));
        while let Some(prefix) = self.longest_prefix(count) {
            self.candidates
                .retain(|it| !it.as_str().starts_with(&prefix));
            if let Some(cover) = TopicFilter::try_from(format!("{prefix}#"))
                .ok()
                .filter(&is_allowed)
            {
                tracing::info!(target: LOG, cover = ?cover.as_str(), "covering route in use: all QoS 0 messages below it now reach this node");
                self.by_prefix.insert(prefix, cover);
            }
        }
        if self.candidates.len() >= count.saturating_mul(CANDIDATES_FACTOR) {
            self.candidates.clear();
        }
        self.searched = self.candidates.len();
    }

    /// Ends the cover with this filter, if there is one. Its route has been withdrawn.
    pub(super) fn end(&mut self, filter: &TopicFilter) {
        if let Some(prefix) = filter.as_str().strip_suffix('#') {
            self.by_prefix.remove(prefix);
        }
    }

    fn longest_prefix(&self, count: usize) -> Option<String> {
        let sorted = self.candidates.iter().map(TopicFilter::as_str);
        let ends = sorted.clone().zip(sorted.skip(count.saturating_sub(1)));
        let shared =
            ends.filter_map(|(first, last)| prefixes(first).find(|it| last.starts_with(it)));
        shared.max_by_key(|it| it.len()).map(str::to_owned)
    }
}

fn is_plain(filter: &TopicFilter) -> bool {
    filter.is_exact() && !filter.is_shared()
}

/// The longest first.
fn prefixes(filter: &str) -> impl Iterator<Item = &str> {
    filter.rmatch_indices('/').map(|(at, _)| &filter[..=at])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cover of `filter` after a search among `noted`, where three are enough and `direct/#` must not be covered.
    fn cover(noted: &[&'static str], filter: &'static str) -> Option<String> {
        let mut covers = Covers::default();
        noted
            .iter()
            .for_each(|it| covers.note(&TopicFilter::from_static(it)));
        covers.search(
            3,
            |_| true,
            |it| !it.overlaps(&TopicFilter::from_static("direct/#")),
        );
        covers
            .of(&TopicFilter::from_static(filter))
            .map(ToString::to_string)
    }

    #[test]
    fn the_longest_prefix_of_enough_filters_is_covered() {
        let noted = ["app/chat/d/1", "app/chat/d/2", "app/chat/g/1", "app/news"];
        assert_eq!(cover(&noted, "app/chat/x/7").as_deref(), Some("app/chat/#"));
        for outside in [
            "app/news",
            "app/chatter/1",
            "app/chat",
            "app/chat/+",
            "$share/g/app/chat/d/1",
        ] {
            assert_eq!(cover(&noted, outside), None, "{outside}");
        }
    }

    #[test]
    fn too_few_filters_single_levels_and_the_direct_class_are_never_covered() {
        assert_eq!(cover(&["a/1", "a/2", "a/2", "a/+"], "a/3"), None);
        assert_eq!(cover(&["a", "b", "c"], "d"), None);
        assert_eq!(
            cover(&["direct/1", "direct/2", "direct/3"], "direct/4"),
            None
        );
    }
}
