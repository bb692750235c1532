//! Collects the erasures that any source knows, so that the restore can apply them to the older sources. See ADR 36.

use std::io::Read;
use std::path::PathBuf;

use magpie_backup::{Group, Reader};
use magpie_state::partition::KnownErasures;
use magpie_state::{ClusterId, PartitionId, RecordedErasure};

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
}

impl ErasureList {
    /// Reads the sections of a backup.
    pub(crate) fn of_backup(
        source: PathBuf,
        reader: &mut Reader<impl Read>,
    ) -> Result<Self, magpie_backup::Error> {
        let mut erasures = Vec::new();
        while let Some(section) = reader.next_section()? {
            while let Group::Partition(partition) = section.group
                && let Some((key, value)) = reader.next_row()?
            {
                let found =
                    KnownErasures::in_row(&key, &value).map_err(|error| reader.damaged(&error))?;
                erasures.extend(found.into_iter().map(|it| (partition, it)));
            }
        }
        let header = reader.header();
        Ok(Self {
            source,
            cluster: header.cluster,
            partitions: header.partitions,
            erasures,
        })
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
