//! The pending erasures of a partition, from their commit until every replica has cleared its disk. See ADR 26.
//!
//! ```text
//!   cleared ≤ forgotten ≤ released ≤ the newest erasure
//!   │         │           └ replicas may clear their disks up to here
//!   │         └ every replica is done, apart from old history: only the *deferred* erasures of topics and users are still pending
//!   └ every replica is done
//! ```
//!
//! A completed erasure moves to the `record`, from which a restore learns of it (`known`).
//! `copy_topics` forwards erasures to the copies of messages.

pub(super) mod copy_topics;
pub(super) mod known;
pub(super) mod record;
pub(super) mod tally;

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use bytes::{BufMut, Bytes};
use magpie_codec::Text;
use sha2::{Digest as _, Sha256};

use self::tally::ErasureTally;
use super::limits::holdings::Holdings;
use super::limits::reserve::Usage;
use super::{Changed, table};
use crate::wire::{finish, read_position, read_u64};
use crate::{DecodeError, Erasure, Erasures, Position, RecordedErasure, Version};

/// The limit on the [memory](Erasure::bytes) of a partition's pending erasures: about 100,000 of them. All replicas must use the same
/// value.
pub const ERASURE_BYTES_MAX: usize = 32 << 20;

/// The deletes of users are refused beyond this and its reserve, which leaves the rest to the operator.
const DELETES_BYTES_MAX: usize = ERASURE_BYTES_MAX / 2;
/// The share of one user: about 7,000 deletes.
const USER_BYTES_MAX: usize = DELETES_BYTES_MAX / 8;

/// The erasures of copies have a limit of their own, so that they displace no others.
const COPIES_BYTES_MAX: usize = ERASURE_BYTES_MAX / 2;

/// The key of the row with the first erasure that is not announced.
const UNANNOUNCED: [u8; 2] = [table::ERASURE, 0];

/// An erasure that some replica has not completed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingErasure {
    /// The messages that it hides.
    pub erasure: Erasure,
    /// When it was requested, in Unix milliseconds.
    pub at_ms: u64,
    /// For a delete over MQTT: a digest of the user name.
    pub(super) user: Option<u64>,
}

impl PendingErasure {
    pub(super) fn new(erasure: Erasure, at_ms: u64, user: Option<&Text>) -> Self {
        let digest =
            |name: &Text| u64::from_le_bytes(Sha256::digest(name.as_bytes()).as_chunks().0[0]);
        Self {
            erasure,
            at_ms,
            user: user.map(digest),
        }
    }
}

/// The progress of a partition's erasures. The positions are those of erasures.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ErasureProgress {
    /// Up to here, the log is trimmed and no erased message is kept.
    pub released: Position,
    /// The log index from which that holds. A replica needs a checkpoint that includes it.
    pub released_at: u64,
    /// Up to here, all replicas have completed their batches, and only [deferrable](Erasure::is_deferrable) erasures are still known.
    pub forgotten: Position,
    /// Up to here, all replicas have also rewritten their old history, and no erasure is known. Before data format 6, it equals `forgotten`.
    pub cleared: Position,
    /// No forgotten erasure above this position named messages. Before data format 5, it equals `forgotten`.
    pub last_forgotten: Position,
}

impl ErasureProgress {
    /// The positions above which the erasures are tallied as they arrive.
    const fn thresholds(self) -> [Position; 3] {
        [Position::START, self.forgotten, self.released]
    }
}

/// The pending erasures of one partition, and the progress of its replicas.
#[derive(Debug, Clone, Default)]
pub struct PendingErasures {
    by_position: BTreeMap<Position, PendingErasure>,
    progress: ErasureProgress,
    /// From this position on, the erasures of users await their notices.
    unannounced: Option<Position>,
    /// Derived from `by_position`, as are the sizes.
    index: Erasures,
    /// One for each of the [thresholds](ErasureProgress::thresholds).
    tallies: [ErasureTally; 3],
    copies_bytes: usize,
    /// By the digest of the user name.
    holdings: Holdings,
}

impl PendingErasures {
    /// The pending erasures above a position, oldest first.
    pub fn above(
        &self,
        above: Position,
    ) -> impl DoubleEndedIterator<Item = (Position, &PendingErasure)> {
        let range = self.by_position.range((Excluded(above), Unbounded));
        range.map(|(at, pending)| (*at, pending))
    }

    /// The sums over the pending erasures above a position. That visits them, unless the position is one of the [progress](Self::progress).
    pub fn tally(&self, above: Position) -> ErasureTally {
        let thresholds = self.progress.thresholds();
        match thresholds.iter().position(|it| *it == above) {
            _ if above <= self.progress.cleared => self.tallies[0],
            Some(threshold) => self.tallies[threshold],
            None => self.count(above),
        }
    }

