//! Finds the archive that a request names.

use std::sync::Arc;

use magpie_partitions::groups::Groups;
use magpie_partitions::query::{partition_id, unavailable};
use magpie_state::PartitionId;
use tonic::Status;

use super::Archive;

/// The archive of the partition that a request names, if the local replica is current.
pub(crate) fn archive_of(groups: &Groups, partition: u32) -> Result<Arc<Archive>, Status> {
    let partition: PartitionId = partition_id(partition)?;
    let archive = Archive::of(groups, partition);
    archive.ok_or_else(|| {
        Status::failed_precondition("this node has no current replica of that partition")
    })
}

/// Waits until the replica has applied and archived a log index.
pub(crate) async fn follow(archive: &Archive, index: u64) -> Result<(), Status> {
    archive
        .group
        .wait_applied(index)
        .await
        .map_err(unavailable)?;
    archive.follow(index).await.map_err(unavailable)
}
