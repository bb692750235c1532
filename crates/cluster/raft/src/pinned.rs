//! Pins a replica's checkpoint, and reads it as a snapshot would. Backups use this.
//!
//! While the pin lasts, the replica writes no checkpoint, purges its log no further, and installs no snapshot. It still applies entries.
//! So it cannot complete an erasure whose messages the pin has, and its state knows that erasure for as long as rows are read.

use std::io;
use std::time::Duration;

use magpie_state::StateMachine;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::group::RaftGroup;
use super::row::StoredRow;
use super::snapshot::AllRows;

/// The interval at which a checkpoint is requested. A request has no effect while an earlier checkpoint is still being written.
pub(super) const REQUEST_EVERY: Duration = Duration::from_millis(20);

type Chunk = io::Result<Option<Vec<StoredRow>>>;
/// Removes the erased messages from a chunk.
type Filter = Box<dyn Fn(&mut Vec<StoredRow>) + Send + Sync>;

/// A pinned checkpoint. The pin ends when the last row has been read, this value is dropped, or the group stops.
pub struct PinnedCheckpoint {
    /// The index of the last entry that the rows include.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// Starts the reading, so that a pin which waits for its turn buffers no rows.
    start: Option<oneshot::Sender<()>>,
    chunks: mpsc::Receiver<Chunk>,
    filter: Filter,
}

impl PinnedCheckpoint {
    /// Returns the next chunk of rows, which may be empty, or `None` at the end. Erased messages are left out, even if the erasure is
    /// later than the checkpoint.
    ///
    /// # Errors
    /// The disk fails, or the group has stopped.
    pub async fn next(&mut self) -> io::Result<Option<Vec<StoredRow>>> {
        if let Some(start) = self.start.take() {
            // If the task has ended, the channel below reports that.
            let _ = start.send(());
        }
        let mut chunk = self.chunks.recv().await.ok_or_else(stopped)??;
        chunk.iter_mut().for_each(&self.filter);
        Ok(chunk)
    }
}

impl<M: StateMachine> RaftGroup<M> {
    /// Waits for a checkpoint that includes the entry at `index`, and pins it. There is no timeout.
    ///
    /// # Errors
    /// The group stops first.
    pub async fn pin(&self, index: u64) -> io::Result<PinnedCheckpoint> {
        self.checkpoint_including(index).await?;
        let checkpoint = self.inner.shared.checkpoint.clone().read_owned().await;
        let last = checkpoint.meta().last_log_id;
        let (index, term) = last.map_or((0, 0), |last| (last.index, last.leader_id.term));
        let excerpt = Box::new(M::LogExcerpt::default());
        let rows = AllRows::new(checkpoint, self.inner.store.clone(), excerpt);
        let (start, started) = oneshot::channel();
        let (sender, chunks) = mpsc::channel(1);
        let stop = self.inner.stop.clone();
        let reading = read(rows, started, sender, stop.clone());
        magpie_task::spawn(stop.run_until_cancelled_owned(reading));
        let shared = self.inner.shared.clone();
        let filter = Box::new(move |rows: &mut Vec<StoredRow>| {
            shared.with_state(|state| rows.retain_mut(|(key, value)| state.filter_row(key, value)));
        });
        Ok(PinnedCheckpoint {
            index,
            term,
            start: Some(start),
            chunks,
            filter,
        })
    }

    /// Reads about `bytes_max` bytes of the rows with a prefix, after a key, from a checkpoint that includes the entry at `index`.
    ///
    /// # Errors
    /// The disk fails, or the group stops first.
    pub async fn stored_rows(
        &self,
        index: u64,
        prefix: &'static [u8],
        after: Vec<u8>,
        bytes_max: usize,
    ) -> io::Result<Vec<StoredRow>> {
        self.checkpoint_including(index).await?;
        let checkpoint = self.inner.shared.checkpoint.clone().read_owned().await;
        let read = move || checkpoint.rows().after(prefix, Some(&after), bytes_max);
        let rows = magpie_task::spawn_blocking(read)
            .await
            .map_err(|_| stopped())?;
        // A stopped replica may have been erased, which would look like the end of its rows.
        if self.is_stopped() {
            Err(stopped())
        } else {
            rows
        }
    }

    async fn checkpoint_including(&self, index: u64) -> io::Result<()> {
        self.wait_applied(index).await.map_err(|_| stopped())?;
        while self.checkpointed() < index {
            if self.is_stopped() {
                return Err(stopped());
            }
            self.checkpoint().await;
            tokio::time::sleep(REQUEST_EVERY).await;
        }
        Ok(())
    }
}

/// Holds the pin, and reads ahead of the consumer once it has started.
async fn read(
    mut rows: AllRows,
    started: oneshot::Receiver<()>,
    chunks: mpsc::Sender<Chunk>,
    stop: CancellationToken,
) {
    if started.await.is_err() {
        return;
    }
    loop {
        let Ok(read) = magpie_task::spawn_bulk(move || (rows.next(), rows)).await else {
            return;
        };
        let chunk;
        (chunk, rows) = read;
        // A stopped replica may have been erased during the read, which would look like the end of its rows.
        if stop.is_cancelled() {
            return;
        }
        let has_more = matches!(chunk, Ok(Some(_)));
        if chunks.send(chunk).await.is_err() || !has_more {
            return;
        }
    }
}

pub(super) fn stopped() -> io::Error {
    io::Error::other("the replica has stopped")
}
