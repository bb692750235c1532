//! A block: consecutive entries in the encoding that files and nodes share.
//!
//! ```text
//! entry = topic position time flags:u8 sender body
//!
//! topic            0 for that of the previous entry, else its length + 1 and its bytes
//! position, time   the difference from the previous entry (or from 0), zigzag-encoded
//! sender, body     length and bytes
//! ```
//! All numbers are LEB128.

use std::ops::Range;

use crate::{Entry, Error};

/// Encodes entries into a block.
#[derive(Debug, Default)]
pub struct BlockWriter {
    bytes: Vec<u8>,
    last: Option<Slot>,
}

impl BlockWriter {
    /// Appends an entry. Any order is allowed.
    pub fn push(&mut self, entry: &Entry<'_>) {
        debug_assert!(
            self.last.is_none() == self.bytes.is_empty(),
            "the first entry refers to no other"
        );
        let out = &mut self.bytes;
        let last = self.last.take();
        let (position, time_ms) = last.as_ref().map_or((0, 0), |it| (it.position, it.time_ms));
        let topic = match last {
            Some(last) if out[last.topic.clone()] == *entry.topic => {
                out.push(0);
                last.topic
            }
            _ => {
                put_number(out, entry.topic.len() as u64 + 1);
                out.extend_from_slice(entry.topic);
                out.len() - entry.topic.len()..out.len()
            }
        };
        put_difference(out, position, entry.position);
        put_difference(out, time_ms, entry.time_ms);
        out.push(entry.flags);
        put_bytes(out, entry.sender);
        put_bytes(out, entry.body);
        self.last = Some(Slot {
            topic,
            position: entry.position,
            time_ms: entry.time_ms,
            ..Slot::default()
        });
    }

    /// The encoded entries.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the encoded entries.
    pub fn finish(self) -> Vec<u8> {
        self.bytes
    }

    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.last = None;
    }
}

/// Decodes a block.
///
/// # Errors
/// [`Error::Malformed`].
pub fn entries(block: &[u8]) -> Result<Vec<Entry<'_>>, Error> {
    let mut slot = Slot::default();
    let mut entries = Vec::new();
    while slot.advance(block).ok_or(Error::Malformed)? {
        entries.push(slot.entry(block));
    }
    Ok(entries)
}

/// The place of an entry in a block. The default is before the first one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Slot {
    topic: Range<usize>,
    position: u64,
    time_ms: u64,
    flags: u8,
    sender: Range<usize>,
    body: Range<usize>,
}

impl Slot {
    /// Moves to the next entry. Returns whether there is one, or `None` if the block is malformed.
    pub(crate) fn advance(&mut self, block: &[u8]) -> Option<bool> {
        let mut reader = Reader {
            bytes: block,
            at: self.body.end,
        };
        if reader.is_empty() {
            return Some(false);
        }
        if let Some(length) = reader.number()?.checked_sub(1) {
            self.topic = reader.take(length)?;
        }
        self.position = reader.difference(self.position)?;
        self.time_ms = reader.difference(self.time_ms)?;
        self.flags = block[reader.take(1)?.start];
        self.sender = reader.range()?;
        self.body = reader.range()?;
        Some(true)
    }

    pub(crate) fn entry<'a>(&self, block: &'a [u8]) -> Entry<'a> {
        Entry {
            topic: &block[self.topic.clone()],
            position: self.position,
            time_ms: self.time_ms,
            sender: &block[self.sender.clone()],
            flags: self.flags,
            body: &block[self.body.clone()],
        }
    }
}

/// Reads numbers and byte strings. Each method returns `None` if the bytes end too early.
pub(crate) struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    pub(crate) const fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0 }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.at >= self.bytes.len()
    }

    pub(crate) const fn offset(&self) -> usize {
        self.at
    }

    pub(crate) fn number(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = *self.bytes.get(self.at)?;
            self.at += 1;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    /// Reads a length, and returns the range of that many following bytes.
    pub(crate) fn range(&mut self) -> Option<Range<usize>> {
        let length = self.number()?;
        self.take(length)
    }

    fn take(&mut self, length: u64) -> Option<Range<usize>> {
        let end = self.at.checked_add(usize::try_from(length).ok()?)?;
        (end <= self.bytes.len()).then(|| std::mem::replace(&mut self.at, end)..end)
    }

    fn difference(&mut self, from: u64) -> Option<u64> {
        let zigzag = self.number()?;
        Some(from.wrapping_add((zigzag >> 1) ^ (zigzag & 1).wrapping_neg()))
    }
}

pub(crate) fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

pub(crate) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_number(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn put_difference(out: &mut Vec<u8>, from: u64, to: u64) {
    let difference = to.wrapping_sub(from);
    put_number(out, (difference << 1) ^ (difference >> 63).wrapping_neg());
}
