//! Starts archives for the control plane, and reports what they store before it moves a replica.

use std::time::Duration;

use futures::future::BoxFuture;
use magpie_control::Archives;
use magpie_history::StoreFiles;
use magpie_partitions::archive::Archive;
use magpie_partitions::groups::Extension;
use magpie_partitions::replica_task::Partition;
use magpie_partitions::{Partitions, proto};
use magpie_raft::RawAccess;
use magpie_state::{NodeId, PartitionId};

/// The timeout of a replica's report on its history.
const STATUS_WITHIN: Duration = Duration::from_secs(2);

/// The archives of all replicas, as the control plane uses them.
pub struct ReplicaArchives(pub Partitions);

impl Archives for ReplicaArchives {
    fn start(&self, group: Partition, access: RawAccess, files: StoreFiles) -> Extension {
        Archive::start(group, access, files)
    }

    fn has_holes(&self, partition: PartitionId) -> Option<bool> {
        Archive::of(&self.0.groups, partition).map(|it| it.has_holes())
    }

    fn is_complete(
        &self,
        partition: PartitionId,
        node: Option<NodeId>,
        counts_awaited: bool,
    ) -> BoxFuture<'_, bool> {
        let request = proto::HistoryStatusRequest {
            partition: partition.0.into(),
            counts_awaited,
        };
        let asking = self.0.asking();
        Box::pin(async move {
            let status = match node {
                Some(node) => asking.node(node, request, STATUS_WITHIN).await,
                None => asking.leader(partition, request, STATUS_WITHIN).await,
            };
            status.is_some_and(|it| it.usage.iter().all(|rule| rule.holes == 0))
        })
    }
}
