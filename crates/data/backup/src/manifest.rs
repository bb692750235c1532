//! The JSON frames that describe a backup. Their field names are part of the stored format.

use std::fmt;

use magpie_history::Span;
use magpie_state::{ClusterId, PartitionId, Version};
use serde::{Deserialize, Serialize};

use crate::frame;

/// Identifies a backup. It precedes the rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The release of the node that wrote the backup.
    pub release: String,
    /// The cluster's data format. No row is of a later one.
    pub data_format: Version,
    /// The cluster that was backed up.
    pub cluster: ClusterId,
    /// The number of partitions. Each has a section.
    pub partitions: u16,
    /// When the backup began, in milliseconds since the Unix epoch. It covers everything that was acknowledged before.
    pub started_ms: u64,
    /// Whether message history was left out. The backlogs of sinks never are.
    #[serde(default)]
    pub omits_history: bool,
    /// Set in an incremental backup. Since data format 5, so earlier releases refuse to restore one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<Base>,
    /// Whether history and the backlogs of sinks are in a part for each partition, and not in this file. Since data format 6.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub per_partition: bool,
    /// Set in such a part. It has one section, without rows, and the pieces of this partition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part: Option<PartitionId>,
    /// Whether `magpie import` wrote it. Its cluster has never run, so no later write is missing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_import: bool,
    /// The random id by which its cluster recognizes it as a base. Since data format 10.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Why it is a full backup, although it was asked to continue a chain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why_full: Option<String>,
}

impl Header {
    /// The groups that have a section, in order.
    pub(crate) fn groups(&self) -> impl Iterator<Item = Group> {
        Group::all(self.partitions)
            .filter(|group| self.part.is_none_or(|it| *group == Group::Partition(it)))
    }

    /// The partitions whose history is in parts.
    pub fn parts(&self) -> impl Iterator<Item = PartitionId> + use<> {
        (0..if self.per_partition {
            self.partitions
        } else {
            0
        })
            .map(PartitionId)
    }
}

/// The backup that an incremental one continues. The incremental one has all rows, but only the history after its base.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Base {
    /// Its [`Name`](crate::Name).
    pub name: String,
    /// Its [indexes](Manifest::indexes). Any backup of the cluster that has them can serve as the base.
    pub indexes: Vec<u64>,
}

/// A Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Group {
    /// Its rows load into a [`ControlState`](magpie_state::control::ControlState).
    Control,
    /// Its rows load into a [`PartitionState`](magpie_state::partition::PartitionState).
    Partition(PartitionId),
}

impl Group {
    /// The groups of a cluster, in the order of their sections.
    pub fn all(partitions: u16) -> impl Iterator<Item = Self> {
        let partitions = (0..partitions).map(|id| Self::Partition(PartitionId(id)));
        std::iter::once(Self::Control).chain(partitions)
    }
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Control => f.write_str("the control group"),
            Self::Partition(id) => write!(f, "partition {id}"),
        }
    }
}

/// Introduces the rows of one group.
///
/// They are the rows of a checkpoint, followed by the QoS 1 and 2 messages of the untrimmed log as message rows. Each key occurs once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Section {
    /// The group that the rows belong to.
    pub group: Group,
    /// The index of the last log entry that the rows include.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
}

/// Introduces the messages that one series of a partition's history store has in a range of positions. A series' pieces are disjoint, and
/// end at the [index](Section::index) of the partition's section.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    /// The partition of the messages.
    pub partition: PartitionId,
    /// The id of a history rule's or a sink's series.
    pub series: u64,
    /// The last position before the range.
    pub above: u64,
    /// The last position in the range.
    pub upto: u64,
    /// Set in a series' last piece, which has no messages and may overlap the others. The cluster had dropped this range, and the messages up
    /// to this time, when the copy ended. So the earlier pieces may lack a part of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dropped_ms: Option<u64>,
    /// Set in a piece that has no messages and may overlap the others. The cluster may have lost messages in this range, which were published
    /// before this time. Since data format 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_until_ms: Option<u64>,
}

impl Piece {
    /// The range of positions.
    pub const fn span(&self) -> Span {
        Span {
            above: self.above,
            upto: self.upto,
        }
    }
}

/// Ends a backup, and lists what precedes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// All sections, in order.
    pub sections: Vec<SectionSize>,
}

impl Manifest {
    /// Twice the size of its frame for the most partitions.
    pub const FRAME_BYTES_MAX: u64 = 320 << 10;

    /// The manifest with which these bytes end. It shows that a file is not truncated. Its checksum depends on the whole file, and is not verified.
    pub fn at_end_of(bytes: &[u8]) -> Option<Self> {
        let (bytes, _crc) = bytes.split_last_chunk::<4>()?;
        (0..bytes.len()).rev().find_map(|start| {
            let (length, payload) = bytes[start..]
                .strip_prefix(&[frame::MANIFEST])?
                .split_first_chunk()?;
            (u32::from_le_bytes(*length) as usize == payload.len())
                .then(|| serde_json::from_slice(payload).ok())?
        })
    }

    /// For each partition, the log index at which the backup ends.
    pub fn indexes(&self) -> Vec<u64> {
        self.sections
            .iter()
            .skip(1)
            .map(|it| it.section.index)
            .collect()
    }
}

/// A section's entry in the manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SectionSize {
    /// The section that was measured.
    pub section: Section,
    /// The number of rows.
    pub rows: u64,
    /// The uncompressed size of their keys and values.
    pub bytes: u64,
}

impl SectionSize {
    pub(crate) const fn empty(section: Section) -> Self {
        Self {
            section,
            rows: 0,
            bytes: 0,
        }
    }

    pub(crate) const fn count(&mut self, key: &[u8], value: &[u8]) {
        self.rows += 1;
        self.bytes += (key.len() + value.len()) as u64;
    }
}

/// How far a node has got with collecting a backup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The number of groups whose rows are collected. It returns to 0 if the node has to start again.
    pub groups_done: u32,
    /// The number of groups in the cluster.
    pub groups: u32,
    /// The compressed size so far. Once all groups are done, this many bytes follow the notes, and then the history.
    pub bytes: u64,
    /// The size of that history before compression.
    #[serde(default)]
    pub history_bytes: u64,
}
