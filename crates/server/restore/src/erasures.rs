//! Collects the erasures that any source knows, so that the restore can apply them to the older sources. See ADR 36.

use std::io::Read;
use std::path::PathBuf;

use magpie_backup::{Group, Reader};
use magpie_state::partition::{KnownErasures, PartitionState};
use magpie_state::{
    ClusterId, Erasure, PartitionId, Position, RecordedErasure, Row, StateMachine as _,
};

use crate::Error;

/// The erasures of one cluster, as a backup or an export has them.
#[derive(Debug)]
pub struct ErasureList {
    /// Where they are from, for messages.
    pub source: PathBuf,
    /// The cluster. It may be an ancestor or a descendant of the one that is restored.
    pub cluster: ClusterId,
    /// The number of its partitions.
    pub partitions: u16,
    /// Each with its partition.
    pub erasures: Vec<(PartitionId, RecordedErasure)>,
    /// For each partition of a backup, the newest erasure that its record has dropped. Empty for an export.
    pub unrecorded: Vec<Position>,
    /// For each partition of a backup, the log index at which it ends. Empty for an export.
    pub indexes: Vec<u64>,
}

/// The erasures in the backups after the restored one.
#[derive(Default)]
pub(crate) struct LaterErasures {
    pub(crate) lists: Vec<ErasureList>,
    /// Why one of those backups cannot be read.
    pub(crate) failure: Option<Error>,
    /// Whether their records have dropped an erasure that no earlier one has.
    pub(crate) has_hole: bool,
}

impl ErasureList {
    /// Reads the sections of a backup, and also passes each row of a partition to `each_row`.
    pub(crate) fn of_backup(
        source: PathBuf,
        reader: &mut Reader<impl Read>,
        mut each_row: impl FnMut(PartitionId, &[u8], &[u8]),
    ) -> Result<Self, magpie_backup::Error> {
        let (mut erasures, mut unrecorded, mut indexes) = (Vec::new(), Vec::new(), Vec::new());
        while let Some(section) = reader.next_section()? {
            let Group::Partition(partition) = section.group else {
                continue;
            };
            let mut state = PartitionState::default();
            while let Some((key, value)) = reader.next_row()? {
                each_row(partition, &key, &value);
                let found =
                    KnownErasures::in_row(&key, &value).map_err(|error| reader.damaged(&error))?;
                erasures.extend(found.into_iter().map(|it| (partition, it)));
                if PartitionState::UNRECORDED_KEYS.contains(&&key[..]) {
                    let row = Row {
                        key,
                        value: Some(value.to_vec().into()),
                    };
                    state.load(row).map_err(|error| reader.damaged(&error))?;
                }
            }
            unrecorded.push(state.unrecorded_erasure());
            indexes.push(section.index);
        }
        let header = reader.header();
        Ok(Self {
            source,
            cluster: header.cluster,
            partitions: header.partitions,
            erasures,
            unrecorded,
            indexes,
        })
    }

    /// Whether it has every erasure after a backup that ends at these log indexes.
    pub(crate) fn reaches(&self, indexes: &[u64]) -> bool {
        self.unrecorded
            .iter()
            .zip(indexes.iter().cycle())
            .all(|(erasure, index)| erasure.index() <= *index)
    }

    /// Keeps only the erasures that a `newer` list has dropped, and that can have an effect on a backup which ends at `indexes`. Most
    /// deletes follow their message closely, so this leaves few of them. With `has_newer_sources`, deletes of later messages stay too.
    pub(crate) fn keep_needed(
        &mut self,
        newer: &[Position],
        indexes: &[u64],
        has_newer_sources: bool,
    ) {
        self.erasures.retain(|(partition, it)| {
            let at = usize::from(partition.0);
            let Some(end) = at
                .checked_rem(indexes.len())
                .map(|at| Position::end_of(indexes[at]))
            else {
                return true;
            };
            let is_of_later_message =
                matches!(it.erasure, Erasure::Message(_, original) if original > end);
            it.at > end
                && newer.get(at).is_none_or(|newer| it.at <= *newer)
                && (has_newer_sources || !is_of_later_message)
        });
        self.erasures.shrink_to_fit();
    }

    /// Adds each erasure to the partitions, one for each entry of `known`, that are ancestors or descendants of its own.
    pub(crate) fn add_to(self, known: &mut [KnownErasures]) {
        let common = greatest_common_divisor(usize::from(self.partitions), known.len()).max(1);
        for (partition, recorded) in self.erasures {
            let relatives = known
                .iter_mut()
                .skip(usize::from(partition.0) % common)
                .step_by(common);
            relatives.for_each(|it| it.insert(recorded.clone()));
        }
    }
}

const fn greatest_common_divisor(a: usize, b: usize) -> usize {
    if b == 0 {
        a
    } else {
        greatest_common_divisor(b, a % b)
    }
}
