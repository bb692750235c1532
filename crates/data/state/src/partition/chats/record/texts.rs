//! The two opaque texts of a membership.

use std::fmt;

use bytes::{BufMut, Bytes};

use crate::DecodeError;
use crate::wire::{Decoded, Wire, layout, put_bytes, read_bytes};

/// A text that the broker stores for an application. Its `Debug` form omits the content.
#[derive(Clone, PartialEq, Eq)]
pub struct OpaqueText(Box<str>);

/// The texts of a membership. Only its user and the backend may see them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MembershipTexts {
    /// The backend writes this text.
    pub data: Option<OpaqueText>,
    /// The user writes this text.
    pub private: Option<OpaqueText>,
}

/// A change of one text.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum TextChange {
    /// The text stays as it is.
    #[default]
    Keep,
    /// The text is removed.
    Clear,
    /// The text is replaced.
    Set(OpaqueText),
}

impl OpaqueText {
    /// The limit of the length in UTF-8. All replicas must use the same value.
    pub const BYTES_MAX: usize = 512;

    /// The content.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Self::try_from(str::from_utf8(bytes).ok()?).ok()
    }
}

impl TryFrom<&str> for OpaqueText {
    type Error = &'static str;

    fn try_from(text: &str) -> Result<Self, Self::Error> {
        if text.len() > Self::BYTES_MAX {
            return Err("must have at most 512 bytes in UTF-8");
        }
        Ok(Self(text.into()))
    }
}

impl From<&OpaqueText> for String {
    fn from(text: &OpaqueText) -> Self {
        text.as_str().to_owned()
    }
}

impl fmt::Debug for OpaqueText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{} bytes>", self.0.len())
    }
}

impl Wire for OpaqueText {
    fn put(&self, out: &mut impl BufMut) {
        put_bytes(out, self.0.as_bytes());
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        Self::from_bytes(&read_bytes(buf, what)?)
            .ok_or_else(|| DecodeError::new(what, "too long, or not UTF-8"))
    }
}

impl MembershipTexts {
    /// Whether they lack a text that `old` has.
    pub(crate) fn replaces(&self, old: &Self) -> bool {
        (old.data.is_some() && old.data != self.data)
            || (old.private.is_some() && old.private != self.private)
    }

    /// The texts that are set: `data` first, and then `private`.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &OpaqueText> {
        self.data.iter().chain(&self.private)
    }
}

impl TextChange {
    /// Parses a field of a request that is present. `None` stands for its value `null`.
    ///
    /// # Errors
    /// The text is too long.
    pub fn parse(value: Option<&str>) -> Result<Self, &'static str> {
        value.map_or(Ok(Self::Clear), |it| it.try_into().map(Self::Set))
    }

    pub(crate) fn apply_to(self, text: &mut Option<OpaqueText>) {
        match self {
            Self::Keep => {}
            Self::Clear => *text = None,
            Self::Set(new) => *text = Some(new),
        }
    }
}

layout! {
    enum TextChange {
        0 => Keep since MEMBERSHIP_TEXTS,
        1 => Clear since MEMBERSHIP_TEXTS,
        2 => Set(text) since MEMBERSHIP_TEXTS,
    }
}
