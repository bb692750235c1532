//! Starts archives for the control plane, and reports what they store before it moves a replica.

use std::time::Duration;

use futures::future::BoxFuture;
use magpie_control::{Archives, Hole};
use magpie_history::{Span, StoreFiles};
use magpie_partitions::Partitions;
use magpie_partitions::groups::{Extension, Groups};
use magpie_partitions::query::unavailable;
use magpie_partitions::replica_task::Partition;
use magpie_raft::RawAccess;
use magpie_state::{NodeId, PartitionId};
use tonic::Status;

use crate::history::completeness::Completeness;
use crate::proto;
use crate::replica::Archive;
use crate::replica::serve::{archive_of, follow};

/// The timeout of a replica's report on its history.
const STATUS_WITHIN: Duration = Duration::from_secs(2);

/// The archives of all replicas, as the control plane uses them.
pub struct ReplicaArchives(pub Partitions);

impl Archives for ReplicaArchives {
    fn start(&self, group: Partition, access: RawAccess, files: StoreFiles) -> Extension {
        Archive::start(group, access, files)
    }

    fn holes(&self, partition: PartitionId) -> Option<Vec<Hole>> {
        Archive::of(&self.0.groups, partition).map(|it| it.holes())
    }

    fn can_fill(&self, partition: PartitionId, hole: Option<&Hole>) -> bool {
        let all = Archive::of(&self.0.groups, partition).map(|it| it.all());
        all.into_iter().flatten().any(|it| {
            let view = it.series.view();
            match hole {
                Some(hole) => hole.series == it.spec.id && view.first_piece(hole.span).is_some(),
                None => view.runs().next().is_some(),
            }
        })
    }

    fn file_bytes(&self, partition: PartitionId) -> u64 {
        let all = Archive::of(&self.0.groups, partition).map(|it| it.all());
        let views = all.into_iter().flatten().map(|it| it.series.view());
        views
            .map(|it| it.runs().map(|run| run.bytes).sum::<u64>())
            .sum()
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
        let calls = &self.0.calls;
        Box::pin(async move {
            let status = match node {
                Some(node) => calls.node(node, request, STATUS_WITHIN).await,
                None => calls.leader(partition, request, STATUS_WITHIN).await,
            };
            status.is_ok_and(|it| !it.lacks_payloads && it.usage.iter().all(|rule| rule.holes == 0))
        })
    }
}

/// Reports the rules that the local replica has, and what it stores for them and for sinks.
pub(crate) async fn serve_status(
    groups: &Groups,
    request: proto::HistoryStatusRequest,
) -> Result<proto::HistoryStatusReply, Status> {
    let archive = archive_of(groups, request.partition)?;
    let revision = archive.group.with_state(|state| state.history().revision());
    follow(&archive, archive.group.applied()).await?;
    let rules = archive.dated_rules().await.map_err(unavailable)?;
    let lacks_payloads = archive.group.lacks_payloads().await;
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
        lacks_payloads,
    })
}
