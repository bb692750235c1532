//! Identifiers of nodes, clients, partitions and log positions, and the mapping of keys to partitions.

use std::collections::BTreeSet;
use std::fmt;

use magpie_codec::{Text, TopicFilter};
use serde::{Deserialize, Serialize};

/// A random number that a node generates at its first start, and keeps in its data directory.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A random number that the node which forms the cluster generates. Nodes reject requests that name another cluster.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ClusterId(pub u128);

impl ClusterId {
    /// The name by which bridges know the cluster: the first half of its id. Any client can ask for it, so it is not the whole id.
    pub fn bridge_name(self) -> String {
        format!("{:016x}", self.0 >> 64)
    }

    /// Whether the clusters are the same, or descend from the same one by restores. Their positions are comparable then.
    pub const fn is_related_to(self, other: Self) -> bool {
        (self.0 ^ other.0) & magpie_codec::IdScheme::MASK == 0
    }

    /// The reverse of its `Display`.
    pub fn parse(text: &str) -> Option<Self> {
        u128::from_str_radix(text, 16)
            .ok()
            .filter(|_| text.len() == 32)
            .map(Self)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// One run of a node's process: the start counter of its data directory, and a random nonce.
///
/// The incarnation with the higher counter is the newer. Equal counters with different nonces mean that the directory was copied or restored, and
/// that one of the two processes must not serve.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Incarnation {
    /// The number of starts from this data directory, from 1.
    pub counter: u64,
    /// Generated at each start.
    pub nonce: u64,
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:08x}", self.counter, self.nonce as u32)
    }
}

/// A node in one of its incarnations. Attachments, share group members and routes belong to an incarnation, and end with it.
///
/// An incarnation has one exactly-once stream into each partition, so it also identifies that stream. Fields called `stream` use it in this sense,
/// and may hold the pseudo-node of a partition's [outbox](Self::outbox).
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct NodeIncarnation {
    /// Stays the same when the node restarts.
    pub node: NodeId,
    /// Changes at each start. Each incarnation has a new stream, whose sequence numbers start at 1.
    pub incarnation: Incarnation,
}

/// Node ids from here on identify the outboxes of partitions. Real nodes have lower ones.
const OUTBOX_NODES: u64 = u64::MAX << 16;

impl NodeIncarnation {
    /// The pseudo-node that identifies the stream of a partition's outbox. It never ends, and cannot be fenced.
    pub const fn outbox(source: PartitionId) -> Self {
        Self {
            node: NodeId(OUTBOX_NODES | source.0 as u64),
            incarnation: Incarnation {
                counter: 1,
                nonce: 0,
            },
        }
    }

    /// Whether this identifies a partition's outbox rather than a node.
    pub const fn is_outbox(self) -> bool {
        self.node.0 >= OUTBOX_NODES && self.incarnation.counter == 1 && self.incarnation.nonce == 0
    }
}

/// The most partitions in a cluster.
pub const PARTITIONS_MAX: u16 = 1024;

/// One of the cluster's partitions, `0..partitions`.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct PartitionId(pub u16);

impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A Client Identifier, which names a session across the cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientId(pub Text);

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The fencing token of an attachment: the position of its attach record in the log of the client's partition. Only the client's attachment with the
/// highest epoch can act.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Epoch(pub u64);

impl Epoch {
    /// Identifies record `ordinal` (below [`RECORDS_PER_BATCH_MAX`](crate::RECORDS_PER_BATCH_MAX)) of the entry at `index` (below 2^48).
    pub const fn at(index: u64, ordinal: u32) -> Self {
        Self(index << 16 | (ordinal & 0xffff) as u64)
    }

    /// Log index of the attach.
    pub const fn index(self) -> u64 {
        self.0 >> 16
    }
}

/// The position of a record in the log of its partition. Positions compare in log order.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Position(pub u64);

impl Position {
    /// Before every message.
    pub const START: Self = Self(0);

