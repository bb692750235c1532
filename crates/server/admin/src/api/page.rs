//! The query parameters for paging.

use serde::{Deserialize, Serialize};

const LIMIT_DEFAULT: usize = 100;

/// The query of a list whose pages have at most `MAX` entries.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Page<const MAX: usize> {
    /// The most entries to return.
    #[cfg_attr(test, schemars(description = format!("The most entries to return: 1 to {MAX}, by default {LIMIT_DEFAULT}.")))]
    pub limit: Option<usize>,
    /// The `next` of the previous page.
    pub after: Option<String>,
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
