//! A page of the catalog, in memory and as two rows of the checkpoint.
//!
//! ```text
//! OWN_ROWS 'a' first position  ->  for each slot, as varints: position, file, offset, length, time, length of the topic; then the topic
//! OWN_ROWS 'b' first position  ->  a bit for each slot, set if its record is deleted; no row if none is
//! ```
//! The position, the offset and the time are differences from what the previous slot predicts. Deleting a record writes only the bits.

use std::io;
use std::ops::RangeInclusive;

use bytes::{Buf as _, BufMut as _, Bytes};
use magpie_state::{Position, RecordSummary};
use magpie_storage::Location;
use prost::encoding::{decode_varint, encode_varint};

use crate::checkpoint::OWN_ROWS;

pub(super) const SLOTS: [u8; 2] = [OWN_ROWS, b'a'];
pub(super) const DELETED: [u8; 2] = [OWN_ROWS, b'b'];

/// A record's entry in the row of its page.
#[derive(Debug, Clone, Default)]
pub(super) struct Slot {
    pub(super) position: Position,
    pub(super) location: Location,
    pub(super) summary: RecordSummary,
}

/// A live record's entry in memory.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    pub(super) position: Position,
    pub(super) location: Location,
    pub(super) slot: u32,
}

/// The live records of a page, ascending. There is at least one.
#[derive(Debug)]
pub(super) struct Page {
    pub(super) entries: Box<[Entry]>,
    /// The number of slots in its row.
    pub(super) slots: usize,
    /// No entry is in a file outside this range.
    pub(super) files: RangeInclusive<u32>,
}

impl Page {
    /// Returns `None` if there is no entry.
    pub(super) fn new(entries: Vec<Entry>, slots: usize) -> Option<Self> {
        let files = || entries.iter().map(|entry| entry.location.file);
        Some(Self {
            files: files().min()?..=files().max()?,
            entries: entries.into(),
            slots,
        })
    }

    /// The page of these slots, given the value of its [`DELETED`] row.
    pub(super) fn of(slots: &[Slot], deleted: &[u8]) -> Option<Self> {
        let is_live = |slot: u32| {
            (deleted.get(slot as usize / 8)).is_none_or(|bits| bits & 1 << (slot % 8) == 0)
        };
        let live = slots.iter().zip(0..).filter(|(_, slot)| is_live(*slot));
        let entry = |(it, slot): (&Slot, u32)| Entry {
            position: it.position,
            location: it.location,
            slot,
        };
        Self::new(live.map(entry).collect(), slots.len())
    }

    pub(super) fn has_deleted(&self) -> bool {
        self.entries.len() < self.slots
    }

    /// The value of its [`DELETED`] row.
    pub(super) fn deleted(&self) -> Vec<u8> {
        let mut bits = vec![u8::MAX; self.slots.div_ceil(8)];
        for entry in &self.entries {
            bits[entry.slot as usize / 8] &= !(1 << (entry.slot % 8));
        }
        bits
    }
}

pub(super) fn key(table: [u8; 2], first: Position) -> Vec<u8> {
    [&table[..], &first.0.to_be_bytes()].concat()
}

pub(super) fn first_of(key: &[u8]) -> io::Result<Position> {
    let first = key.get(SLOTS.len()..).and_then(|it| it.try_into().ok());
    Ok(Position(u64::from_be_bytes(first.ok_or_else(unreadable)?)))
}

pub(super) fn encode(slots: &[Slot]) -> Vec<u8> {
    let (mut row, mut previous) = (Vec::new(), &Slot::default());
    for slot in slots {
        let (
            Location {
                file,
                offset,
                bytes,
            },
            summary,
        ) = (slot.location, &slot.summary);
        let numbers = [
            slot.position.0 - previous.position.0,
            file.into(),
            difference(offset.into(), previous.location.end()),
            bytes.into(),
            difference(summary.published_ms, previous.summary.published_ms),
            summary.topic.len() as u64,
        ];
        numbers
            .into_iter()
            .for_each(|it| encode_varint(it, &mut row));
        row.put(&summary.topic[..]);
        previous = slot;
    }
    row
}

pub(super) fn decode(mut row: Bytes) -> io::Result<Vec<Slot>> {
    let (mut slots, start) = (Vec::new(), Slot::default());
    while row.has_remaining() {
        let slot = take_slot(&mut row, slots.last().unwrap_or(&start));
        slots.push(slot.ok_or_else(unreadable)?);
    }
    Ok(slots)
}

fn take_slot(row: &mut Bytes, previous: &Slot) -> Option<Slot> {
    let mut next = || decode_varint(row).ok();
    let position = Position(previous.position.0.checked_add(next()?)?);
    let location = Location {
        file: next()?.try_into().ok()?,
        offset: sum(previous.location.end(), next()?).try_into().ok()?,
        bytes: next()?.try_into().ok()?,
    };
    let published_ms = sum(previous.summary.published_ms, next()?);
    let topic_bytes = usize::try_from(next()?).ok()?;
    let topic = (topic_bytes <= row.len()).then(|| row.split_to(topic_bytes))?;
    Some(Slot {
        position,
        location,
        summary: RecordSummary {
            topic,
            published_ms,
        },
    })
}

/// The zigzag encoding of `value - base`, which is small if they are close.
const fn difference(value: u64, base: u64) -> u64 {
    let signed = value.wrapping_sub(base).cast_signed();
    (signed << 1 ^ signed >> 63).cast_unsigned()
}

const fn sum(base: u64, difference: u64) -> u64 {
    base.wrapping_add(difference >> 1 ^ (difference & 1).wrapping_neg())
}

pub(super) fn unreadable() -> io::Error {
    io::Error::other("the catalog of queued messages cannot be read")
}
