//! Scrubs the shared log and store of the replicas that this node has dropped.
//!
//! A partition's erasures wait only for the members of its Raft group. So a replica that has left
//! its group, as when it was rebuilt elsewhere, may have missed any of them. A file records that a
//! scrub is due before the replica stops, which makes the scrub survive a crash.

use std::sync::Arc;
use std::time::Duration;

use magpie_failpoint::case;
use magpie_partitions::Fatal;
use magpie_storage::DataDir;
use tokio::time::Instant;

use crate::disk::Disk;
use crate::members::Members;

const LOG: &str = "magpie_cluster::control::replicas";

/// The file in the data directory. It is missing or empty unless a scrub is due.
const FILE: &str = "SCRUB";
/// The pause after a scrub is this multiple of its duration, so that a series of moves does not keep
/// the disk busy.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// Only the task that drops replicas marks and scrubs, so no mark is lost during a scrub.
pub(crate) struct Leftovers {
    members: Members,
    disk: Disk,
    not_before: Instant,
}

impl Leftovers {
    pub(crate) fn new(members: &Members, disk: &Disk) -> Self {
        Self {
            members: members.clone(),
            disk: disk.clone(),
            not_before: Instant::now(),
        }
    }

    /// Reads the mark of an earlier incarnation. Call it before the node answers pings.
    pub(crate) async fn load(&self) -> Result<(), Fatal> {
        let content = self.with_dir(|dir| dir.read_file(FILE)).await?;
        let is_due = content.is_some_and(|it| !it.is_empty());
        case!("a scrub resumes after a restart", is_due);
        self.members.holdings.set_scrub_due(is_due);
        Ok(())
    }

    /// Records durably that a scrub is due.
    pub(super) async fn mark(&self) -> Result<(), Fatal> {
        if !self.members.holdings.is_scrub_due() {
            self.with_dir(|dir| dir.write_file(FILE, b"due\n")).await?;
            self.members.holdings.set_scrub_due(true);
        }
        Ok(())
    }

    /// Scrubs the disk if that is due. Every replica that was stopped must have been erased.
    pub(super) async fn scrub(&mut self) -> Result<(), Fatal> {
        let began = Instant::now();
        if !self.members.holdings.is_scrub_due() || began < self.not_before {
            return Ok(());
        }
        let stop = &self.members.node.stop;
        match stop.run_until_cancelled(self.disk.scrub_disk()).await {
            Some(Ok(())) => {
                self.with_dir(|dir| dir.write_file(FILE, b"")).await?;
                self.members.holdings.set_scrub_due(false);
                self.not_before = Instant::now() + PAUSE_MAX.min(began.elapsed() * PAUSE_FACTOR);
                case!("a node scrubs its former replicas");
                tracing::info!(target: LOG, "the disk is cleared of former replicas");
            }
            Some(Err(error)) => {
                self.not_before = Instant::now() + RETRY_AFTER;
                tracing::warn!(
                    target: LOG,
                    error,
                    "cannot clear the disk of the messages of former replicas; the node retries, and receives no replica until then"
                );
            }
            None => {}
        }
        Ok(())
    }

    async fn with_dir<T: Send + 'static>(
        &self,
        work: fn(&DataDir) -> Result<T, magpie_storage::Error>,
    ) -> Result<T, Fatal> {
        let dir = Arc::clone(self.members.node.file.dir());
        let done = magpie_task::spawn_blocking(move || work(&dir)).await;
        let done = done.map_err(|error| Fatal::Disk(error.to_string()))?;
        done.map_err(|error| Fatal::Disk(error.to_string()))
    }
}
