//! Takes the history that a restore has left in its backup. See ADR 21.
//!
//! `magpie ctl restore-history` sends pieces through any node to each partition's leader. The other replicas copy them as they copy any hole.
//! The wait ends only when a majority has everything, so until then a piece that is lost with its node can be sent again.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all, try_join_all};
use magpie_history::Span;
use magpie_partitions::Error;
use magpie_partitions::groups::Groups;
use magpie_partitions::query::{partition_id, unavailable};
use magpie_partitions::replica_task::propose;
use magpie_state::partition::{
    HistoryCommand, HistoryFloor, HistoryGap, PartitionCommand, SinkProgress,
};
use magpie_state::{PartitionId, Position};
use prost::Message as _;
use tonic::Status;

use super::History;
use crate::proto::history_fill_reply::Outcome;
use crate::proto::history_fill_request::Step;
use crate::proto::{self, HistoryFillPage, HistoryFillRange, HistoryFillReply, HistoryFillRequest};
use crate::replica::serve::{archive_of, follow};
use crate::replica::{AnySeries, Archive, FREE_BYTES_MIN};

const LOG: &str = "magpie_cluster::history::fill";

/// The most ranges of one series in a status.
const MISSING_MAX: usize = 1000;
/// The timeout of one replica's report.
const STATUS_WITHIN: Duration = Duration::from_secs(2);

/// A partition that awaits history from a backup.
#[derive(Debug, Clone)]
pub struct AwaitedPartition {
    /// The partition.
    pub partition: PartitionId,
    /// The id of the backup's cluster.
    pub cluster: String,
    /// When the backup began, in Unix milliseconds.
    pub started_ms: u64,
}

impl History {
    /// Carries out one encoded step of `magpie ctl restore-history`, and returns the encoded reply.
    ///
    /// # Errors
    /// [`Error::Refused`] if it is malformed; [`Error::NotProposed`] if the partition does not respond. Repeating it is safe.
    pub fn fill(&self, request: Bytes) -> BoxFuture<'_, Result<Vec<u8>, Error>> {
        Box::pin(async move {
            let partitions = self.partitions.count();
            let request = HistoryFillRequest::decode(request)
                .ok()
                .filter(|it| it.partition < partitions.into());
            let request = request.ok_or_else(|| {
                Error::Refused(
                    "the body is not from `magpie ctl restore-history` of this release".to_owned(),
                )
            })?;
            let partition = PartitionId(request.partition as u16);
            let is_status = request.step.is_none();
            let mut reply = match request.step {
                Some(_) if request.partitions != u32::from(partitions) => reply(
                    Outcome::Refused,
                    "the number of partitions has changed".to_owned(),
                ),
                Some(Step::End(_)) if !self.is_replicated(partition).await => {
                    later("its other replicas are copying the history")
                }
                _ => self.fill_step(partition, request).await?,
            };
            reply.partitions = partitions.into();
            reply.nodes = self.members.reachable_others().len() as u64 + 1;
            reply.is_placing = is_status && self.members.is_placing();
            Ok(reply.encode_to_vec())
        })
    }

    /// The partitions that await history from a backup.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if one does not respond.
    pub fn awaited(&self) -> BoxFuture<'_, Result<Vec<AwaitedPartition>, Error>> {
        let of = async |partition: PartitionId| {
            let request = HistoryFillRequest {
                partition: partition.0.into(),
                ..Default::default()
            };
            let awaited = self.fill_step(partition, request).await?.awaited;
            Ok::<_, Error>(awaited.map(|it| AwaitedPartition {
                partition,
                cluster: it.cluster,
                started_ms: it.started_ms,
            }))
        };
        Box::pin(async move {
            Ok(try_join_all(Vec::from_iter(self.partitions.all().map(of)))
                .await?
                .into_iter()
                .flatten()
                .collect())
        })
    }

    /// Ends the wait of a partition. Repair then records a gap for what no replica has.
    ///
    /// # Errors
    /// As [`awaited`](Self::awaited).
    pub async fn give_up(
        &self,
        AwaitedPartition {
            partition, cluster, ..
        }: AwaitedPartition,
    ) -> Result<(), Error> {
        let request = HistoryFillRequest {
            partition: partition.0.into(),
            cluster,
            step: Some(Step::GiveUp(true)),
            partitions: 0,
        };
        self.fill_step(partition, request).await.map(drop)
    }

    /// Whether a replica on this node awaits history from a backup.
    pub fn is_awaited(&self) -> bool {
        let replicas = self.partitions.groups.partitions();
        replicas
            .iter()
            .any(|(_, group)| group.with_state(|state| state.history().awaited().is_some()))
    }

    async fn fill_step(
        &self,
        partition: PartitionId,
        request: HistoryFillRequest,
    ) -> Result<HistoryFillReply, Error> {
        let late = "a partition has no leader; repeat the request";
        self.partitions
            .calls
            .until_leader(partition, request, late)
            .await
    }

    /// Whether a majority of the replicas that the placement names have no hole.
    async fn is_replicated(&self, partition: PartitionId) -> bool {
        let placed = self
            .control
            .state(|state| state.placement().get(&partition).cloned())
            .unwrap_or_default();
        let request = proto::HistoryStatusRequest {
            partition: partition.0.into(),
            counts_awaited: true,
        };
        let calls = &self.partitions.calls;
        let reports = join_all(
            placed
                .iter()
                .map(|node| calls.node(*node, request, STATUS_WITHIN)),
        )
        .await;
        let complete = reports
            .iter()
            .flatten()
            .filter(|it| it.usage.iter().all(|series| series.holes == 0));
        complete.count() * 2 > placed.len()
    }
}

