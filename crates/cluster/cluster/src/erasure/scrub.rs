//! Clears this node's disk of the messages whose erasures the partitions' leaders have released.
//!
//! Each replica writes a checkpoint, purges its log, overwrites the deleted messages in its payload files, and rewrites its history
//! files. The log's segments and the store are shared by all
//! replicas, so they are scrubbed once for all that are ready at about the same time.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use magpie_archive::history::maintain::collect_garbage;
use magpie_archive::replica::{Archive, blocking};
use magpie_partitions::replica_task::Partition;
use magpie_state::Position;
use magpie_task::Backoff;
use tokio::time::Instant;

use super::Eraser;
use crate::membership_files;

const LOOK_EVERY: Duration = Duration::from_millis(200);
const IDLE_LOOK_EVERY: Duration = Duration::from_secs(1);
/// Replicas that are ready wait at most this long for the others.
const GATHER_WITHIN: Duration = Duration::from_secs(5);

/// A replica whose log and checkpoint no longer have the messages of the erasures up to a position.
type Ready = (Partition, Arc<Archive>, Position);

/// The wait of the replicas that are ready for the others.
#[derive(Default)]
struct Gathering {
    since: Option<Instant>,
}

impl Gathering {
    /// Whether to scrub now. A replica stops being ready for a moment at each further release, which must not restart the wait.
    fn is_complete(&mut self, is_any_ready: bool, are_more_coming: bool, now: Instant) -> bool {
        let waits = are_more_coming
            && (!is_any_ready || now - *self.since.get_or_insert(now) < GATHER_WITHIN);
        if !waits {
            self.since = None;
        }
        is_any_ready && !waits
    }
}

impl Eraser {
    /// Never returns.
    pub(super) async fn scrub(&self) {
        let (mut gathering, mut pause) = (Gathering::default(), IDLE_LOOK_EVERY);
        loop {
            magpie_task::tick(pause).await;
            let (ready, are_more_coming) = self.prepare_replicas().await;
            pause = if are_more_coming {
                LOOK_EVERY
            } else {
                IDLE_LOOK_EVERY
            };
            if !gathering.is_complete(!ready.is_empty(), are_more_coming, Instant::now()) {
                continue;
            }
            if let Err(error) = self.clear_disk(ready).await {
                magpie_metrics::ERASURE_SCRUB_FAILURES_TOTAL.increment(1);
                tracing::warn!(
                    error,
                    "cannot remove erased messages from the disk; they stay hidden, and the node retries"
                );
                Backoff::Rare.pause().await;
            }
        }
    }

    /// Advances the checkpoints and purges. Returns the replicas that are ready, and whether others will be soon.
    async fn prepare_replicas(&self) -> (Vec<Ready>, bool) {
        let (mut ready, mut are_more_coming) = (Vec::new(), false);
        for (partition, group) in self.partitions.groups.partitions() {
            let (progress, is_due) = group.with_state(|state| {
                (
                    state.pending_erasures().progress(),
                    self.partitions
                        .config
                        .due_erasures(state, &self.partitions.clock)
                        .is_some(),
                )
            });
            are_more_coming |= is_due;
            let archive = Archive::of(&self.partitions.groups, partition);
            if let Some(archive) =
                archive.filter(|it| it.store.erased().recent < progress.released.0)
            {
                match group
                    .discard(progress.released.index(), progress.released_at)
                    .await
                {
                    true => ready.push((group, archive, progress.released)),
                    false => are_more_coming = true,
                }
            }
        }
        (ready, are_more_coming)
    }

    async fn clear_disk(&self, ready: Vec<Ready>) -> Result<(), String> {
        let (began, mut rewritten, mut result) = (Instant::now(), Vec::new(), Ok(()));
        // A replica whose files fail must not hold up the others.
        for (group, archive, upto) in ready {
            if let Err(error) = scrub_checkpoint(&group, &archive, upto).await {
                result = Err(error.to_string());
                continue;
            }
            let owned = Arc::clone(&archive);
            let collected = blocking(move || collect_garbage(&owned)).await;
            match collected.and(archive.erase(upto, &self.partitions, &self.rewrites).await) {
                Ok(erased) => rewritten.push((archive, erased)),
                Err(error) => result = Err(error.to_string()),
            }
        }
        if rewritten.is_empty() {
            return result;
        }
        self.disk.scrub_disk().await?;
        let replicas = rewritten.len();
        for (archive, erased) in rewritten {
            let recorded = blocking(move || archive.store.set_erased(erased)).await;
            recorded.map_err(|error| error.to_string())?;
        }
        magpie_metrics::ERASURE_SCRUBS_TOTAL.increment(1);
        tracing::info!(
            replicas,
            took_ms = began.elapsed().as_millis(),
            "erased messages removed from the disk"
        );
        result
    }
}

/// The files of memberships have nothing of a message, so most batches leave them alone.
async fn scrub_checkpoint(group: &Partition, archive: &Archive, upto: Position) -> io::Result<()> {
    let done = Position(archive.store.erased().recent);
    let clears_memberships = group.with_state(|state| {
        let pending = state.pending_erasures().above(done);
        let mut batch = pending.take_while(|(at, _)| *at <= upto);
        batch.any(|(_, it)| it.erasure.clears_memberships())
    });
    if clears_memberships {
        membership_files::scrub(group).await?;
    }
    group.scrub().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stuck_partition_does_not_hold_up_one_that_keeps_releasing_batches() {
        let (mut gathering, start) = (Gathering::default(), Instant::now());
        assert!(!gathering.is_complete(true, true, start));
        assert!(!gathering.is_complete(false, true, start + GATHER_WITHIN / 2));
        let end = start + GATHER_WITHIN;
        assert!(gathering.is_complete(true, true, end));
        assert!(!gathering.is_complete(true, true, end), "a new wait");
        assert!(gathering.is_complete(true, false, end));
        assert!(!gathering.is_complete(false, false, end));
    }
}
