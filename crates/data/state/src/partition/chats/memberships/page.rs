//! A page of one user's memberships, ordered by filter. It has the same bytes in memory and in its row.
//!
//! ```text
//! page  = (length filter length terms)+
//! terms = flags at_ms count (partition position)* read [muted_until_ms] [changed_at] [more]
//! more  = more_flags [receipt] [cleared] [length data] [length private] [delivered]
//! ```
//!
//! All numbers but `flags` are in LEB128.

use std::ops::Range;

use magpie_codec::{QoS, Text, TopicFilter};

use crate::{
    DecodeError, Marker, MembershipOptions, MembershipStart, MembershipTexts, OpaqueText,
    PartitionId, Position, Splice, TopicMembership, VisibleHistory,
};

/// A longer page is split, unless it has only one membership. All replicas must use the same value.
const BYTES_MAX: usize = 4096;

// The flags. The QoS is in the two lowest bits.
const HISTORY_SHIFT: u8 = 2;
const MAY_PUBLISH: u8 = 1 << 4;
const RECEIPTS: u8 = 1 << 5;
const HAS_MUTE: u8 = 1 << 6;
const HAS_CHANGE: u8 = 1 << 7;

// The further flags, which are left out if none is set. Since data format 7.
const HAS_RECEIPT: u64 = 1;
const HAS_CLEARED: u64 = 2;
// Since data format 8.
const HAS_DATA: u64 = 4;
const HAS_PRIVATE: u64 = 8;
// Since data format 10.
const HAS_DELIVERED: u64 = 16;

type Start = (PartitionId, Position);

/// All of a membership but its names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Terms {
    pub(super) options: MembershipOptions,
    pub(super) start: MembershipStart,
    pub(super) marker: Marker,
    pub(super) texts: MembershipTexts,
}

#[derive(Debug, Default)]
pub(super) struct Page {
    /// The end of its row's key. It says nothing about the order of a user's pages.
    pub(super) id: u32,
    bytes: Box<[u8]>,
}

/// One membership in a page.
#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    pub(super) filter: &'a [u8],
    terms: &'a [u8],
}

impl Page {
    /// Checks all bytes, so that no later read can fail.
    pub(super) fn load(id: u32, bytes: Vec<u8>) -> Result<Self, DecodeError> {
        let (mut rest, mut last) = (&bytes[..], &[][..]);
        loop {
            let entry = Entry::take(&mut rest).filter(|it| {
                it.filter > last
                    && TopicFilter::is_valid(it.filter)
                    && Terms::decode(it.terms, |_, _| {}).is_some()
            });
            last = entry
                .ok_or(DecodeError::new(
                    "page of memberships",
                    "not valid in this version",
                ))?
                .filter;
            if rest.is_empty() {
                return Ok(Self {
                    id,
                    bytes: bytes.into(),
                });
            }
        }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        let mut rest = &self.bytes[..];
        std::iter::from_fn(move || Entry::take(&mut rest))
    }

    pub(super) fn first_filter(&self) -> &[u8] {
        self.entries().next().map_or(&[], |it| it.filter)
    }

    /// Adds or replaces a membership, or removes it if `terms` is `None`.
    pub(super) fn put(&mut self, filter: &str, terms: Option<&Terms>) -> Splice {
        let (mut new, old) = (Vec::new(), self.range_of(filter.as_bytes()));
        if let Some(terms) = terms {
            put_slice(&mut new, filter.as_bytes());
            put_slice(&mut new, &terms.encode());
        }
        match new.len() == old.len() {
            true => self.bytes[old.clone()].copy_from_slice(&new),
            false => {
                self.bytes = [&self.bytes[..old.start], &new, &self.bytes[old.end..]]
                    .concat()
                    .into()
            }
        }
        Splice {
            offset: old.start,
            removed: old.len(),
            inserted: new,
        }
    }

    /// Takes the second half of a page that is too long.
    pub(super) fn split(&mut self, id: u32) -> Option<Self> {
        let length = self.bytes.len();
        let mut rest = Some(&self.bytes[..]).filter(|_| length > BYTES_MAX)?;
        let ends = std::iter::from_fn(|| Entry::take(&mut rest).map(|_| length - rest.len()));
        let at = ends
            .filter(|end| *end < length)
            .min_by_key(|end| end.abs_diff(length / 2))?;
        let bytes = self.bytes[at..].into();
        self.bytes = self.bytes[..at].into();
        Some(Self { id, bytes })
    }

    /// The bytes of a filter's entry, or the empty range where it belongs.
    fn range_of(&self, filter: &[u8]) -> Range<usize> {
        let mut rest = &self.bytes[..];
        loop {
            let start = self.bytes.len() - rest.len();
            match Entry::take(&mut rest) {
                Some(entry) if entry.filter < filter => {}
                Some(entry) if entry.filter == filter => {
                    return start..self.bytes.len() - rest.len();
                }
                _ => return start..start,
            }
        }
    }
}