pub(crate) async fn serve(
    groups: &Groups,
    request: HistoryFillRequest,
) -> Result<HistoryFillReply, Status> {
    let partition = partition_id(request.partition)?;
    let archive = archive_of(groups, request.partition)?;
    follow(
        &archive,
        archive.group.read_index().await.map_err(unavailable)?,
    )
    .await?;
    let Some(awaited) = archive.group.with_state(|state| state.history().awaited()) else {
        return Ok(reply(
            if matches!(request.step, Some(Step::Page(_))) {
                Outcome::Skip
            } else {
                Outcome::Done
            },
            String::new(),
        ));
    };
    let cluster = awaited.cluster.to_string();
    let mut answer = match request.step {
        None => HistoryFillReply {
            missing: missing(&archive),
            ..Default::default()
        },
        Some(_) if request.cluster != cluster => reply(
            Outcome::Refused,
            format!("it awaits a backup of cluster {cluster}"),
        ),
        Some(Step::Page(page)) => take_page(&archive, page).await,
        Some(Step::Dropped(range)) => {
            take_dropped(
                &archive,
                HistoryFillRange {
                    upto: range.upto.min(awaited.upto.0),
                    ..range
                },
            )
            .await?
        }
        Some(Step::Lost(HistoryFillRange {
            series,
            above,
            upto,
            time_ms,
        })) if above < upto && upto <= awaited.upto.0 => {
            let gap = HistoryGap {
                above: Position(above),
                upto: Position(upto),
                until_ms: time_ms,
            };
            commit(&archive, HistoryCommand::Gap { rule: series, gap }).await?
        }
        Some(Step::Lost(_)) => HistoryFillReply::default(),
        // A replica that leaves does not wait for awaited history to be copied, so none may be leaving.
        Some(Step::End(_)) if !is_placed(groups, partition, &archive) => {
            later("its replicas are moving; start the nodes that are down")
        }
        Some(Step::End(_)) if !missing(&archive).is_empty() => {
            later("its leader is copying the history")
        }
        Some(Step::End(_)) => commit(&archive, HistoryCommand::EndWait).await?,
        Some(Step::GiveUp(_)) => {
            tracing::warn!(target: LOG, %partition, "an operator has given up the history that is not restored yet");
            commit(&archive, HistoryCommand::EndWait).await?
        }
    };
    answer.awaited = Some(proto::AwaitedHistory {
        cluster,
        started_ms: awaited.started_ms,
        nodes: awaited.nodes,
        upto: awaited.upto.0,
        unrecorded: awaited.unrecorded.0,
    });
    Ok(answer)
}

async fn take_page(archive: &Archive, page: HistoryFillPage) -> HistoryFillReply {
    let id = page.piece.map(|it| it.series);
    let Some(AnySeries { series, .. }) =
        archive.all().into_iter().find(|it| Some(it.spec.id) == id)
    else {
        return reply(Outcome::Skip, String::new());
    };
    if archive.store.free_bytes() < FREE_BYTES_MIN {
        return later("the disk of its leader is nearly full; add nodes or space");
    }
    let bytes = page.entries.len() as u64;
    match archive.fill(series, page).await {
        Ok(Outcome::Later) => later("another command is restoring it"),
        Ok(outcome) => {
            magpie_metrics::HISTORY_RESTORED_BYTES_TOTAL.increment(bytes);
            reply(outcome, String::new())
        }
        Err(error @ magpie_history::Error::Malformed) => reply(Outcome::Refused, error.to_string()),
        Err(error) => later(&format!("its leader cannot write history: {error}")),
    }
}

/// Raises the floor of a rule. A sink has delivered those messages, and continues behind them.
async fn take_dropped(
    archive: &Archive,
    range: HistoryFillRange,
) -> Result<HistoryFillReply, Status> {
    if SinkProgress::sink_of_series(range.series).is_some() {
        let page = HistoryFillPage {
            piece: Some(range),
            is_last: true,
            ..Default::default()
        };
        return Ok(take_page(archive, page).await);
    }
    let floor = HistoryFloor {
        index: Position(range.upto).index(),
        time_ms: range.time_ms,
    };
    commit(
        archive,
        HistoryCommand::Floor {
            rule: range.series,
            floor,
        },
    )
    .await
}

fn missing(archive: &Archive) -> Vec<HistoryFillRange> {
    let of_series = |it: AnySeries| {
        let holes = it.series.view().holes(Span {
            above: Position::end_of(it.spec.floor).0,
            upto: archive.awaited(),
        });
        let range = move |Span { above, upto }| HistoryFillRange {
            series: it.spec.id,
            above,
            upto,
            time_ms: 0,
        };
        holes.into_iter().rev().take(MISSING_MAX).map(range)
    };
    archive.all().into_iter().flat_map(of_series).collect()
}

fn is_placed(groups: &Groups, partition: PartitionId, archive: &Archive) -> bool {
    let placed = groups
        .control()
        .and_then(|it| it.with_state(|state| state.placement().get(&partition).cloned()));
    let members = archive.group.members();
    !members.is_joint
        && members.learners.is_empty()
        && placed.map(BTreeSet::from_iter) == Some(members.voters)
}

async fn commit(archive: &Archive, command: HistoryCommand) -> Result<HistoryFillReply, Status> {
    let index = propose(&archive.group, &PartitionCommand::History(command)).await;
    index
        .map(|_| HistoryFillReply::default())
        .ok_or_else(|| unavailable("the step may not be committed"))
}

fn later(reason: &str) -> HistoryFillReply {
    reply(Outcome::Later, reason.to_owned())
}

fn reply(outcome: Outcome, reason: String) -> HistoryFillReply {
    HistoryFillReply {
        outcome: outcome.into(),
        reason,
        ..Default::default()
    }
}
