//! A payload names its message, in a way that can be found in any file: `abcd<17>efgh`, and then padding.
//!
//! The letters follow from the number. They keep compression from replacing the mark, and random bytes from resembling one.

use std::fmt;
use std::iter::repeat_with;

const LETTERS: usize = 4;
/// Enough of a payload for [`MessageId::of_preview`], and too little for [`MessageId::find_all`].
pub(crate) const PREVIEW_BYTES: usize = 10;

/// The publish check replaces a payload by appending this and a number.
pub(crate) const REPLACED: char = '!';

/// An index into [`Record::messages`](super::Record::messages).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MessageId(pub(crate) usize);

impl MessageId {
    pub(crate) fn payload(self, padding: usize) -> String {
        let mut rng = fastrand::Rng::with_seed(self.0 as u64);
        let mut text: String = repeat_with(|| rng.alphabetic())
            .take(2 * LETTERS + padding)
            .collect();
        text.insert_str(LETTERS, &format!("<{}>", self.0));
        text
    }

    /// Reads the number, and verifies nothing.
    pub(crate) fn of_preview(payload: &[u8]) -> Option<Self> {
        let rest = payload.get(LETTERS..)?.strip_prefix(b"<")?;
        let end = rest.iter().take(8).position(|it| *it == b'>')?;
        str::from_utf8(&rest[..end]).ok()?.parse().ok().map(Self)
    }

    /// The messages that the push events in `content` preview.
    pub(crate) fn find_previews(content: &[u8]) -> impl Iterator<Item = Self> {
        const FIELD: &[u8] = b"\"payload\":\"";
        memchr::memmem::find_iter(content, FIELD).filter_map(|at| {
            let from = &content[at + FIELD.len()..];
            let id = Self::of_preview(from)?;
            from.starts_with(&id.payload(0).as_bytes()[..LETTERS])
                .then_some(id)
        })
    }

    /// The messages whose mark is in `content`.
    pub(crate) fn find_all(content: &[u8]) -> impl Iterator<Item = Self> {
        memchr::memchr_iter(b'<', content).filter_map(|at| {
            let from = &content[at.checked_sub(LETTERS)?..];
            Self::of_preview(from).filter(|it| from.starts_with(it.payload(0).as_bytes()))
        })
    }
}

impl fmt::Debug for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{}>", self.0)
    }
}
