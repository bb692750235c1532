//! Finds the topics that a filter may match in an ordered map, by the levels before its first wildcard.

use std::collections::BTreeMap;
use std::ops::Bound;

use magpie_codec::{TopicFilter, TopicName};

/// The entries after the topic `after` that `filter` may match, in order. The caller tests each of
/// them, and so can bound how many it examines.
pub fn candidates<'a, V>(
    topics: &'a BTreeMap<TopicName, V>,
    filter: &'a TopicFilter,
    after: Option<&'a TopicName>,
) -> impl Iterator<Item = (&'a TopicName, &'a V)> {
    let text = filter.filter();
    let after = after.map(TopicName::as_str);
    let (prefix, rest) = text.split_at(text.find(['+', '#']).unwrap_or(text.len()));
    let single = match rest {
        "" => Some(prefix),
        // `sport/#` also matches `sport`, which sorts before all topics that begin with `sport/`.
        "#" => prefix.strip_suffix('/'),
        _ => None,
    };
    let single = single
        .filter(|it| after < Some(*it))
        .and_then(|it| topics.get_key_value(it));
    let from = match after {
        Some(after) if after >= prefix => Bound::Excluded(after),
        _ => Bound::Included(prefix),
    };
    // `0` follows `/`. With this bound, the iteration compares no topic.
    let end = prefix.strip_suffix('/').map(|it| format!("{it}0"));
    let is_passed = end.as_deref().is_some_and(|end| after >= Some(end));
    let to = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
    let below = (!rest.is_empty() && !is_passed).then(|| topics.range::<str, _>((from, to)));
    single.into_iter().chain(below.into_iter().flatten())
}
