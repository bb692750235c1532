//! The record of a partition's completed erasures, which a restore applies to older sources. See ADR 36.
//!
//! It consists of numbered pages. A page's row is written once, and then stays in the store: the state keeps only its summary.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut as _, Bytes};

use crate::partition::{Changed, PartitionState, table};
use crate::wire::{Wire as _, finish, layout, read, read_position, read_u64};
use crate::{DecodeError, Erasure, Position, RecordedErasure, Version};

/// The most erasures in one page. All replicas must use the same value.
const PAGE_ERASURES_MAX: usize = 1024;
/// The cost of a page beside its erasures: its summary in memory, and two rows.
const PAGE_OVERHEAD_BYTES: u64 = 256;
/// The size of a recorded delete, which is the largest kind.
const ERASURE_BYTES: u64 = 67;
/// A user with this many deletes in a batch gets separate pages. Fewer are not worth the overhead.
const OWN_PAGE_ERASURES_MIN: usize = 16;
/// In a full record, the separate pages of one user keep at most one of this many parts.
const USER_PARTS: u64 = 16;
/// The [kind](kind_of) of the deletes of clients.
const CLIENT_DELETES: u8 = 3;

/// The limits on a partition's record of erasures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordLimits {
    /// The erasures that were completed before this time are dropped, in Unix milliseconds.
    pub from_ms: u64,
    /// Above this size, the oldest are dropped: first those of the users with more than their share,
    /// and then those of the most numerous kind.
    pub bytes_max: u64,
}

/// The summaries of the pages that list a partition's completed erasures.
#[derive(Debug, Clone, Default)]
pub struct ErasureRecord {
    summaries: BTreeMap<u64, Summary>,
    /// By page: the digest of the user, if it is a separate page.
    owners: BTreeMap<u64, u64>,
    /// The pages that no checkpoint has taken yet.
    unwritten: BTreeMap<u64, Vec<u8>>,
    /// The newest erasure of messages that is neither pending nor recorded. `None` before the record has begun.
    unrecorded: Option<Position>,
    /// When the newest erasure that was dropped for lack of space had been completed; 0 if none was.
    overflowed_ms: u64,
    /// The log index of the last change since this replica started. It is not stored.
    changed_at: u64,
}

#[derive(Debug, Clone, Copy)]
struct Summary {
    /// See [`kind_of`].
    kind: u8,
    bytes: u64,
    completed_ms: u64,
    /// Its newest erasure that names messages.
    last: Position,
}

layout! { struct Summary { kind, bytes, completed_ms, last } }

impl PartitionState {
    /// The prefix of the keys of the rows that hold the record's pages. Each value is a [sequence](RecordedErasure::decode_all) of erasures.
    pub const ERASURE_PAGES: &[u8] = &[table::ERASURE_PAGE];

    /// The keys of the only rows that [`unrecorded_erasure`](Self::unrecorded_erasure) depends on.
    pub const UNRECORDED_KEYS: [&[u8]; 2] = [&[table::ERASURE], &[table::ERASURE_RECORD]];

    /// No erasure of messages above this position is missing from both the pending ones and the record. A copy of the partition from
    /// before it may have messages that were erased, and nothing identifies them any more.
    pub fn unrecorded_erasure(&self) -> Position {
        self.erasure_record
            .unrecorded
            .unwrap_or_else(|| self.erasures.progress().last_forgotten)
    }

    /// About the size that the record needs for the erasures that were pending at this time or are newer.
    pub fn erasure_record_bytes_since(&self, time_ms: u64) -> u64 {
        let pages = self
            .erasure_record
            .summaries
            .values()
            .filter(|it| it.completed_ms >= time_ms);
        pages.map(|it| it.bytes).sum::<u64>()
            + self.erasures.tally(Position::START).all.count * ERASURE_BYTES
    }

    /// Applies [`TrimErasureRecord`](crate::partition::PartitionCommand::TrimErasureRecord). History that is still to be restored needs the whole record.
    pub(crate) fn trim_erasure_record(&mut self, limits: RecordLimits) {
        if self.history.awaited().is_none() {
            self.erasure_record
                .trim(limits, self.version, &mut self.changed);
        }
    }

    /// Whether [`TrimErasureRecord`](crate::partition::PartitionCommand::TrimErasureRecord) would drop anything.
    pub fn exceeds_erasure_record(&self, limits: RecordLimits) -> bool {
        self.history.awaited().is_none() && !self.erasure_record.excess(limits).is_empty()
    }

