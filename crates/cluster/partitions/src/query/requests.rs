//! The checks and errors that the handlers of calls share.

use magpie_codec::TopicFilter;
use magpie_state::PartitionId;
use tonic::Status;

use crate::groups::Groups;
use crate::replica_task::Partition;

/// Validates the partition number of a request.
pub fn partition_id(number: u32) -> Result<PartitionId, Status> {
    u16::try_from(number)
        .map(PartitionId)
        .map_err(|_| Status::invalid_argument("no such partition"))
}

/// The local replica that serves a request.
pub fn replica(groups: &Groups, partition: PartitionId) -> Result<Partition, Status> {
    groups.partition(partition).ok_or_else(no_replica)
}

/// The error for a request to a node that has no replica of the partition.
pub fn no_replica() -> Status {
    Status::failed_precondition("this node has no replica of that partition")
}

/// Validates the topic filters of a request.
pub fn topic_filters(texts: Vec<String>) -> Result<Vec<TopicFilter>, Status> {
    let filters: Result<_, _> = texts.into_iter().map(TopicFilter::try_from).collect();
    filters.map_err(|_| Status::invalid_argument("not a topic filter"))
}

/// The error for a request that another replica may be able to serve.
pub fn unavailable(error: impl ToString) -> Status {
    Status::unavailable(error.to_string())
}
