//! Finds the archive that a request names, and reports what it stores. The control plane asks for that before it moves a replica.

use std::sync::Arc;

use magpie_history::Span;
use magpie_state::PartitionId;
use tonic::Status;

use super::Archive;
use crate::archive::completeness::Completeness;
use crate::groups::Groups;
use crate::proto;
use crate::query::{partition_id, unavailable};

crate::query!(HistoryStatusRequest -> HistoryStatusReply: history_status, serve_status);

/// Reports the rules that the local replica has, and what it stores for them and for sinks.
async fn serve_status(
    groups: &Groups,
    request: proto::HistoryStatusRequest,
) -> Result<proto::HistoryStatusReply, Status> {
    let archive = archive_of(groups, request.partition)?;
    let revision = archive.group.with_state(|state| state.history_revision());
    follow(&archive, archive.group.applied()).await?;
    let rules = archive.dated_rules().await.map_err(unavailable)?;
    let expected = Span {
        above: if request.counts_awaited {
            0
        } else {
            archive.awaited()
        },
        ..Span::ALL
    };
    let usage = archive.all().into_iter().map(|it| {
        let rule = rules.iter().find(|rule| rule.rule.id == it.spec.id);
        let view = it.series.view();
        proto::HistoryUsage {
            rule: it.spec.id,
            bytes: view.runs().map(|run| run.bytes).sum::<u64>()
                + it.series.buffered_bytes() as u64,
            floor_ms: rule.map_or(0, |it| {
                Completeness::of_rule(&it.rule, &it.extent, 0).complete_from_ms()
            }),
            has_gap: rule.is_some_and(|it| !it.extent.gaps.is_empty()),
            holes: view.holes(expected).len() as u64,
        }
    });
    Ok(proto::HistoryStatusReply {
        revision,
        usage: usage.collect(),
    })
}

/// The archive of the partition that a request names, if the local replica is current.
pub fn archive_of(groups: &Groups, partition: u32) -> Result<Arc<Archive>, Status> {
    let partition: PartitionId = partition_id(partition)?;
    let archive = Archive::of(groups, partition);
    archive.ok_or_else(|| {
        Status::failed_precondition("this node has no current replica of that partition")
    })
}

/// Waits until the replica has applied and archived a log index.
pub async fn follow(archive: &Archive, index: u64) -> Result<(), Status> {
    archive
        .group
        .wait_applied(index)
        .await
        .map_err(unavailable)?;
    archive.follow(index).await.map_err(unavailable)
}
