//! Takes a backup of the running cluster. The node that receives the request coordinates it; `magpie_backup` has the file format.
//!
//! 1. The coordinator opens a [`source`] on every reachable node, which also keeps a second backup out.
//! 2. It pauses the removal of outbox batches, pins a current checkpoint of every group, and ends the pause ([`collect`]).
//! 3. It copies the rows into a [`spool`] file, which releases the pins. If a node fails or an outbox batch is lost, it starts again.
//! 4. It sends the file to the client. A slow client therefore holds no pin.
//! 5. It streams the [`history`] up to each checkpoint from the replicas to the client. That needs neither a pin nor disk space. An
//!    incremental backup begins where its [`base`] ends. For a backup by partition, the client asks for each [`part`] instead.
//!
//! Nothing here is replicated or stored under a name: a backup that is dropped, or whose coordinator dies, leaves nothing behind.

mod base;
mod collect;
mod history;
mod part;
pub(crate) mod source;
mod source_client;
pub(crate) mod source_server;
mod spool;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use magpie_backup::{Header, Progress};
use magpie_control::{ControlGroup, ControlPlane, Members};
use magpie_delivery::qos0::Qos0Buffers;
use magpie_delivery::sessions::Sessions;
use magpie_delivery::sessions::outbox::OutboxPause;
use magpie_partitions::Partitions;
use magpie_state::NodeId;
use magpie_state::control::{ControlCommand, ControlState, Slowness};
use magpie_task::Backoff;
use tokio::sync::{Semaphore, mpsc, watch};

use crate::Error;
use crate::erasure::Eraser;
pub use base::BackupBase;
use collect::{Attempt, Collected};
use history::Export;
pub use part::{HistoryPart, WantedPart};
use source_client::Sources;
use spool::Spool;

/// A recorded backup that is this far ahead was dated by a wrong clock.
const FUTURE_FROM_MS: u64 = 60_000;
/// How often the rows are collected before the backup fails.
const ATTEMPTS_MAX: usize = 5;
/// The interval of progress notes.
const NOTE_EVERY: Duration = Duration::from_millis(500);
/// A client that reads nothing for this long loses its backup, so that it cannot keep the spool file and block other backups.
const READ_WITHIN: Duration = Duration::from_secs(120);

/// Why a backup failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The named node takes part in another backup.
    #[error("another backup is running on {0}; try again when it has ended")]
    Busy(String),
    /// The coordinator cannot write its spool file.
    #[error("{0}")]
    Disk(String),
    /// The last attempt found a group without a quorum or replica, or missed an outbox batch. Or no replica has some history, or the node is
    /// stopping.
    #[error("{0}; `magpie ctl status` shows the state of the cluster")]
    Unavailable(String),
    /// The request does not fit the cluster as it is now.
    #[error("{0}")]
    Refused(&'static str),
    /// A node failed during the last attempt.
    #[error("{1}; try again when `magpie ctl nodes` shows a stable cluster")]
    Source(NodeId, String),
    /// The client has disconnected or stalled.
    #[error("the client stopped reading the backup")]
    Abandoned,
}

/// The backups of the cluster, and this node's part in the current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupStatus {
    /// When the newest recorded backup began, in milliseconds since the Unix epoch.
    pub last_ms: Option<u64>,
    /// The number of this node's checkpoints that are pinned.
    pub pinned: usize,
    /// The size of this node's spool file.
    pub spool_bytes: u64,
}

/// A backup that has reserved the nodes, and is ready to [`run`](Self::run). Dropping it releases them.
pub struct Backup {
    backups: Backups,
    sources: Sources,
    omits_history: bool,
    is_per_partition: bool,
    base: Option<BackupBase>,
}

/// Takes backups, and takes part in those of other nodes, one at a time. Cheap to clone.
#[derive(Clone)]
pub struct Backups {
    pub(crate) partitions: Partitions,
    control: ControlGroup,
    members: Members,
    eraser: Eraser,
    qos0: Qos0Buffers,
    pause: OutboxPause,
    /// Held by the backup that uses this node.
    lock: Arc<tokio::sync::Mutex<()>>,
    /// The number of pinned checkpoints.
    pinned: Arc<AtomicUsize>,
    /// The total size of the spool files.
    spool_bytes: Arc<AtomicU64>,
    /// One permit for each part that this node sends.
    parts: Arc<Semaphore>,
}

