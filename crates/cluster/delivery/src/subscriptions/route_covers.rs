//! The setting `route_covers`: wide filters that a node registers in place of its clients' narrower
//! ones (ADR 45).
//!
//! A cover is an ordinary filter to the rest of the cluster, so a SUBSCRIBE waits for it as for any
//! other. The list never changes while the node runs, so a filter is removed under the cover under
//! which it was added.

use std::collections::BTreeMap;

use magpie_codec::TopicFilter;
use magpie_state::NodeId;
use magpie_state::control::ControlState;

/// A suggestion is based on this many pages of the route table, which are spread evenly.
const SAMPLE_PAGES: u32 = 64;
const SAMPLE_PAGE_ROUTES: u32 = 8;
const SAMPLE_ROUTES: u32 = SAMPLE_PAGES * SAMPLE_PAGE_ROUTES;
/// Longer filters are left out of the sample, which bounds the length of a suggestion.
const SAMPLED_BYTES_MAX: usize = 1024;
/// A suggestion keeps the name of a level if one in this many filters has it.
const COMMON_NAME_DIVISOR: usize = 4;

/// The configured covers, in the order of the setting.
pub(super) struct RouteCovers(Vec<TopicFilter>);

impl RouteCovers {
    /// The configuration has validated the `patterns`.
    pub(super) fn new(patterns: &[String]) -> Self {
        let patterns = patterns.iter().map(String::as_str);
        Self(patterns.flat_map(TopicFilter::try_from).collect())
    }

    /// The first cover that contains `filter`. A share group has none, because its route counts
    /// its members.
    pub(super) fn of(&self, filter: &TopicFilter) -> Option<&TopicFilter> {
        let cover = self.0.iter().find(|cover| contains(cover, filter));
        magpie_failpoint::case!("a filter has a configured cover", cover.is_some());
        cover
    }

    /// The filter that the cluster sees in place of `filter`.
    pub(super) fn widen<'a>(&'a self, filter: &'a TopicFilter) -> &'a TopicFilter {
        self.of(filter).unwrap_or(filter)
    }
}

/// Whether `filter` is not shared, and `cover` matches every topic that it matches.
fn contains(cover: &TopicFilter, filter: &TopicFilter) -> bool {
    let open_depth = |it: &TopicFilter| it.levels().position(|level| level == "#");
    // Read as a topic, the filter's wildcards match only wildcards. But `+` must not stand for `#`.
    !filter.is_shared()
        && cover.matches_text(filter.as_str())
        && open_depth(filter).is_none_or(|depth| open_depth(cover).is_some_and(|it| it <= depth))
}

/// A cover that would replace a notable part of the cluster's routes, if `node` had it.
pub(super) fn suggest(state: &ControlState, node: NodeId) -> Option<TopicFilter> {
    let routes = state.routes();
    let count = u32::try_from(routes.len()).ok();
    let stride = count.filter(|it| *it >= SAMPLE_ROUTES)? / SAMPLE_PAGES;
    let pages = (0..SAMPLE_PAGES).map(|it| routes.page_of(node, it * stride, SAMPLE_PAGE_ROUTES));
    let sample = pages.flat_map(|(filters, _)| filters);
    let sample = Vec::from_iter(sample.filter(|it| it.as_str().len() <= SAMPLED_BYTES_MAX));
    let cover = generalize(&sample)?;
    let covered = sample.iter().filter(|it| contains(&cover, it)).count();
    // The devices of a fleet are spread over the nodes.
    let even_part = SAMPLE_ROUTES as usize / state.members().len().max(1);
    (covered > even_part / COMMON_NAME_DIVISOR).then_some(cover)
}

/// Describes the most common kind of `filters`, with `+` for the levels in which they differ.
/// Returns `None` if they have no name in common.
fn generalize(filters: &[TopicFilter]) -> Option<TopicFilter> {
    let mut alike = Vec::from_iter(filters.iter().map(|it| Vec::from_iter(it.levels())));
    let (depth, _) = most_common(alike.iter().map(Vec::len))?;
    alike.retain(|levels| levels.len() == depth);
    let mut cover = Vec::new();
    for at in 0..depth {
        let (name, count) = most_common(alike.iter().map(|levels| levels[at]))?;
        if count * COMMON_NAME_DIVISOR >= alike.len() {
            alike.retain(|levels| levels[at] == name);
            cover.push(name);
        } else {
            cover.push("+");
        }
    }
    let has_name = cover.iter().any(|it| !["+", "#"].contains(it));
    let cover = TopicFilter::try_from(cover.join("/")).ok()?;
    has_name.then_some(cover)
}

fn most_common<T: Ord>(items: impl Iterator<Item = T>) -> Option<(T, usize)> {
    let mut counts = BTreeMap::<T, usize>::new();
    items.for_each(|it| *counts.entry(it).or_default() += 1);
    counts.into_iter().max_by_key(|(_, count)| *count)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All texts of up to `depth` levels with these names.
    fn texts(names: &[&str], depth: usize) -> Vec<String> {
        let mut all = Vec::from_iter(names.iter().map(ToString::to_string));
        if depth > 1 {
            for rest in texts(names, depth - 1) {
                all.extend(names.iter().map(|name| format!("{name}/{rest}")));
            }
        }
        all
    }

    #[test]
    fn a_cover_contains_the_filters_whose_topics_it_all_matches() {
        let topics = texts(&["a", "$b", "other"], 4);
        let filters = texts(&["a", "$b", "+", "#"], 3).into_iter();
        let filters = Vec::from_iter(filters.flat_map(TopicFilter::try_from));
        for cover in &filters {
            for filter in &filters {
                let mut matched = topics.iter().filter(|it| filter.matches_text(it));
                let is_wider = matched.all(|it| cover.matches_text(it));
                // These two are equivalent, and the filter merely keeps a route of its own.
                let is_missed = (cover.as_str(), filter.as_str()) == ("+/#", "#");
                let expected = is_wider && !is_missed;
                assert_eq!(contains(cover, filter), expected, "{cover} {filter}");
            }
        }
    }

    #[test]
    fn the_first_cover_applies_and_none_to_a_share_group() {
        let covers = RouteCovers::new(&["cmd/+/set".to_owned(), "#".to_owned()]);
        for (filter, expected) in [
            ("cmd/7/set", "cmd/+/set"),
            ("cmd/7/#", "#"),
            ("$SYS/a", "$SYS/a"),
            ("$share/g/cmd/7/set", "$share/g/cmd/7/set"),
        ] {
            let filter = TopicFilter::from_static(filter);
            assert_eq!(covers.widen(&filter).as_str(), expected);
        }
    }

    #[test]
    fn a_suggestion_describes_the_most_common_kind_of_filter() {
        let suggested = |kinds: &[(&str, u32)]| {
            let filters = kinds.iter().flat_map(|(pattern, count)| {
                let texts = (0..*count).map(move |it| pattern.replace('N', &it.to_string()));
                texts.flat_map(TopicFilter::try_from)
            });
            generalize(&Vec::from_iter(filters)).map(|it| it.to_string())
        };
        let mixed = [("cmd/N/set", 60), ("job/N/#", 30), ("news/N", 40)];
        assert_eq!(suggested(&mixed).as_deref(), Some("cmd/+/set"));
        assert_eq!(suggested(&[("N/job/#", 50)]).as_deref(), Some("+/job/#"));
        assert_eq!(suggested(&[("N/N/#", 50)]), None);
        assert_eq!(suggested(&[]), None);
    }
}