    /// Forgets the erasures up to the first position; deferrable ones only up to the second. They enter the record if the time of their completion is given.
    pub(crate) fn forget_erasures(
        &mut self,
        index: u64,
        upto: [Position; 2],
        completed_ms: Option<u64>,
    ) {
        let unrecorded = self.unrecorded_erasure();
        let forgotten = self.erasures.forget(upto, self.version, &mut self.changed);
        let (record, changed) = (&mut self.erasure_record, &mut self.changed);
        if completed_ms.is_some() {
            let recorded = forgotten.iter().filter_map(|(at, it)| {
                let recorded = RecordedErasure::new(*at, &it.erasure, it.at_ms, completed_ms)?;
                let user = it.user.filter(|_| self.version >= Version::ERASURE_OWNERS);
                Some((recorded, user))
            });
            record.add(recorded.collect(), changed);
            record.raise_unrecorded(unrecorded, changed);
            record.changed_at = index;
        } else if let Some((at, _)) = forgotten
            .iter()
            .rfind(|(_, it)| it.erasure.names_messages())
            && record.unrecorded.is_some()
        {
            record.raise_unrecorded(*at, changed);
        }
    }
}

impl ErasureRecord {
    /// A checkpoint that includes this log index has all pages of the record.
    pub const fn changed_at(&self) -> u64 {
        self.changed_at
    }

    /// The size of the record.
    pub fn bytes(&self) -> u64 {
        self.summaries.values().map(|it| it.bytes).sum()
    }

    /// Whether the record has dropped an erasure for lack of space that was pending at this time or is newer.
    pub const fn has_overflowed_since(&self, time_ms: u64) -> bool {
        self.overflowed_ms >= time_ms
    }

    /// The record of a restored partition. Its sources are of another cluster, so nothing counts as unrecorded.
    pub(crate) fn of(erasures: Vec<RecordedErasure>) -> Self {
        let mut record = Self {
            unrecorded: (!erasures.is_empty()).then_some(Position::START),
            ..Self::default()
        };
        let erasures = erasures.into_iter().map(|it| (it, None));
        record.add(erasures.collect(), &mut Changed::default());
        record
    }

    /// Adds completed erasures, oldest first. A client's delete comes with the digest of its user.
    fn add(&mut self, erasures: Vec<(RecordedErasure, Option<u64>)>, changed: &mut Changed) {
        let mut counts = BTreeMap::<u64, usize>::new();
        for user in erasures.iter().filter_map(|it| it.1) {
            *counts.entry(user).or_default() += 1;
        }
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (erasure, user) in erasures {
            let kind = user.map_or_else(|| kind_of(&erasure), |_| CLIENT_DELETES);
            let owner = user.filter(|it| counts[it] >= OWN_PAGE_ERASURES_MIN);
            groups.entry((kind, owner)).or_default().push(erasure);
        }
        for ((kind, owner), erasures) in groups {
            self.add_pages(kind, owner, &erasures, changed);
        }
    }

    fn add_pages(
        &mut self,
        kind: u8,
        owner: Option<u64>,
        erasures: &[RecordedErasure],
        changed: &mut Changed,
    ) {
        let batches = erasures.chunk_by(|a, b| a.completed_ms == b.completed_ms);
        for page in batches.flat_map(|it| it.chunks(PAGE_ERASURES_MAX)) {
            let mut bytes = Vec::new();
            page.iter().for_each(|it| it.encode(&mut bytes));
            let named = page.iter().filter(|it| it.erasure.names_messages());
            let summary = Summary {
                kind,
                bytes: bytes.len() as u64 + PAGE_OVERHEAD_BYTES,
                completed_ms: page[0].completed_ms.unwrap_or(0),
                last: named.map(|it| it.at).max().unwrap_or_default(),
            };
            let number = self.summaries.keys().next_back().map_or(0, |last| last + 1);
            self.summaries.insert(number, summary);
            self.owners.extend(owner.map(|it| (number, it)));
            self.unwritten.insert(number, bytes);
            changed.extend(keys_of(number));
        }
    }

    fn trim(&mut self, limits: RecordLimits, version: Version, changed: &mut Changed) {
        for number in self.excess(limits) {
            let Summary {
                completed_ms, last, ..
            } = self.summaries.remove(&number).expect("a listed page");
            if version >= Version::ERASURE_RECORD_OVERFLOW
                && completed_ms >= limits.from_ms.max(self.overflowed_ms)
            {
                self.overflowed_ms = completed_ms;
                changed.insert(vec![table::ERASURE_RECORD]);
            }
            self.owners.remove(&number);
            self.unwritten.remove(&number);
            changed.extend(keys_of(number));
            self.raise_unrecorded(last, changed);
        }
    }

