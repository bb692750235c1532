//! Checks that checkpoints of different partitions, taken at different times, have lost no outbox batch between them.
//!
//! A batch is lost if its source had already removed it and its target had not yet accepted it. The opposite is harmless: a batch that is
//! in both is recognized by its number.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::UNROUTED;
use crate::partition::batches::streams::Streams;
use crate::partition::table;
use crate::wire::{read_u16, read_u64};
use crate::{DecodeError, NodeIncarnation, PartitionId};

/// The outbox sequence numbers found in the rows of all partitions.
#[derive(Debug, Default)]
pub struct OutboxNumbers {
    /// The number up to which batches have left the outbox, by source and target.
    removed: BTreeMap<(PartitionId, PartitionId), u64>,
    /// The number of the last batch that the target has accepted, by source and target.
    accepted: BTreeMap<(PartitionId, PartitionId), u64>,
}

impl OutboxNumbers {
    /// Reads the sequence numbers in a row of `partition`. Rows may arrive in any order.
    ///
    /// # Errors
    /// The row belongs to an outbox or a stream, and cannot be decoded.
    pub fn see(
        &mut self,
        partition: PartitionId,
        key: &[u8],
        value: &Bytes,
    ) -> Result<(), DecodeError> {
        match key.split_first() {
            Some((&table::OUTBOX, key)) => {
                let mut key = Bytes::copy_from_slice(key);
                let target = PartitionId(read_u16(&mut key, "target")?);
                // The row without a sequence number holds the number of the last batch made; the others are queued batches.
                let at_most = match key.is_empty() {
                    true => read_u64(&mut value.clone(), "sequence number")?,
                    false => read_u64(&mut key, "sequence number")?.saturating_sub(1),
                };
                if target != UNROUTED {
                    let removed = self.removed.entry((partition, target)).or_insert(at_most);
                    *removed = at_most.min(*removed);
                }
            }
            Some((&table::STREAM, key)) => {
                let (stream, last) = Streams::last_of_row(Bytes::copy_from_slice(key), value)?;
                // An outbox's stream has the source partition in the low bits of its node id.
                let source = PartitionId(stream.node.0 as u16);
                if stream == NodeIncarnation::outbox(source) {
                    self.accepted.insert((source, partition), last);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// The source and target of a lost batch, if there is one.
    pub fn lost(&self) -> Option<(PartitionId, PartitionId)> {
        let mut removed = self.removed.iter();
        let lost = removed.find(|(pair, upto)| self.accepted.get(pair).unwrap_or(&0) < upto);
        lost.map(|(pair, _)| *pair)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::{Changed, Outcome, PartitionState};
    use crate::{RowValue, StateMachine as _};

    const SOURCE: PartitionId = PartitionId(5);
    const TARGET: PartitionId = PartitionId(2);

    /// Checks a source that has made 300 batches and removed some, against a target that has accepted some.
    fn lost(removed: u64, accepted: u64) -> Option<(PartitionId, PartitionId)> {
        let (mut source, mut target) = <(PartitionState, PartitionState)>::default();
        let changed = &mut Changed::default();
        for _ in 0..300 {
            source.outbox.put(TARGET, b"record", None, changed);
            source.outbox.seal(changed);
        }
        source.outbox.done(TARGET, removed, changed);
        let outcome = Outcome::default();
        let streams = &mut target.streams;
        streams.taken(
            NodeIncarnation::outbox(TARGET),
            1000,
            &outcome,
            None,
            changed,
        );
        if accepted > 0 {
            streams.taken(
                NodeIncarnation::outbox(SOURCE),
                accepted,
                &outcome,
                None,
                changed,
            );
        }
        let mut numbers = OutboxNumbers::default();
        for (partition, state) in [(SOURCE, source), (TARGET, target)] {
            for row in state.rows() {
                let value = row.value.and_then(RowValue::bytes).expect("not a message");
                let seen = numbers.see(partition, &row.key, &value.into());
                seen.expect("a valid row");
            }
        }
        numbers.lost()
    }

    #[test]
    fn a_batch_is_lost_only_if_neither_partition_has_it() {
        for (removed, accepted) in [(0, 0), (0, 7), (255, 255), (300, 300), (300, 310)] {
            assert_eq!(lost(removed, accepted), None, "{removed} {accepted}");
        }
        for (removed, accepted) in [(1, 0), (255, 254), (300, 299)] {
            assert_eq!(lost(removed, accepted), Some((SOURCE, TARGET)));
        }
    }
}
