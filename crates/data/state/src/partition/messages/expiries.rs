//! When the partition's messages expire, so that the disks are cleared only if one has.
//!
//! A message leaves traces in the log's files long after the state has forgotten it, so the times are recorded at its publication.

use bytes::Bytes;

use crate::DecodeError;
use crate::partition::{Changed, PartitionState, table};
use crate::wire::{Wire, finish, read};

/// Beyond this many ranges, the two nearest are joined, which can only cause needless work.
const RANGES_MAX: usize = 32;
/// Times are recorded by the second, so that most messages change nothing.
const STEP_MS: u64 = 1000;

/// Inclusive ranges of Unix milliseconds, ascending and disjoint.
#[derive(Debug, Clone, Default)]
pub(crate) struct Expiries(Vec<(u64, u64)>);

impl PartitionState {
    /// No message expires before this time, in Unix milliseconds, apart from those that an [erasure](crate::Erasure::Expired) already covers.
    pub fn next_expiry_ms(&self) -> Option<u64> {
        self.expiries.0.first().map(|it| it.0)
    }
}

impl Expiries {
    pub(crate) fn note(&mut self, expires_ms: u64, changed: &mut Changed) {
        let ranges = &mut self.0;
        let at = ranges.partition_point(|it| it.1 < expires_ms);
        if ranges.get(at).is_some_and(|it| it.0 <= expires_ms) {
            return;
        }
        let before_next = ranges.get(at).map_or(u64::MAX, |it| it.0 - 1);
        ranges.insert(
            at,
            (
                expires_ms,
                expires_ms.saturating_add(STEP_MS).min(before_next),
            ),
        );
        if ranges.len() > RANGES_MAX
            && let Some(at) = (1..ranges.len()).min_by_key(|at| ranges[*at].0 - ranges[at - 1].1)
        {
            ranges[at - 1].1 = ranges.remove(at).1;
        }
        changed.insert(vec![table::EXPIRIES]);
    }

    /// Forgets the times up to `until_ms`.
    pub(crate) fn pass(&mut self, until_ms: u64, changed: &mut Changed) {
        self.0.retain(|it| it.1 > until_ms);
        if let Some((from_ms, _)) = self.0.first_mut() {
            *from_ms = (until_ms + 1).max(*from_ms);
        }
        changed.insert(vec![table::EXPIRIES]);
    }

    pub(crate) fn key(&self) -> Option<Vec<u8>> {
        (!self.0.is_empty()).then(|| vec![table::EXPIRIES])
    }

    pub(crate) fn value(&self) -> Option<Vec<u8>> {
        self.key().map(|_| self.0.to_row())
    }

    pub(crate) fn load(&mut self, mut value: Bytes) -> Result<(), DecodeError> {
        self.0 = read(&mut value, "expiries")?;
        finish(&value, "expiries")
    }
}
