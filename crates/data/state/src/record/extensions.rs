//! The extension block of a publish record, which holds every field since data format 9.
//!
//! The record has no free flag, so the block takes the place of the second byte of flags, which
//! follows it. It begins with [`SENTINEL`] and its length in one byte. Each field that is present then
//! has its tag and its value. A new field takes the next tag.

use bytes::{Buf, BufMut, Bytes};

use crate::wire::{Decoded, Wire, read, read_u8};
use crate::{DecodeError, Position, Version};

/// No second byte of flags has this value in earlier formats, which omit an empty one.
const SENTINEL: u8 = 0;
const WHAT: &str = "publish extension";

/// Declares each field once: its tag, its type and the feature that it needs.
macro_rules! extensions {
    ($($(#[$doc:meta])* $tag:literal => $field:ident: $type:ty, $feature:ident;)*) => {
        /// The fields of a publish record that few messages have.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub struct Extensions {
            $($(#[$doc])* pub $field: Option<$type>,)*
        }

        impl Extensions {
            /// A record without an extension block.
            pub const NONE: Self = Self { $($field: None,)* };

            pub(super) const fn is_empty(&self) -> bool {
                $(self.$field.is_none())&&*
            }

            /// The oldest data format that has all fields which are present.
            pub(super) fn version(&self) -> Version {
                Version::FIRST$(.max(Version::$feature.when(self.$field.is_some())))*
            }

            fn put_fields(&self, out: &mut impl BufMut) {
                $(if let Some(value) = &self.$field {
                    out.put_u8($tag);
                    value.put(out);
                })*
            }

            fn read_field(&mut self, block: &mut Bytes) -> Decoded<()> {
                match read_u8(block, WHAT)? {
                    $($tag => self.$field = Some(read(block, WHAT)?),)*
                    _ => return Err(DecodeError::new(WHAT, "unknown tag")),
                }
                Ok(())
            }
        }
    };
}

extensions! {
    /// Orders the writes of a topic's retained message. It comes from the hybrid clock of the node
    /// that accepted the message.
    1 => retained_stamp: u64, RETAINED_STAMPS;
    /// The index up to which that node had seen the partition's log then. Only a retained QoS 0
    /// message has it, because no other write may be ignored for its stamp.
    3 => seen_index: u64, RETAINED_STAMPS;
    /// In the row of a retained QoS 0 message: the position of its stored copy, and so its id.
    13 => stored_at: Position, COPY_ERASURES;
    /// Present if the publisher has asked for receipts. Its value is always true.
    14 => wants_receipts: bool, RECEIPTS;
    /// Present if the message has no effect unless the topic's retained message is from the same
    /// client. Its value is always true.
    15 => clears_own: bool, DELAYED_WILLS;
}

impl Extensions {
    /// Appends the block, unless it would be empty.
    pub(super) fn put_block(&self, out: &mut impl BufMut) {
        if self.is_empty() {
            return;
        }
        let mut fields = [0; u8::MAX as usize];
        let mut rest = &mut fields[..];
        self.put_fields(&mut rest);
        let unused = u8::try_from(rest.len()).expect("at most the length of the array");
        let length = u8::MAX - unused;
        out.put_slice(&[SENTINEL, length]);
        out.put_slice(&fields[..usize::from(length)]);
    }

    /// Takes the block off `buf`, which begins where the second byte of flags would.
    pub(super) fn read_block(buf: &mut Bytes) -> Decoded<Self> {
        let mut extensions = Self::NONE;
        let length = block_length(buf).ok_or(DecodeError::new(WHAT, "too few bytes"))?;
        if length == 0 {
            return Ok(extensions);
        }
        let mut block = buf.split_to(length);
        block.advance(2);
        while !block.is_empty() {
            extensions.read_field(&mut block)?;
        }
        Ok(extensions)
    }
}

/// The length of the block at the start of `bytes`: 0 if there is none, and `None` if it is cut off.
pub(super) fn block_length(bytes: &[u8]) -> Option<usize> {
    match bytes {
        [SENTINEL, rest @ ..] => {
            Some(2 + usize::from(*rest.first()?)).filter(|it| *it <= bytes.len())
        }
        _ => Some(0),
    }
}
