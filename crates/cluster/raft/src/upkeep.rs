//! Background work on a replica's checkpoint: it verifies and compacts payload files, and clears the staging slot after a start or a failed transfer.
//! It also splits the long rows of earlier releases. The cluster's crates decide when to repair and to scrub.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magpie_state::{Position, StateMachine};
use tokio::time::Instant;

use super::driver::AppliedState;
use super::group::RaftGroup;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The shortest pause after a compaction. It is otherwise as long as the compaction took, which leaves the disk to the log.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const RETRY_AFTER: Duration = Duration::from_secs(10);
const FIND_MISSING_EVERY: Duration = Duration::from_secs(60);
/// Bytes of records that one step verifies.
const VERIFY_BYTES: usize = 16 << 20;

/// Never returns.
pub(super) async fn run<M: StateMachine>(shared: Arc<AppliedState<M>>, group: crate::GroupId) {
    let mut searched = Instant::now();
    loop {
        let began = Instant::now();
        if began - searched >= FIND_MISSING_EVERY {
            searched = began;
            find_missing_files(&shared).await;
        }
        match step(&shared).await {
            Ok(true) => tokio::time::sleep(began.elapsed().max(PAUSE_MIN)).await,
            Ok(false) => magpie_task::tick(LOOK_EVERY).await,
            Err(error) => {
                tracing::warn!(%group, %error, "cannot reclaim the disk space of deleted messages; the node retries");
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
    }
}

async fn find_missing_files<M: StateMachine>(shared: &AppliedState<M>) {
    let mut records = shared.records();
    // It fails only if it panics, which ends the process.
    let _ = magpie_task::spawn_blocking(move || records.find_missing_files()).await;
}

/// Returns whether more may be due. It never queues for the checkpoint's lock, where it would hold up others behind a backup.
async fn step<M: StateMachine>(shared: &AppliedState<M>) -> io::Result<bool> {
    let checkpoint = Arc::clone(&shared.checkpoint);
    if let Ok(mut is_used) = Arc::clone(&shared.staging).try_lock_owned()
        && *is_used
        && let Ok(checkpoint) = Arc::clone(&checkpoint).try_read_owned()
    {
        magpie_failpoint::case!("an abandoned snapshot is cleared");
        blocking(move || checkpoint.drop_replaced().map(|()| *is_used = false)).await?;
    }
    let mut records = shared.records();
    let is_verifying = records.is_verification_due();
    if is_verifying {
        let verifying = magpie_task::spawn_bulk(move || records.verify(VERIFY_BYTES));
        verifying.await.map_err(io::Error::other)?;
    }
    if !checkpoint.try_read().is_ok_and(|it| it.is_compaction_due()) {
        return Ok(split_coarse_rows(shared).await? || is_verifying);
    }
    if let Ok(mut checkpoint) = checkpoint.try_write_owned() {
        blocking(move || checkpoint.compact()).await?;
    }
    Ok(true)
}

/// Returns whether it has split any. That takes disk space, so it pauses while space is short.
async fn split_coarse_rows<M: StateMachine>(shared: &AppliedState<M>) -> io::Result<bool> {
    let is_due = shared
        .checkpoint
        .try_read()
        .is_ok_and(|it| it.has_coarse_rows());
    if is_due
        && shared.has_disk_space()
        && let Ok(mut checkpoint) = Arc::clone(&shared.checkpoint).try_write_owned()
        && let Some(_turn) = shared.turns.checkpoint().await
    {
        blocking(move || checkpoint.split_coarse_rows()).await?;
        return Ok(true);
    }
    Ok(false)
}

impl<M: StateMachine> RaftGroup<M> {
    /// Durably stores intact copies of records that are [damaged](Self::damaged) or missing. Returns how many the state still needed.
    ///
    /// # Errors
    /// The disk fails.
    pub async fn repair(&self, mut records: Vec<(Position, Bytes)>) -> io::Result<usize> {
        let mut checkpoint = Arc::clone(&self.inner.shared.checkpoint)
            .write_owned()
            .await;
        // Under the lock, so that a later deletion is left to a later checkpoint.
        self.with_state(|state| records.retain(|(position, _)| state.holds_record(*position)));
        let count = records.len();
        blocking(move || checkpoint.repair(records).map(|()| count)).await
    }

    /// The positions and lengths of at most `count_max` damaged records that the state needs.
    pub fn damaged(&self, count_max: usize) -> Vec<(Position, u32)> {
        let records = self.inner.shared.records();
        self.with_state(|state| records.damaged(count_max, |it| state.holds_record(it)))
    }

    /// Reads about `bytes_max` bytes of the records in payload files, so that [damage](Self::damaged) is found. Returns where to continue
    /// and the bytes read; `None` at the end.
    pub async fn verify_payloads(
        &self,
        from: Position,
        bytes_max: usize,
    ) -> Option<(Position, usize)> {
        let mut records = self.inner.shared.records();
        let reading = magpie_task::spawn_blocking(move || {
            let (_, damaged) = records.usage();
            let read = records.read_from(from, bytes_max);
            magpie_failpoint::case!("verification finds damage", records.usage().1 > damaged);
            read
        });
        reading.await.ok()?
    }

    /// Whether a record that could not be read is only absent, and its file may come back.
    #[must_use]
    pub fn may_return(&self, position: Position, error: &io::Error) -> bool {
        self.inner.shared.records().may_return(position, error)
    }

    /// Looks for missing payload files now. Returns whether any is missing or known to be damaged.
    pub async fn lacks_payloads(&self) -> bool {
        find_missing_files(&self.inner.shared).await;
        self.payload_usage().1 > 0
    }

    /// Declares the payload files lost that are damaged now. Returns whether there are any.
    pub fn give_up_payloads(&self) -> bool {
        self.inner.shared.records().give_up()
    }

    /// The length of this replica's payload files, and the number of those that are damaged.
    pub fn payload_usage(&self) -> (u64, usize) {
        self.inner.shared.records().usage()
    }

    /// Overwrites what the payload files have of the records that the last checkpoint has deleted. The store has their topics until it
    /// is rewritten.
    ///
    /// # Errors
    /// The disk fails.
    pub async fn scrub(&self) -> io::Result<()> {
        let checkpoint = &self.inner.shared.checkpoint;
        let steps = checkpoint.read().await.scrub_steps();
        for step in steps {
            let mut checkpoint = Arc::clone(checkpoint).write_owned().await;
            blocking(move || checkpoint.scrub(&step)).await?;
        }
        Ok(())
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    magpie_task::spawn_bulk(work)
        .await
        .map_err(io::Error::other)?
}
