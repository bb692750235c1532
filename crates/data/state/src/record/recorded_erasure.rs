//! An erasure as the record of erasures has it, with a digest in place of the name.

use bytes::{BufMut, Bytes};
use magpie_codec::{Text, TopicName};
use sha2::{Digest as _, Sha256};

use crate::wire::{read_position, read_u64};
use crate::{DecodeError, Erasure, Position};

/// The length of a digest, in hexadecimal digits.
pub const NAME_DIGEST_CHARS: usize = 32;

/// One entry of the record of erasures.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedErasure {
    /// Its position in the partition's log.
    pub at: Position,
    /// Its topic or user is the [digest](name_digest) of the name.
    pub erasure: Erasure,
    /// When it was requested, in Unix milliseconds.
    pub requested_ms: u64,
    /// When every replica had cleared its disk; `None` while it is pending.
    pub completed_ms: Option<u64>,
}

/// The first half of the SHA-256 of a topic or user name, in lower-case hexadecimal digits.
pub fn name_digest(name: &[u8]) -> [u8; NAME_DIGEST_CHARS] {
    let hash = Sha256::digest(name);
    let digit = |at: usize| (hash[at / 2] >> (4 - at % 2 * 4)) & 0xf;
    std::array::from_fn(|at| b"0123456789abcdef"[usize::from(digit(at))])
}

impl RecordedErasure {
    /// Replaces the name by its digest. Returns `None` for an erasure that removes no message.
    pub fn new(
        at: Position,
        erasure: &Erasure,
        requested_ms: u64,
        completed_ms: Option<u64>,
    ) -> Option<Self> {
        let digest = |name: &str| String::from_iter(name_digest(name.as_bytes()).map(char::from));
        let topic = |name: &TopicName| TopicName::try_from(digest(name.as_str()).as_str()).ok();
        let erasure = match erasure {
            Erasure::Message(name, position) => Erasure::Message(topic(name)?, *position),
            Erasure::Topic(name) => Erasure::Topic(topic(name)?),
            Erasure::Sender(user) if !user.is_empty() => {
                Erasure::Sender(Text::try_from(digest(user).as_str()).ok()?)
            }
            Erasure::Expired { .. } => erasure.clone(),
            // A restore derives the erasures of copies from those of their sources.
            Erasure::Copies(..) => return None,
            Erasure::Sender(_) | Erasure::Leftovers { .. } | Erasure::FormerMembers => return None,
        };
        Some(Self {
            at,
            erasure,
            requested_ms,
            completed_ms,
        })
    }

    /// Appends its bytes to `out`.
    pub fn encode(&self, out: &mut impl BufMut) {
        out.put_u64_le(self.at.0);
        out.put_u64_le(self.requested_ms);
        out.put_u64_le(self.completed_ms.unwrap_or(0));
        self.erasure.encode(out);
    }

    /// Decodes a sequence of them.
    ///
    /// # Errors
    /// Bytes that no version up to this one writes.
    pub fn decode_all(mut buf: Bytes) -> Result<Vec<Self>, DecodeError> {
        let mut all = Vec::new();
        while !buf.is_empty() {
            all.push(Self {
                at: read_position(&mut buf)?,
                requested_ms: read_u64(&mut buf, "time of an erasure")?,
                completed_ms: Some(read_u64(&mut buf, "time of an erasure")?).filter(|it| *it > 0),
                erasure: Erasure::decode(&mut buf)?,
            });
        }
        Ok(all)
    }
}