    fn count(&self, above: Position) -> ErasureTally {
        let mut tally = ErasureTally::default();
        self.above(above).for_each(|(_, it)| tally.add(it));
        tally
    }

    fn set_progress(&mut self, progress: ErasureProgress) {
        self.progress = progress;
        self.tallies = progress.thresholds().map(|it| self.count(it));
    }

    /// The pending erasures above one position and up to another.
    pub fn between(&self, above: Position, upto: Position) -> Erasures {
        let range = self.above(above).take_while(|(at, _)| *at <= upto);
        range.map(|(at, it)| (at, &it.erasure)).collect()
    }

    /// The positions up to which erasures are released and forgotten.
    pub const fn progress(&self) -> ErasureProgress {
        self.progress
    }

    /// The position of the newest erasure, pending or not. No later message is erased.
    pub fn newest(&self) -> Position {
        let newest = self.by_position.keys().next_back();
        newest
            .copied()
            .unwrap_or_default()
            .max(self.progress.forgotten)
    }

    /// No erasure up to this position awaits its notices.
    pub fn announced(&self) -> Position {
        Position(
            self.unannounced
                .map_or(u64::MAX, |it| it.0.saturating_sub(1)),
        )
    }

    /// The erased users whose notices are still to be published, oldest erasure first.
    pub fn unannounced(&self) -> impl Iterator<Item = (Position, &Text)> {
        self.users_above(self.announced())
    }

    fn users_above(&self, above: Position) -> impl Iterator<Item = (Position, &Text)> {
        self.above(above).filter_map(|(at, it)| match &it.erasure {
            Erasure::Sender(user) => Some((at, user)),
            _ => None,
        })
    }

    /// Applies [`AnnounceErasures`](super::PartitionCommand::AnnounceErasures).
    pub(super) fn announce(&mut self, upto: Position, changed: &mut Changed) {
        let next = self.users_above(upto.max(self.announced())).next();
        self.unannounced = next.map(|(at, _)| at);
        changed.insert(UNANNOUNCED.to_vec());
    }

    /// The memory of the pending erasures; see [`ERASURE_BYTES_MAX`].
    pub const fn bytes(&self) -> usize {
        self.tallies[0].all.bytes
    }

    /// The pending erasures above a position, in the form of the record.
    pub fn as_recorded(&self, above: Position) -> impl Iterator<Item = RecordedErasure> {
        self.above(above)
            .filter_map(|(at, it)| RecordedErasure::new(at, &it.erasure, it.at_ms, None))
    }

    pub(super) const fn index(&self) -> &Erasures {
        &self.index
    }

    pub(super) fn has_capacity_for(&self, new: &PendingErasure, version: Version) -> bool {
        let fits = |used: usize, limit| used + new.erasure.bytes() <= limit;
        match new.user {
            Some(user) => {
                let usage = Usage {
                    total: self.delete_bytes(version) as u64,
                    ..self.holdings.bytes(&user.to_le_bytes())
                };
                let more = new.erasure.bytes() as u64;
                usage.own + more <= USER_BYTES_MAX as u64
                    && usage.admits(more, DELETES_BYTES_MAX as u64, version)
            }
            None if matches!(new.erasure, Erasure::Copies(..)) => {
                fits(self.copies_bytes, COPIES_BYTES_MAX)
            }
            None if new.erasure.names_messages() => {
                fits(self.bytes() - self.copies_bytes, ERASURE_BYTES_MAX)
            }
            // An operator must be able to force a flush while the list is full.
            None => fits(self.bytes(), 2 * ERASURE_BYTES_MAX),
        }
    }

    pub(super) fn accepts_deletes(&self, version: Version) -> bool {
        self.delete_bytes(version) < DELETES_BYTES_MAX
    }

    /// The memory that counts towards the limit on deletes. They must not wait for the rewrite of old history.
    fn delete_bytes(&self, version: Version) -> usize {
        if version >= Version::DEFERRED_ERASURES {
            self.bytes() - self.tallies[0].deferrable.bytes - self.copies_bytes
        } else {
            self.bytes()
        }
    }

    /// Applies [`ReleaseErasures`](super::PartitionCommand::ReleaseErasures).
    pub(super) fn release(
        &mut self,
        index: u64,
        upto: Position,
        trimmed: u64,
        changed: &mut Changed,
    ) {
        if upto > self.progress.released && upto.index() <= trimmed {
            self.set_progress(ErasureProgress {
                released: upto,
                released_at: index,
                ..self.progress
            });
            changed.insert(vec![table::ERASURE]);
        }
    }

    pub(super) fn add(
        &mut self,
        at: Position,
        new: PendingErasure,
        version: Version,
        changed: &mut Changed,
    ) {
        if matches!(new.erasure, Erasure::Sender(_)) && version >= Version::FORMER_CHAT_NOTICES {
            self.unannounced.get_or_insert(at);
            changed.insert(UNANNOUNCED.to_vec());
        }
        self.insert(at, new);
        changed.insert(key(at));
    }

