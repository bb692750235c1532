//! One node's part in a backup: it pauses its outboxes, pins checkpoints and reads their rows, as the coordinator requests.
//!
//! A [`Source`] lives as long as the coordinator's call, which HTTP/2 keep-alive pings end if the coordinator dies or stalls. Dropping it
//! releases everything.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use magpie_partitions::groups::Groups;
use magpie_partitions::interface::group_ids::CONTROL;
use magpie_partitions::replica_task::Partition;
use magpie_raft::PinnedCheckpoint;
use magpie_state::PartitionId;
use tokio::sync::OwnedMutexGuard;
use tonic::Status;

use crate::backup::Backups;
use crate::proto::backup_request::Step;
use crate::proto::{BackupPin, BackupReplica, BackupReply, BackupRow};

/// How long a new backup waits for the previous one to release this node.
const RELEASED_WITHIN: Duration = Duration::from_secs(2);
/// The longest outbox pause, as a multiple of the publish deadline. It bounds the growth of the outboxes.
const PAUSE_FACTOR: u32 = 3;
/// The number of checkpoints written at once. More would compete with the log for the disk.
const PINNING_MAX: usize = 2;

/// This node, reserved for one backup.
pub(crate) struct Source {
    backups: Backups,
    /// The pinned checkpoints, by Raft group.
    pins: HashMap<u32, PinnedCheckpoint>,
    _slot: OwnedMutexGuard<()>,
}

impl Source {
    /// Reserves this node. Fails with `ALREADY_EXISTS` if another backup uses it.
    pub(crate) async fn open(backups: Backups) -> Result<Self, Status> {
        let slot = Arc::clone(&backups.lock).lock_owned();
        let slot = tokio::time::timeout(RELEASED_WITHIN, slot).await;
        Ok(Self {
            _slot: slot.map_err(|_| Status::already_exists("another backup is running"))?,
            backups,
            pins: HashMap::new(),
        })
    }

    /// Carries out one step.
    pub(crate) async fn handle(&mut self, step: Step) -> Result<BackupReply, Status> {
        let mut reply = BackupReply::default();
        let backups = &self.backups;
        let groups = &self.backups.partitions.groups;
        match step {
            Step::List(_) => reply.replicas = current_replicas(groups),
            Step::Pause(true) => backups
                .pause
                .begin(backups.partitions.config.publish_deadline * PAUSE_FACTOR),
            Step::Pause(false) => backups.pause.end(),
            Step::Pin(wanted) => {
                let pins = wanted.pins.into_iter().map(|it| pin(groups, it));
                let pins = futures::stream::iter(pins.collect::<Vec<_>>());
                let pins: Vec<_> = pins.buffer_unordered(PINNING_MAX).try_collect().await?;
                self.pins.extend(pins);
            }
            Step::Read(group) => {
                let pinned = self.pins.get_mut(&group);
                let pinned =
                    pinned.ok_or_else(|| Status::invalid_argument("the group is not pinned"))?;
                (reply.index, reply.term) = (pinned.index, pinned.term);
                let rows = pinned.next().await.map_err(|error| failed(&error))?;
                reply.is_last = rows.is_none();
                let rows = rows.into_iter().flatten().map(|(key, value)| BackupRow {
                    key: key.into(),
                    value,
                });
                reply.rows = rows.collect();
                if reply.is_last {
                    self.pins.remove(&group);
                }
            }
        }
        backups.pinned.store(self.pins.len(), Ordering::Relaxed);
        Ok(reply)
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        self.backups.pause.end();
        self.backups.pinned.store(0, Ordering::Relaxed);
    }
}

/// The local partition replicas that have caught up.
fn current_replicas(groups: &Groups) -> Vec<BackupReplica> {
    let partitions = groups.partitions().into_iter();
    let current = partitions.filter_map(|(partition, _)| groups.current(partition));
    let replicas = current.map(|replica| BackupReplica {
        group: replica.group().0,
        is_leader: replica.is_leader(),
    });
    replicas.collect()
}

/// The current replica of a group that is a partition.
fn replica_of(groups: &Groups, group: u32) -> Option<Partition> {
    groups.current(PartitionId(u16::try_from(group.checked_sub(1)?).ok()?))
}

async fn pin(groups: &Groups, wanted: BackupPin) -> Result<(u32, PinnedCheckpoint), Status> {
    let gone = || Status::not_found("a replica has moved to another node");
    let pinned = if wanted.group == CONTROL.0 {
        groups.control().ok_or_else(gone)?.pin(wanted.index).await
    } else {
        replica_of(groups, wanted.group)
            .ok_or_else(gone)?
            .pin(wanted.index)
            .await
    };
    Ok((wanted.group, pinned.map_err(|error| failed(&error))?))
}

fn failed(error: &io::Error) -> Status {
    Status::aborted(error.to_string())
}
