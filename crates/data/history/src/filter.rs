//! Hides erased entries from readers, and keeps them out of new runs.

use std::cell::OnceCell;
use std::sync::{Arc, LazyLock};

use crate::Entry;

/// Whether an entry is erased, according to the erasures of one moment.
pub(crate) type Filter = Arc<dyn Fn(&Entry<'_>) -> Verdict + Send + Sync>;

/// Hides nothing.
pub(crate) static UNFILTERED: LazyLock<Filter> = LazyLock::new(|| Arc::new(|_| Verdict::Intact));

/// Returns the current filter.
pub(crate) type FilterSource = Arc<dyn Fn() -> Filter + Send + Sync>;

/// The effect of the erasures on an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// It stays as it is.
    Intact,
    /// It loses its sender, and gets other contents.
    Reduced {
        /// The new flags.
        flags: u8,
        /// The new body. Readers skip the entry if it is empty.
        body: Vec<u8>,
        /// Whether the files keep the sender, so that a [search](Found::traced_sender) finds it.
        is_trace: bool,
    },
    /// Nothing remains.
    Erased,
}

impl From<bool> for Verdict {
    fn from(is_erased: bool) -> Self {
        if is_erased {
            Self::Erased
        } else {
            Self::Intact
        }
    }
}

impl Verdict {
    /// The form in which new runs store the entry.
    pub fn apply<'a>(&'a self, entry: &Entry<'a>) -> Option<Entry<'a>> {
        match self {
            Self::Intact => Some(*entry),
            Self::Reduced {
                flags,
                body,
                is_trace,
            } => Some(Entry {
                sender: if *is_trace { entry.sender } else { &[] },
                flags: *flags,
                body,
                ..*entry
            }),
            Self::Erased => None,
        }
    }
}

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
    filter: &'a Filter,
    verdict: OnceCell<Verdict>,
}

impl<'a> Found<'a> {
    pub(crate) const fn new(entry: &'a Entry<'a>, filter: &'a Filter) -> Self {
        Self {
            topic: entry.topic,
            position: entry.position,
            time_ms: entry.time_ms,
            unfiltered: entry,
            filter,
            verdict: OnceCell::new(),
        }
    }

    /// The entry as readers may see it; `None` if it is erased without remains.
    #[inline]
    pub fn entry(&self) -> Option<Entry<'_>> {
        let stored = self.stored()?;
        if matches!(self.verdict(), Verdict::Intact) {
            return Some(stored);
        }
        (!stored.body.is_empty()).then_some(Entry {
            sender: &[],
            ..stored
        })
    }

    /// The entry as it is copied into another run. It may be a trace, which has no erased text.
    pub fn stored(&self) -> Option<Entry<'_>> {
        self.verdict().apply(self.unfiltered)
    }

    /// The entry even if it is erased, to tell what kind of message that was. None of its content may be passed on.
    pub const fn despite_erasure(&self) -> &Entry<'a> {
        self.unfiltered
    }

    /// The erased sender, if the entry is a trace.
    pub fn traced_sender(&self) -> Option<&'a [u8]> {
        matches!(self.verdict(), Verdict::Reduced { is_trace: true, .. })
            .then_some(self.unfiltered.sender)
    }

    /// Whether a rewrite of its run would change or drop it.
    pub(crate) fn needs_rewrite(&self) -> bool {
        !matches!(self.verdict(), Verdict::Intact) && self.stored() != Some(*self.unfiltered)
    }

    fn verdict(&self) -> &Verdict {
        self.verdict.get_or_init(|| (self.filter)(self.unfiltered))
    }

    /// The size of the topic, the sender and the body.
    pub const fn bytes(&self) -> usize {
        self.topic.len() + self.unfiltered.sender.len() + self.unfiltered.body.len()
    }
}