impl Backups {
    /// Creates the handle; it starts no task.
    pub(crate) fn new(
        partitions: &Partitions,
        plane: &ControlPlane,
        sessions: &Sessions,
        eraser: Eraser,
        qos0: Qos0Buffers,
    ) -> Self {
        Self {
            partitions: partitions.clone(),
            control: plane.control.clone(),
            members: plane.members.clone(),
            eraser,
            qos0,
            pause: sessions.pause.clone(),
            lock: Arc::default(),
            pinned: Arc::default(),
            spool_bytes: Arc::default(),
            parts: Arc::new(Semaphore::new(part::CONCURRENT_MAX)),
        }
    }

    /// Reserves the reachable nodes for a backup.
    ///
    /// # Errors
    /// [`BackupError::Busy`], [`BackupError::Disk`], [`BackupError::Unavailable`].
    pub fn begin(&self) -> BoxFuture<'_, Result<Backup, BackupError>> {
        Box::pin(async move {
            let available = self.partitions.outages().check_all();
            available.map_err(|it| BackupError::Unavailable(it.to_string()))?;
            // The spool file would keep all nodes reserved for as long as the disk takes.
            if self.members.slowness(self.partitions.local.node) == Some(Slowness::Disk) {
                let why = "this node has a slow or hung disk: take the backup at another node";
                return Err(BackupError::Disk(why.to_owned()));
            }
            Spool::check_free_space(self).await?;
            Ok(Backup {
                backups: self.clone(),
                sources: Sources::open(self).await?,
                omits_history: false,
                is_per_partition: false,
                base: None,
            })
        })
    }

    /// Records in the control group that a backup which began at `started_ms` is stored. An older time than the recorded one has no effect.
    ///
    /// # Errors
    /// [`Error::NotProposed`], [`Error::Unknown`] (safe to retry), [`Error::Stopping`].
    pub fn record(&self, started_ms: u64) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let control = &self.control;
            // A time in the future would silence the alert about old backups until then.
            let soon_ms = self.partitions.clock.now_ms() + FUTURE_FROM_MS;
            let is_correction = control.state(ControlState::last_backup_ms) > Some(soon_ms);
            let command = ControlCommand::RecordBackup {
                started_ms,
                is_correction,
            };
            let index = control.commit(command).await?;
            // The command is committed, so a slow local apply is not an error.
            let applied = control.wait_applied(index);
            let _ = tokio::time::timeout(self.partitions.config.publish_deadline, applied).await;
            Ok(())
        })
    }

    /// The header of a full backup in one file.
    fn header(&self, started_ms: u64, omits_history: bool) -> Header {
        self.control.state(|state| Header {
            release: env!("CARGO_PKG_VERSION").to_owned(),
            data_format: state.version(),
            cluster: state.cluster().unwrap_or_default(),
            partitions: state.settings().partitions,
            started_ms,
            omits_history,
            base: None,
            per_partition: false,
            is_import: false,
            id: None,
            why_full: None,
            part: None,
        })
    }

    /// Runs `sending`, and ends a failed output with a note that has the reason.
    async fn deliver(
        &self,
        output: &mpsc::Sender<Bytes>,
        sending: impl Future<Output = Result<u64, BackupError>>,
    ) -> Result<u64, BackupError> {
        let explained = async {
            let result = sending.await;
            if let Err(error) = &result
                && !matches!(error, BackupError::Abandoned)
            {
                let _ = send(output, magpie_backup::failure_note(&error.to_string())).await;
            }
            result
        };
        let result = tokio::select! {
            biased;
            result = explained => result,
            () = output.closed() => Err(BackupError::Abandoned),
            () = self.partitions.stop.cancelled() => Err(BackupError::Unavailable("the node is stopping".to_owned())),
        };
        if let Err(error) = &result {
            magpie_metrics::BACKUPS_FAILED_TOTAL.increment(1);
            tracing::warn!(%error, "backup failed");
        }
        result
    }

    /// The state of backups, for metrics and the API.
    pub fn status(&self) -> BackupStatus {
        BackupStatus {
            last_ms: self.control.state(ControlState::last_backup_ms),
            pinned: self.pinned.load(Ordering::Relaxed),
            spool_bytes: self.spool_bytes.load(Ordering::Relaxed),
        }
    }
}

