//! Message history across replicas. [`Archive`](crate::partitions::archive::Archive) writes each replica's files; this module does the rest.
//!
//! | module | runs on | job |
//! |---|---|---|
//! | `lead` | the leader | copies the rules from the control group, and raises the floors |
//! | `expiry` | the leader | chooses the floors |
//! | `maintain` | every replica | merges and deletes runs |
//! | `verify` | every node | finds damaged files |
//! | `repair` | every replica | fills holes from other replicas |
//! | `read` | any complete replica | serves pages and counts |
//! | `completeness` | any complete replica | works out which messages a reader may miss |
//! | `export` | any complete replica | serves backups |

mod clock;
pub(crate) mod completeness;
mod expiry;
pub(crate) mod export;
mod handle;
mod lead;
pub(crate) mod maintain;
pub(crate) mod read;
pub(crate) mod repair;
mod verify;
pub(crate) mod window;

use std::sync::Arc;

use magpie_history::Span;
use magpie_state::PartitionId;
use tokio::sync::Semaphore;
use tonic::Status;

use crate::control::{ControlGroup, Health};
use crate::partitions::Partitions;
use crate::partitions::archive::Archive;
use crate::partitions::groups::Groups;
use crate::partitions::query::{partition_id, unavailable};
use crate::proto;
use completeness::Completeness;

pub use handle::{History, HistoryUsage};

/// The background work on history. Cheap to clone.
#[derive(Clone)]
struct HistoryTasks {
    partitions: Partitions,
    control: ControlGroup,
    health: Health,
    rewrites: Arc<Semaphore>,
    clock: Arc<parking_lot::Mutex<clock::ExpiryClock>>,
}

impl HistoryTasks {
    /// Runs for each replica on this node, until the node stops.
    async fn run(self) {
        let Partitions { groups, stop, .. } = &self.partitions;
        groups.lead(stop, self.clone(), Self::lead);
        magpie_task::spawn(
            stop.clone()
                .run_until_cancelled_owned(self.clone().verify()),
        );
        groups
            .tend(stop, |partition, _| self.clone().maintain(partition))
            .await;
    }

    /// A partition's share of a budget.
    fn share_of(&self, bytes: u64) -> u64 {
        bytes
            / u64::from(
                self.control
                    .state(|state| state.settings().partitions.max(1)),
            )
    }
}

/// Reports the rules that the local replica has, and what it stores for them and for sinks.
pub(crate) async fn serve_status(
    groups: &Groups,
    request: proto::HistoryStatusRequest,
) -> Result<proto::HistoryStatusReply, Status> {
    let archive = archive_of(groups, request.partition)?;
    let revision = archive.group.with_state(|state| state.history_revision());
    follow(&archive, archive.group.applied()).await?;
    let rules = archive.dated_rules().await.map_err(unavailable)?;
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
            holes: view.holes(Span::ALL).len() as u64,
        }
    });
    Ok(proto::HistoryStatusReply {
        revision,
        usage: usage.collect(),
    })
}

pub(crate) fn archive_of(groups: &Groups, partition: u32) -> Result<Arc<Archive>, Status> {
    let partition: PartitionId = partition_id(partition)?;
    let archive = groups.archive(partition);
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

/// Runs file operations on a blocking thread.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, magpie_history::Error> + Send + 'static,
) -> Result<T, magpie_history::Error> {
    let done = magpie_task::spawn_blocking(work).await;
    // The task fails only when the runtime is shutting down.
    done.unwrap_or(Err(magpie_history::Error::Closed))
}