    /// Identifies record `ordinal` (below [`RECORDS_PER_BATCH_MAX`](crate::RECORDS_PER_BATCH_MAX)) of the entry at `index` (below 2^48).
    pub const fn at(index: u64, ordinal: u32) -> Self {
        Self(index << 16 | (ordinal & 0xffff) as u64)
    }

    /// The last possible position in the entry at `index`.
    pub const fn end_of(index: u64) -> Self {
        Self::at(index, 0xffff)
    }

    /// Log index of the entry.
    pub const fn index(self) -> u64 {
        self.0 >> 16
    }

    /// Ordinal (0-based) of the record in its entry.
    pub const fn ordinal(self) -> u32 {
        (self.0 & 0xffff) as u32
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.index(), self.ordinal())
    }
}

/// Identifies a share group in one partition by the position of the record that created it. The group ends when its last member leaves. A later group
/// with the same name has another id.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShareGroupId(pub Position);

/// Identifies a member of a share group in one partition by the position of the record by which it joined. The member is a persistent session for as
/// long as it stays subscribed, or else a connection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JoinId(pub Position);

/// The partition of a key (a Topic Name or a Client Identifier) in a cluster with `partitions` partitions.
///
/// The function is part of the stored format, and must never change. It is folded 64-bit FNV-1a, because keys are short and an attacker can only skew
/// the load. A [split](crate::partition::Split) relies on the final modulo.
///
/// # Panics
/// If `partitions` is 0.
pub fn partition_of(key: &str, partitions: u16) -> PartitionId {
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for byte in key.as_bytes() {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
    // The low bits of FNV-1a mix poorly for keys that differ in one place; fold and multiply once more.
    let folded = (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    PartitionId(u16::try_from(folded % u64::from(partitions)).expect("below a u16"))
}

/// The partitions with topics that a filter can match, ascending: one for an exact filter, else all.
pub fn partitions_of(filter: &TopicFilter, partitions: u16) -> impl Iterator<Item = PartitionId> {
    let range = if filter.is_exact() {
        let only = partition_of(filter.filter(), partitions).0;
        only..only + 1
    } else {
        0..partitions
    };
    range.map(PartitionId)
}

/// The partitions that hold topics which one of the filters can match, in order.
pub fn partitions_of_any<'a>(
    filters: impl IntoIterator<Item = &'a TopicFilter>,
    partitions: u16,
) -> Vec<PartitionId> {
    let mut found = BTreeSet::new();
    for filter in filters {
        if found.len() == usize::from(partitions) {
            break;
        }
        found.extend(partitions_of(filter, partitions));
    }
    found.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_are_evenly_loaded_by_numbered_topics() {
        let mut counts = [0u32; 8];
        for n in 0..8_000 {
            counts[partition_of(&format!("chat/u/{n}/inbox"), 8).0 as usize] += 1;
        }
        assert!(
            counts.iter().all(|&c| (800..1200).contains(&c)),
            "{counts:?}"
        );
    }

    #[test]
    fn positions_are_ordered_as_the_log_is() {
        assert!(Position::at(7, 65_535) < Position::at(8, 0));
        assert_eq!(Position::end_of(7), Position::at(7, 65_535));
        let position = Position::at(1 << 40, 77);
        assert_eq!((position.index(), position.ordinal()), (1 << 40, 77));
    }

    #[test]
    fn outboxes_are_no_nodes() {
        assert!(NodeIncarnation::outbox(PartitionId(0)).is_outbox());
        assert!(NodeIncarnation::outbox(PartitionId(u16::MAX)).is_outbox());
        assert!(!NodeIncarnation::default().is_outbox());
        assert_ne!(
            NodeIncarnation::outbox(PartitionId(1)),
            NodeIncarnation::outbox(PartitionId(2))
        );
    }

    #[test]
    fn the_partition_of_a_key_never_changes() {
        // Stored data depends on these numbers.
        assert_eq!(
            [
                partition_of("a", 8),
                partition_of("b", 8),
                partition_of("", 8)
            ]
            .map(|p| p.0),
            [4, 3, 4]
        );
    }
}
