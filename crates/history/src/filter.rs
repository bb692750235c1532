//! Hides erased entries from readers, and keeps them out of new runs.

use std::sync::{Arc, LazyLock};

use crate::Entry;

/// Whether an entry is erased, according to the erasures of one moment.
pub(crate) type Filter = Arc<dyn Fn(&Entry<'_>) -> bool + Send + Sync>;

/// Hides nothing.
pub(crate) static UNFILTERED: LazyLock<Filter> = LazyLock::new(|| Arc::new(|_| false));

/// Returns the current filter.
pub(crate) type FilterSource = Arc<dyn Fn() -> Filter + Send + Sync>;

/// An entry that a read passes. It may be erased, because readers count those too, and continue behind them.
///
/// ```no_run
/// fn read(found: magpie_history::Found<'_>) {
///     let body = found.entry().map(|entry| entry.body);
/// }
/// ```
///
/// There is no way around the filter:
///
/// ```compile_fail,E0616
/// fn read(found: magpie_history::Found<'_>) {
///     let body = found.unfiltered.body;
/// }
/// ```
pub struct Found<'a> {
    /// The Topic Name.
    pub topic: &'a [u8],
    /// The position in the partition's log.
    pub position: u64,
    /// The time of publication, in Unix milliseconds.
    pub time_ms: u64,
    unfiltered: &'a Entry<'a>,
    is_erased: &'a Filter,
}

impl<'a> Found<'a> {
    pub(crate) const fn new(entry: &'a Entry<'a>, is_erased: &'a Filter) -> Self {
        Self {
            topic: entry.topic,
            position: entry.position,
            time_ms: entry.time_ms,
            unfiltered: entry,
            is_erased,
        }
    }

    /// The whole entry; `None` if it is erased.
    #[inline]
    #[must_use]
    pub fn entry(&self) -> Option<&'a Entry<'a>> {
        (!(self.is_erased)(self.unfiltered)).then_some(self.unfiltered)
    }

    /// The size of the topic, the sender and the body.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.topic.len() + self.unfiltered.sender.len() + self.unfiltered.body.len()
    }
}
