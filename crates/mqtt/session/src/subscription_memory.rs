//! Estimates the memory that a subscription takes on the node of its connection.

use magpie_codec::TopicFilter;

/// The memory of one subscription in all tables of a node, without its filter.
const SUBSCRIPTION_BYTES: usize = 1024;

/// The copies of a filter in those tables.
const FILTER_COPIES: usize = 4;

/// The memory of one level of a filter with a wildcard, in the two tries among those tables.
const LEVEL_BYTES: usize = 192;
/// [`SUBSCRIPTION_BYTES`] includes this many levels.
const LEVELS_INCLUDED: usize = 4;

/// The memory of one subscription in all tables of a node.
pub fn subscription_bytes(filter: &TopicFilter) -> usize {
    let mut bytes = SUBSCRIPTION_BYTES + filter.as_str().len() * FILTER_COPIES;
    if !filter.is_exact() {
        bytes += filter.filter().split('/').skip(LEVELS_INCLUDED).count() * LEVEL_BYTES;
    }
    bytes
}
