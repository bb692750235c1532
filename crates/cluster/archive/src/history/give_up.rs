//! An operator's order to stop waiting for missing history and payload files.
//!
//! The order is not replicated, and deletes nothing. Each replica only marks the files that it
//! lacks now, and repair then drops what no replica has. So it cannot affect a later incident.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use magpie_partitions::Error;
use magpie_partitions::groups::Groups;
use tonic::Status;

use super::History;
use crate::proto;
use crate::replica::Archive;

const LOG: &str = "magpie_cluster::history::give_up";

const ANSWER_WITHIN: Duration = Duration::from_secs(5);

impl History {
    /// Declares the missing files of all reachable nodes lost, and returns their partitions.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if one of those nodes does not confirm it.
    pub fn give_up_files(&self) -> BoxFuture<'_, Result<BTreeSet<u32>, Error>> {
        Box::pin(async move {
            let calls = &self.partitions.calls;
            let mut nodes = self.members.reachable_others();
            nodes.push(self.partitions.local.node);
            let order = |node| calls.node(node, proto::GiveUpFilesRequest {}, ANSWER_WITHIN);
            let mut partitions = BTreeSet::new();
            for reply in join_all(nodes.into_iter().map(order)).await {
                let reply = reply.or(Err(Error::NotProposed(
                    "a node does not respond; only the others have given up their missing files",
                )))?;
                partitions.extend(reply.partitions);
            }
            Ok(partitions)
        })
    }
}

pub(crate) async fn serve(
    groups: &Groups,
    _: proto::GiveUpFilesRequest,
) -> Result<proto::GiveUpFilesReply, Status> {
    let mut partitions = Vec::new();
    for (partition, group) in groups.partitions() {
        let payloads = group.lacks_payloads().await && group.give_up_payloads();
        let history = Archive::of(groups, partition).is_some_and(|it| it.give_up_files());
        if payloads || history {
            tracing::warn!(target: LOG, %partition, payloads, history, "an operator has given up missing files");
            partitions.push(partition.0.into());
        }
    }
    Ok(proto::GiveUpFilesReply { partitions })
}
