//! What placement needs from the replicas' archives, which hold history and the backlogs of sinks.
//!
//! The control plane opens and deletes their files together with a replica's log. Their contents
//! belong to `magpie_archive`, which depends on this crate and so implements a trait.

use std::path::{Path, PathBuf};

use futures::future::BoxFuture;
use magpie_history::{Span, StoreFiles};
use magpie_partitions::groups::Extension;
use magpie_partitions::replica_task::Partition;
use magpie_raft::RawAccess;
use magpie_state::partition::PartitionCommand;
use magpie_state::{NodeId, PartitionId};

/// A range of a history rule or of a sink's backlog that a replica lacks.
#[derive(Debug, Clone, Copy)]
pub struct Hole {
    /// The id of the series.
    pub series: u64,
    /// The missing positions.
    pub span: Span,
    /// Whether a restore has left the range in its backup, so that all replicas may lack it.
    pub is_awaited: bool,
}

/// Starts archives, and reports whether they are complete.
pub trait Archives: Send + Sync {
    /// Starts the archive of a replica. It runs until the replica stops.
    fn start(&self, group: Partition, access: RawAccess, files: StoreFiles) -> Extension;

    /// The history that the local replica lacks; `None` if it is not current.
    fn holes(&self, partition: PartitionId) -> Option<Vec<Hole>>;

    /// Whether the local replica has a part of another replica's hole, or any file of history if that is `None`.
    fn can_fill(&self, partition: PartitionId, hole: Option<&Hole>) -> bool;

    /// The length of the local replica's files.
    fn file_bytes(&self, partition: PartitionId) -> u64;

    /// Whether the replica on `node`, or the leader if that is `None`, confirms that it has no
    /// holes and no damaged payload file. History that is awaited from a backup is a hole only
    /// with `counts_awaited`.
    fn is_complete(
        &self,
        partition: PartitionId,
        node: Option<NodeId>,
        counts_awaited: bool,
    ) -> BoxFuture<'_, bool>;
}

/// The most bytes of the log that are searched behind the stored commit index, which lags by a few entries.
const UNAPPLIED_BYTES_MAX: usize = 64 << 20;

/// Refuses files that an incomplete copy or a missing volume may have left. Any other replica repairs itself from the rest of its group, but
/// the only one would give its history up.
pub(crate) async fn check_only_copy(
    group: &Partition,
    access: RawAccess,
    files: &StoreFiles,
) -> Result<(), &'static str> {
    let lacks_mark = files.has_runs_without_mark() && forgets_erasures(group, access).await;
    let first = group.log_range().start;
    group.with_state(|state| {
        if files.is_missing() && state.series().iter().any(|it| it.floor + 1 < first) {
            return Err("missing, although it has the only copy of history or of a sink's backlog: put it back. If it is lost, create it empty");
        }
        if lacks_mark {
            return Err(
                "its empty file erased-* is missing, so it may have erased messages: put that file back. If it is lost, restore from a \
                 backup, or empty the directory to give up its history",
            );
        }
        Ok(())
    })
}

/// Whether the only replica has forgotten an erasure, or will when it applies the rest of its log.
async fn forgets_erasures(group: &Partition, access: RawAccess) -> bool {
    // An unreadable entry stops the replica when it is applied.
    let unapplied = group.read_unapplied(access, UNAPPLIED_BYTES_MAX).await;
    let commands = unapplied.map(|it| it.commands).unwrap_or_default();
    let forgets = |(_, command): &(u64, _)| {
        matches!(
            PartitionCommand::decode(command),
            Ok(PartitionCommand::ForgetErasures { .. }
                | PartitionCommand::CompleteErasures { .. }
                | PartitionCommand::DeferErasures { .. })
        )
    };
    commands.iter().any(forgets)
        || group.with_state(|it| it.pending_erasures().progress().forgotten.0 > 0)
}

/// The directory of a partition's history files.
pub fn history_dir(data_dir: &Path, partition: PartitionId) -> PathBuf {
    data_dir.join("history").join(partition.to_string())
}
