//! Finds the place in a partition's log that a message id names.

use magpie_codec::{IdScheme, MessageId};
use magpie_state::{PartitionId, Position};

/// Why a message id names no position in the history that is being read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ForeignId {
    /// It has another cluster's scheme, or a partition that this cluster does not have.
    #[error("the message id belongs to another cluster: start without an id, or from a time")]
    Cluster,
    /// Its message is in another partition.
    #[error(
        "the message id belongs to another topic: use an id of this topic, or start from a time"
    )]
    Partition,
}

/// The place that `id` names in a cluster with this scheme and number of partitions. With `partition`, the id must be valid there.
pub fn position_of(
    id: MessageId,
    partition: Option<PartitionId>,
    (cluster, partitions): (IdScheme, u16),
) -> Result<(PartitionId, Position), ForeignId> {
    let (own, position, scheme) = id.parts();
    if scheme != cluster || own >= partitions {
        return Err(ForeignId::Cluster);
    }
    // An id from before a split is valid in every child of its partition.
    let partition = partition.unwrap_or(PartitionId(own));
    if MessageId::new(partition.0, position, cluster) != id {
        return Err(ForeignId::Partition);
    }
    Ok((partition, Position(position)))
}
