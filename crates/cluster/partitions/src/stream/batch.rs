//! A numbered batch of a stream: joins submissions, and splits the partition's outcome among them again.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use magpie_failpoint::Size;
use magpie_state::partition::{Attached, Outcome};
use magpie_state::{ClientId, EncodedRecords, Position};
use tokio::time::Instant;

use super::PendingWill;
use super::{Item, OnDone, Rider};
use crate::{Attaches, Committed, Exception, Submitted};

/// Maximum size of a batch, unless it holds a single larger submission.
const BATCH_BYTES: Size<usize> = Size::new(256 << 10, "log segment", 4 << 10);
/// Maximum number of records in a batch.
const BATCH_RECORDS: u32 = 8192;
const _: () = assert!(BATCH_RECORDS <= magpie_state::RECORDS_PER_BATCH_MAX);
/// A batch with more records carries no [`Rider`]. Every replica would have to decode them all, which costs more than a commit.
const CARRIER_RECORDS_MAX: u32 = 64;

pub(super) struct Batch {
    pub(super) seq: u64,
    /// The records, in parts that are joined only when the batch is sent.
    pub(super) parts: Vec<Bytes>,
    pub(super) count: u32,
    pub(super) has_control: bool,
    pub(super) members: Vec<Member>,
    pub(super) sent: Instant,
}

/// One submission in a batch; its records are `first..first + count`.
pub(super) struct Member {
    first: u32,
    count: u32,
    pub(super) queued: Instant,
    pub(super) is_patient: bool,
    /// The publisher, which is marked overdue if the deadline passes.
    pub(super) client: Option<ClientId>,
    /// `None` once the deadline has passed and the outcome was reported as unknown.
    pub(super) done: Option<OnDone>,
    _bytes: tokio::sync::OwnedSemaphorePermit,
}

impl Batch {
    /// Takes as many of the waiting submissions as fit; `None` if there are none.
    pub(super) fn take(seq: u64, waiting: &mut VecDeque<Item>) -> Option<Self> {
        let mut members = Vec::new();
        let mut parts: Vec<Bytes> = Vec::new();
        let mut bytes = 0;
        let mut count = 0u32;
        let mut has_control = false;
        while let Some(item) = waiting.front() {
            let next = &item.records.encoded;
            let full =
                bytes + next.size() > BATCH_BYTES.get() || count + next.count() > BATCH_RECORDS;
            if full && count > 0 {
                break;
            }
            let Some(item) = waiting.pop_front() else {
                break;
            };
            let Item {
                records,
                queued,
                outlasts_outage: _,
                done,
                _bytes,
            } = item;
            bytes += records.encoded.size();
            has_control |= records.encoded.must_read();
            members.push(Member {
                first: count,
                count: records.encoded.count(),
                queued,
                is_patient: records.is_patient,
                client: records.client,
                done: Some(done),
                _bytes,
            });
            count += records.encoded.count();
            parts.extend(records.encoded.into_parts());
        }
        if count == 0 {
            return None;
        }
        Some(Self {
            seq,
            parts,
            count,
            has_control,
            members,
            sent: Instant::now(),
        })
    }

    /// Appends the rider's record, unless the batch is large. No caller receives its outcome.
    pub(super) fn carry(&mut self, rider: &Rider) {
        if self.count <= CARRIER_RECORDS_MAX
            && let Some(record) = rider()
        {
            magpie_failpoint::case!("a completion travels with a batch");
            self.parts
                .extend(EncodedRecords::of(&[record]).into_parts());
            self.count += 1;
            self.has_control = true;
        }
    }

    /// The concatenated records.
    pub(super) fn records(&self) -> Bytes {
        match &self.parts[..] {
            [only] => only.clone(),
            parts => parts.concat().into(),
        }
    }

    /// The client of each submission that was answered with [`Submitted::Unknown`].
    pub(super) fn given_up(&self) -> Vec<ClientId> {
        let members = self.members.iter().filter(|member| member.done.is_none());
        members.filter_map(|member| member.client.clone()).collect()
    }

    /// The publisher of the record at `ordinal`, if it is a message.
    pub(super) fn client_of(&self, ordinal: u32) -> Option<&ClientId> {
        let at = self
            .members
            .partition_point(|it| it.first + it.count <= ordinal);
        self.members.get(at)?.client.as_ref()
    }

    /// Gives each submission its part of the outcome. `index` is the batch's log index, if known.
    pub(super) fn complete(
        self,
        index: Option<u64>,
        outcome: &Outcome,
        last_words: &[PendingWill],
    ) {
        let mut exceptions = ByOrdinal::new(exceptions(outcome));
        let mut foreign = ByOrdinal::new(outcome.foreign.iter().map(|of| (*of, ())));
        let mut attached = ByOrdinal::new(outcome.attached.iter().map(|it| (it.ordinal, it)));
        let mut last_words = ByOrdinal::new(last_words.iter().map(|it| (it.attach, it)));
        for Member {
            first,
            count,
            done,
            _bytes,
            ..
        } in self.members
        {
            let Some(done) = done else { continue };
            let attached = attached.take(first, count);
            let last_words = last_words.take(first, count);
            let attaches = Attaches {
                attached: attached
                    .map(|(ordinal, it)| Attached {
                        ordinal,
                        ..it.clone()
                    })
                    .collect(),
                foreign: foreign.take(first, count).map(|(of, ())| of).collect(),
                last_words: last_words
                    .map(|(attach, it)| PendingWill { attach, ..*it })
                    .collect(),
            };
            let has_attaches = !attaches.attached.is_empty() || !attaches.foreign.is_empty();
            done(Submitted::Committed(Committed {
                first: index.map(|index| Position::at(index, first)),
                exceptions: exceptions.take(first, count).collect(),
                attaches: has_attaches.then(|| Box::new(attaches)),
            }));
        }
    }
}

/// Results for some records of a batch, by ascending ordinal.
struct ByOrdinal<T>(VecDeque<(u32, T)>);

impl<T> ByOrdinal<T> {
    fn new(results: impl IntoIterator<Item = (u32, T)>) -> Self {
        let mut results = Vec::from_iter(results);
        results.sort_by_key(|(of, _)| *of);
        Self(results.into())
    }

    /// Takes the results of `count` records from `first`, with ordinals that count from there. It drops the earlier ones.
    fn take(&mut self, first: u32, count: u32) -> impl Iterator<Item = (u32, T)> {
        let results =
            std::iter::from_fn(move || self.0.pop_front_if(|(of, _)| *of < first + count));
        results.filter_map(move |(of, result)| Some((of.checked_sub(first)?, result)))
    }
}

/// The records that were rejected or deduplicated, and why.
fn exceptions(outcome: &Outcome) -> Vec<(u32, Exception)> {
    let all = |ordinals: &[u32], exception| {
        ordinals
            .iter()
            .map(move |of| (*of, exception))
            .collect::<Vec<_>>()
    };
    let originals = BTreeMap::from_iter(outcome.originals.iter().copied());
    let duplicates = outcome.duplicates.iter();
    let duplicates = duplicates.map(|of| (*of, Exception::Repeated(originals.get(of).copied())));
    let mut exceptions: Vec<_> = duplicates.collect();
    exceptions.extend(all(&outcome.refused, Exception::Refused));
    exceptions.extend(all(&outcome.full, Exception::Full));
    exceptions.extend(all(&outcome.conflicting, Exception::Conflicting));
    exceptions.extend(
        outcome
            .rejected
            .iter()
            .map(|(of, why)| (*of, Exception::Rejected(*why))),
    );
    exceptions
}