    fn insert(&mut self, at: Position, pending: PendingErasure) {
        for (tally, threshold) in self.tallies.iter_mut().zip(self.progress.thresholds()) {
            if at > threshold {
                tally.add(&pending);
            }
        }
        if matches!(pending.erasure, Erasure::Copies(..)) {
            self.copies_bytes += pending.erasure.bytes();
        }
        if let Some(user) = pending.user {
            self.holdings
                .add(&user.to_le_bytes(), pending.erasure.bytes());
        }
        self.index.insert(at, &pending.erasure);
        self.by_position.insert(at, pending);
    }

    /// Forgets the erasures up to `upto`, except the deferrable ones above `cleared`. Returns them, oldest first.
    pub(super) fn forget(
        &mut self,
        [upto, cleared]: [Position; 2],
        version: Version,
        changed: &mut Changed,
    ) -> Vec<(Position, PendingErasure)> {
        let (mut forgotten, known) = (Vec::new(), self.progress);
        let (upto, cleared) = (
            upto.max(known.forgotten),
            cleared.min(upto).max(known.cleared),
        );
        if (upto, cleared) == (known.forgotten, known.cleared) || upto > known.released {
            return forgotten;
        }
        let before = std::mem::take(self);
        self.unannounced = before.unannounced;
        self.progress = ErasureProgress {
            forgotten: upto,
            cleared,
            ..known
        };
        changed.insert(vec![table::ERASURE]);
        for (at, pending) in before.by_position {
            if at > upto || (at > cleared && pending.erasure.is_deferrable()) {
                self.insert(at, pending);
            } else {
                changed.insert(key(at));
                if pending.erasure.names_messages() {
                    self.progress.last_forgotten = at.max(self.progress.last_forgotten);
                }
                forgotten.push((at, pending));
            }
        }
        if version < Version::ERASURE_RECORD {
            self.progress.last_forgotten = upto;
        }
        forgotten
    }

    /// Resets the progress, so that the new cluster's replicas repeat the pending erasures and do not count an earlier one as missed.
    pub(super) fn restore(&mut self) {
        self.set_progress(ErasureProgress::default());
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        let progress = (self.progress.released_at > 0).then(|| vec![table::ERASURE]);
        let unannounced = self.unannounced.map(|_| UNANNOUNCED.to_vec());
        let erasures = self.by_position.keys().map(|at| key(*at));
        erasures.chain(progress).chain(unannounced)
    }

    pub(super) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        if *key == UNANNOUNCED[1..] {
            return Some(self.unannounced?.0.to_le_bytes().to_vec());
        }
        let mut out = Vec::new();
        if key.is_empty() {
            let ErasureProgress {
                released,
                released_at,
                forgotten,
                cleared,
                last_forgotten,
            } = self.progress;
            out.put_u64_le(released.0);
            out.put_u64_le(released_at);
            out.put_u64_le(forgotten.0);
            if last_forgotten != forgotten || cleared != forgotten {
                out.put_u64_le(last_forgotten.0);
            }
            if cleared != forgotten {
                out.put_u64_le(cleared.0);
            }
            return Some(out);
        }
        let at = Position(u64::from_le_bytes(key.try_into().ok()?));
        let pending = self.by_position.get(&at)?;
        out.put_u64_le(pending.at_ms);
        pending.erasure.encode(&mut out);
        out.extend(pending.user.into_iter().flat_map(u64::to_le_bytes));
        Some(out)
    }

    pub(super) fn load(&mut self, mut key: Bytes, mut value: Bytes) -> Result<(), DecodeError> {
        if key.is_empty() {
            let released = read_position(&mut value)?;
            let released_at = read_u64(&mut value, "log index")?;
            let forgotten = read_position(&mut value)?;
            let mut or_forgotten = || match value.is_empty() {
                true => Ok(forgotten),
                false => read_position(&mut value),
            };
            let (last_forgotten, cleared) = (or_forgotten()?, or_forgotten()?);
            self.set_progress(ErasureProgress {
                released,
                released_at,
                forgotten,
                cleared,
                last_forgotten,
            });
        } else if key == UNANNOUNCED[1..] {
            self.unannounced = Some(read_position(&mut value)?);
        } else {
            let at_ms = read_u64(&mut value, "time of an erasure")?;
            let erasure = Erasure::decode(&mut value)?;
            let user = (!value.is_empty())
                .then(|| read_u64(&mut value, "user of a delete"))
                .transpose()?;
            self.insert(
                read_position(&mut key)?,
                PendingErasure {
                    erasure,
                    at_ms,
                    user,
                },
            );
        }
        finish(&value, "erasure")
    }
}

fn key(at: Position) -> Vec<u8> {
    let mut key = vec![table::ERASURE];
    key.put_u64_le(at.0);
    key
}