impl<'a> Entry<'a> {
    pub(super) fn text(self) -> &'a str {
        str::from_utf8(self.filter).expect("it was a topic filter")
    }

    /// The number of partitions in which it has a start position, and its texts.
    pub(super) fn extent(self) -> (usize, MembershipTexts) {
        // The count follows the flags and the time.
        let rest = &mut &self.terms[1..];
        let count = take_number(rest).and_then(|_| take_number(rest));
        let extent = count.zip(Terms::decode(self.terms, |_, _| {}));
        let (count, terms) = extent.expect("a page is checked when it is loaded");
        (count as usize, terms.texts)
    }

    pub(super) fn terms(self) -> Terms {
        Terms::decode(self.terms, Vec::push).expect("a page is checked when it is loaded")
    }

    pub(super) fn membership(self, user: Text) -> TopicMembership {
        let Terms {
            options,
            start,
            marker,
            texts,
        } = self.terms();
        TopicMembership {
            user,
            filter: TopicFilter::try_from(self.text()).expect("it was a topic filter"),
            options,
            start,
            marker,
            texts,
        }
    }

    fn take(rest: &mut &'a [u8]) -> Option<Self> {
        Some(Self {
            filter: take_slice(rest)?,
            terms: take_slice(rest)?,
        })
    }
}

impl Terms {
    fn encode(&self) -> Vec<u8> {
        let Self {
            options,
            start,
            marker,
            texts,
        } = self;
        let is_muted = marker.muted_until_ms > 0;
        let mut out = Vec::with_capacity(40);
        out.push(
            options.qos as u8
                | (options.history as u8) << HISTORY_SHIFT
                | (u8::from(options.may_publish) * MAY_PUBLISH)
                | (u8::from(options.receipts) * RECEIPTS)
                | (u8::from(is_muted) * HAS_MUTE)
                | (u8::from(marker.changed_at > 0) * HAS_CHANGE),
        );
        put_number(&mut out, start.at_ms);
        put_number(&mut out, start.since.len() as u64);
        for (partition, position) in &start.since {
            put_number(&mut out, partition.0.into());
            put_number(&mut out, position.0);
        }
        put_number(&mut out, marker.read.0);
        if is_muted {
            put_number(&mut out, marker.muted_until_ms);
        }
        if marker.changed_at > 0 {
            put_number(&mut out, marker.changed_at);
        }
        let cleared = marker.cleared_upto();
        let more_flags = marker.stored_receipt.map_or(0, |_| HAS_RECEIPT)
            | cleared.map_or(0, |_| HAS_CLEARED)
            | texts.data.as_ref().map_or(0, |_| HAS_DATA)
            | texts.private.as_ref().map_or(0, |_| HAS_PRIVATE)
            | marker.delivered_upto().map_or(0, |_| HAS_DELIVERED);
        if more_flags != 0 {
            put_number(&mut out, more_flags);
        }
        for position in marker.stored_receipt.into_iter().chain(cleared) {
            put_number(&mut out, position.0);
        }
        for text in texts.iter() {
            put_slice(&mut out, text.as_str().as_bytes());
        }
        if let Some(delivered) = marker.delivered_upto() {
            put_number(&mut out, delivered.0);
        }
        out
    }

    /// `add` collects the start positions. A mere check drops them, and so allocates only texts.
    fn decode(mut bytes: &[u8], add: impl Fn(&mut Vec<Start>, Start)) -> Option<Self> {
        let rest = &mut bytes;
        let flags = *rest.split_off_first()?;
        let options = MembershipOptions {
            qos: QoS::from_u8(flags & 3)?,
            history: VisibleHistory::from_u8(flags >> HISTORY_SHIFT & 3)?,
            may_publish: flags & MAY_PUBLISH != 0,
            receipts: flags & RECEIPTS != 0,
        };
        let (at_ms, count) = (take_number(rest)?, take_number(rest)?);
        let mut since = Vec::new();
        for _ in 0..count {
            let partition = PartitionId(take_number(rest)?.try_into().ok()?);
            add(&mut since, (partition, Position(take_number(rest)?)));
        }
        let read = Position(take_number(rest)?);
        let mut optional = |flag| {
            if flags & flag == 0 {
                Some(0)
            } else {
                take_number(rest)
            }
        };
        let mut marker = Marker {
            read,
            muted_until_ms: optional(HAS_MUTE)?,
            changed_at: optional(HAS_CHANGE)?,
            ..Marker::default()
        };
        let mut texts = MembershipTexts::default();
        if !rest.is_empty() {
            let known = 1..=(HAS_RECEIPT | HAS_CLEARED | HAS_DATA | HAS_PRIVATE | HAS_DELIVERED);
            let more_flags = take_number(rest).filter(|it| known.contains(it))?;
            if more_flags & HAS_RECEIPT != 0 {
                marker.stored_receipt = Some(Position(take_number(rest)?));
            }
            if more_flags & HAS_CLEARED != 0 {
                marker.cleared = Position(take_number(rest)?);
            }
            if more_flags & HAS_DATA != 0 {
                texts.data = Some(OpaqueText::from_bytes(take_slice(rest)?)?);
            }
            if more_flags & HAS_PRIVATE != 0 {
                texts.private = Some(OpaqueText::from_bytes(take_slice(rest)?)?);
            }
            if more_flags & HAS_DELIVERED != 0 {
                marker.delivered = Position(take_number(rest)?);
            }
        }
        let start = MembershipStart {
            at_ms,
            since: since.into(),
        };
        rest.is_empty().then_some(Self {
            options,
            start,
            marker,
            texts,
        })
    }
}

fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn take_number(rest: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = *rest.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

fn put_slice(out: &mut Vec<u8>, bytes: &[u8]) {
    put_number(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn take_slice<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(take_number(rest)?).ok()?;
    rest.split_off(..length)
}