impl Backup {
    /// Leaves out message history, or not. The backlogs of sinks are always included.
    #[must_use]
    pub fn omitting_history(self, omits_history: bool) -> Self {
        Self {
            omits_history,
            ..self
        }
    }

    /// Leaves out the history that a chain of backups has. If that chain cannot be continued, the backup is a full one: its header has no base.
    #[must_use]
    pub fn continuing(self, base: Option<BackupBase>) -> Self {
        Self { base, ..self }
    }

    /// Leaves all history and sink backlogs to the [parts](Backups::part).
    #[must_use]
    pub fn per_partition(self) -> Self {
        Self {
            is_per_partition: true,
            ..self
        }
    }

    /// Sends the backup file to `output`. It covers everything that was acknowledged before this call. Dropping the future or the receiver
    /// cancels the backup.
    ///
    /// # Errors
    /// See [`BackupError`]. The output then has no manifest.
    pub fn run(self, output: mpsc::Sender<Bytes>) -> BoxFuture<'static, Result<(), BackupError>> {
        Box::pin(async move {
            let backups = self.backups.clone();
            let bytes = backups
                .deliver(&output, Box::pin(self.send(&output)))
                .await?;
            tracing::info!(bytes, "backup sent");
            Ok(())
        })
    }

    /// Sends notes while the rows are collected, then the spool file, and then the history. Returns their size.
    async fn send(mut self, output: &mpsc::Sender<Bytes>) -> Result<u64, BackupError> {
        send(output, magpie_backup::preamble()).await?;
        let progress = watch::Sender::new(Progress::default());
        let note = || magpie_backup::progress_note(*progress.borrow());
        let notes = async {
            loop {
                tokio::time::sleep(NOTE_EVERY).await;
                // A client that is behind needs no further notes.
                let _ = output.try_send(note().into());
            }
        };
        let preparing = async {
            let Collected { writer, spans } = self.collect(&progress).await?;
            self.sources.close_remote();
            let spans = self.backups.partitions.all().zip(spans);
            let mut export = Export::list(self.backups.clone(), spans, self.omits_history).await?;
            if self.is_per_partition {
                export.clear();
            }
            progress.send_modify(|progress| progress.history_bytes = export.bytes());
            Ok::<_, BackupError>((writer, export))
        };
        let (writer, export) = tokio::select! {
            prepared = preparing => prepared?,
            never = notes => never,
        };
        send(output, note()).await?;
        let (spool, writer) = writer.continue_in(Vec::new());
        let spool = Arc::new(spool);
        let mut offset = 0;
        while offset < spool.bytes() {
            let chunk = Arc::clone(&spool).read_at(offset).await?;
            offset += send(output, chunk).await?;
        }
        drop(spool);
        Ok(offset + export.send(writer, false, output).await?)
    }

    /// Collects all rows in a spool file, in as many attempts as it takes.
    async fn collect(
        &mut self,
        progress: &watch::Sender<Progress>,
    ) -> Result<Collected, BackupError> {
        let started_ms = self.backups.partitions.clock.now_ms();
        let mut failed_nodes = Vec::new();
        let mut attempts = 0;
        loop {
            let attempt = Attempt {
                backups: &self.backups,
                sources: &mut self.sources,
                failed_nodes: &failed_nodes,
                started_ms,
                omits_history: self.omits_history,
                is_per_partition: self.is_per_partition,
                base: self.base.as_ref(),
                progress,
            };
            attempts += 1;
            let error = match attempt.run().await {
                Err(error) if attempts < ATTEMPTS_MAX => error,
                result => return result,
            };
            match error {
                BackupError::Source(node, _) => failed_nodes.push(node),
                BackupError::Unavailable(_) => {}
                _ => return Err(error),
            }
            tracing::info!(%error, "backup starts again");
            // Closing the sources releases their pauses and pins.
            self.sources = Sources::default();
            Backoff::Slow.pause().await;
            self.sources = Sources::open(&self.backups).await?;
        }
    }
}

/// Sends bytes to the client, and returns their number.
async fn send(output: &mpsc::Sender<Bytes>, bytes: Vec<u8>) -> Result<u64, BackupError> {
    let count = bytes.len() as u64;
    let sent = output.send_timeout(bytes.into(), READ_WITHIN).await;
    sent.map(|()| count).map_err(|_| BackupError::Abandoned)
}
