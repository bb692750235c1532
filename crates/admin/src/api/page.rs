//! The query parameters for paging.

use serde::Deserialize;

const LIMIT_DEFAULT: usize = 100;

/// The query of a list whose pages have at most `MAX` entries.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct Page<const MAX: usize> {
    #[cfg_attr(test, schemars(description = format!("The most entries to return: 1 to {MAX}, by default {LIMIT_DEFAULT}.")))]
    limit: Option<usize>,
    /// The `next` of the previous page.
    pub(super) after: Option<String>,
}

impl<const MAX: usize> Page<MAX> {
    pub(super) fn limit(&self) -> usize {
        limit(self.limit, MAX)
    }
}

/// The number of entries on a page.
pub(super) fn limit(requested: Option<usize>, max: usize) -> usize {
    requested.unwrap_or(LIMIT_DEFAULT).clamp(1, max)
}