    /// The pages that are beyond the limits.
    fn excess(&self, limits: RecordLimits) -> BTreeSet<u64> {
        let pages = self.summaries.iter();
        let aged = pages.filter(|(_, page)| page.completed_ms < limits.from_ms);
        let mut excess = aged.map(|(number, _)| *number).collect();
        let owner = |number| self.owners.get(&number).copied();
        self.evict(
            &mut excess,
            limits.bytes_max,
            limits.bytes_max / USER_PARTS,
            owner,
        );
        let kind = |number| Some(self.summaries[&number].kind.into());
        self.evict(&mut excess, limits.bytes_max, 0, kind);
        excess
    }

    /// Adds the oldest pages of the largest holder to `excess`, until the rest fits into
    /// `bytes_max` or no holder has more than `share` bytes.
    fn evict(
        &self,
        excess: &mut BTreeSet<u64>,
        bytes_max: u64,
        share: u64,
        holder_of: impl Fn(u64) -> Option<u64>,
    ) {
        let mut total = 0;
        // The size and the pages of each holder, newest first.
        let mut holders: BTreeMap<u64, (u64, Vec<u64>)> = BTreeMap::new();
        for (number, page) in self
            .summaries
            .iter()
            .rev()
            .filter(|it| !excess.contains(it.0))
        {
            total += page.bytes;
            if let Some(holder) = holder_of(*number) {
                let (bytes, numbers) = holders.entry(holder).or_default();
                *bytes += page.bytes;
                numbers.push(*number);
            }
        }
        while total > bytes_max
            && let Some((bytes, numbers)) = holders.values_mut().max_by_key(|it| it.0)
            && *bytes > share
            && let Some(number) = numbers.pop()
        {
            *bytes -= self.summaries[&number].bytes;
            total -= self.summaries[&number].bytes;
            excess.insert(number);
        }
    }

    fn raise_unrecorded(&mut self, to: Position, changed: &mut Changed) {
        if self.unrecorded < Some(to) {
            self.unrecorded = Some(to);
            changed.insert(vec![table::ERASURE_RECORD]);
        }
    }

    /// Records that a checkpoint has taken the new pages.
    pub(crate) fn written(&mut self) {
        self.unwritten.clear();
    }

    /// The pages that are not in the store yet, with their keys.
    pub(crate) fn unwritten(&self) -> impl Iterator<Item = (Vec<u8>, &[u8])> {
        self.unwritten
            .iter()
            .map(|(number, page)| (key(table::ERASURE_PAGE, *number), &page[..]))
    }

    /// The keys of all rows but the pages.
    pub(crate) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        let summaries = self
            .summaries
            .keys()
            .map(|it| key(table::ERASURE_RECORD, *it));
        summaries.chain(self.unrecorded.map(|_| vec![table::ERASURE_RECORD]))
    }

    pub(crate) fn page(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.unwritten.get(&number_of(key)?).cloned()
    }

    pub(crate) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        if key.is_empty() {
            let mut out = self.unrecorded?.0.to_le_bytes().to_vec();
            if self.overflowed_ms > 0 {
                out.put_u64_le(self.overflowed_ms);
            }
            return Some(out);
        }
        let number = number_of(key)?;
        let mut out = self.summaries.get(&number)?.to_row();
        out.extend(
            self.owners
                .get(&number)
                .into_iter()
                .flat_map(|it| it.to_le_bytes()),
        );
        Some(out)
    }

    pub(crate) fn load(&mut self, key: &[u8], mut value: Bytes) -> Result<(), DecodeError> {
        const WHAT: &str = "record of erasures";
        if key.is_empty() {
            self.unrecorded = Some(read_position(&mut value)?);
            if !value.is_empty() {
                self.overflowed_ms = read_u64(&mut value, WHAT)?;
            }
        } else {
            let number = number_of(key).ok_or(DecodeError::new(WHAT, "not 8 bytes"))?;
            self.summaries.insert(number, read(&mut value, WHAT)?);
            if !value.is_empty() {
                self.owners.insert(number, read_u64(&mut value, WHAT)?);
            }
        }
        finish(&value, WHAT)
    }
}

/// A page has erasures of one kind: single messages, whole topics and users, or expiries.
const fn kind_of(recorded: &RecordedErasure) -> u8 {
    match recorded.erasure {
        Erasure::Message(..) | Erasure::Copies(..) => 0,
        Erasure::Topic(_) | Erasure::Sender(_) => 1,
        Erasure::Expired { .. } | Erasure::Leftovers { .. } | Erasure::FormerMembers => 2,
    }
}

fn key(table: u8, number: u64) -> Vec<u8> {
    [&[table][..], &number.to_be_bytes()].concat()
}

fn keys_of(number: u64) -> [Vec<u8>; 2] {
    [table::ERASURE_RECORD, table::ERASURE_PAGE].map(|table| key(table, number))
}

fn number_of(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.try_into().ok()?))
}
