//! One partition's history and sink backlogs, for a backup by partition. The request says everything, so any node can serve it, and a failed
//! part can be repeated alone.

use bytes::Bytes;
use futures::future::BoxFuture;
use magpie_backup::{Group, Header, Progress, Section, Writer};
use magpie_history::Span;
use magpie_state::{ClusterId, PartitionId, Position};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::history::Export;
use super::{BackupError, Backups, send, spool};

/// The most parts that a node sends at once. Each holds a few MiB.
pub(super) const CONCURRENT_MAX: usize = 32;

/// Names a part by the header and the manifest of its backup.
#[derive(Debug, Clone, Copy)]
pub struct WantedPart {
    /// The cluster that the backup is from.
    pub cluster: ClusterId,
    /// When it began, in Unix milliseconds.
    pub started_ms: u64,
    /// Whether it has only the backlogs of sinks.
    pub omits_history: bool,
    /// The partition.
    pub partition: PartitionId,
    /// The log index at which the backup's base ends; `None` for a full backup.
    pub base_index: Option<u64>,
    /// The log index at which the backup ends.
    pub index: u64,
}

/// A part that is ready to [`run`](Self::run).
pub struct HistoryPart {
    backups: Backups,
    wanted: WantedPart,
    _permit: OwnedSemaphorePermit,
}

impl Backups {
    /// Reserves this node for a part.
    ///
    /// # Errors
    /// [`BackupError::Refused`], [`BackupError::Unavailable`].
    pub fn part(&self, wanted: WantedPart) -> Result<HistoryPart, BackupError> {
        if self.control.state(|state| state.cluster()) != Some(wanted.cluster)
            || wanted.partition.0 >= self.partitions.count()
        {
            return Err(BackupError::Refused(
                "the backup is of another cluster: check that the address reaches only one",
            ));
        }
        let permit = self.parts.clone().try_acquire_owned();
        let permit = permit.map_err(|_| {
            BackupError::Unavailable(format!(
                "the node is sending {CONCURRENT_MAX} parts already"
            ))
        })?;
        Ok(HistoryPart {
            backups: self.clone(),
            wanted,
            _permit: permit,
        })
    }
}

impl HistoryPart {
    /// Sends the part to `output`, the newest messages first, as [`Backup::run`](super::Backup::run) sends a backup.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub fn run(self, output: mpsc::Sender<Bytes>) -> BoxFuture<'static, Result<(), BackupError>> {
        Box::pin(async move {
            self.backups
                .deliver(&output, Box::pin(self.send(&output)))
                .await
                .map(drop)
        })
    }

    async fn send(&self, output: &mpsc::Sender<Bytes>) -> Result<u64, BackupError> {
        let WantedPart {
            started_ms,
            omits_history,
            partition,
            base_index,
            index,
            ..
        } = self.wanted;
        send(output, magpie_backup::preamble()).await?;
        let span = Span {
            above: base_index.map_or(0, |it| Position::end_of(it.min(index)).0),
            upto: Position::end_of(index).0,
        };
        let export = Export::list(
            self.backups.clone(),
            [(partition, span)].into_iter(),
            omits_history,
        )
        .await?;
        send(
            output,
            magpie_backup::progress_note(Progress {
                history_bytes: export.bytes(),
                ..Progress::default()
            }),
        )
        .await?;
        let header = Header {
            part: Some(partition),
            ..self.backups.header(started_ms, omits_history)
        };
        let writer = spool::blocking(move || {
            let mut writer = Writer::new(Vec::new(), &header)?;
            writer.section(Section {
                group: Group::Partition(partition),
                index,
                term: 0,
            })?;
            Ok(writer)
        });
        export.send(writer.await?, true, output).await
    }
}
