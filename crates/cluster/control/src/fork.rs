//! Stops a node whose committed entries the cluster has lost, so that they can still be restored.

use magpie_partitions::Fatal;
use magpie_partitions::interface::group_ids::name_of;
use magpie_raft::{Fork, Registry};
use magpie_task::OpaqueArc;

use crate::identity_file::StoredIdentity;
use crate::this_node::ThisNode;

/// The start of the reason in `node.json`. It must not change, because a restore looks for it.
const FORKED: &str = "it has acknowledged writes that other nodes have lost";

/// Fences the data directory and stops the node if a group forks.
pub(crate) async fn stop_at_fork(node: OpaqueArc<ThisNode>, registry: Registry) {
    let mut fork = registry.fork();
    let found = async { *fork.wait_for(Option::is_some).await.ok()? };
    let Some(Some(Fork { group, node: other })) = node.stop.run_until_cancelled(found).await else {
        return;
    };
    let why = format!(
        "{FORKED}: {} has another log on node {other}. Some node's disk was rolled back, as by a \
         volume snapshot, and formed a majority without this node. This directory is intact: do \
         not delete it. To keep its writes, stop all nodes and run magpie restore --from-data-dir \
         with all their directories. To keep the others' later writes instead, replace this node. \
         Follow docs/guides/recovery.md#a-rollback-has-split-the-log",
        name_of(group)
    );
    node.fatal.trip(Fatal::Fenced(node.file.fence(&why)));
}

impl StoredIdentity {
    /// Whether the node stopped because the cluster went on without entries that it had committed.
    pub fn is_forked(&self) -> bool {
        self.fenced
            .as_ref()
            .is_some_and(|it| it.starts_with(FORKED))
    }
}
