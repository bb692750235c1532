//! Keeps erased messages out of a replica's history files. Each step takes a permit from `turns`, which merges and copies take too.

use std::sync::Arc;

use magpie_history::{Erased, Error, Rewrites, Series, SuspectRun, Suspects};
use magpie_partitions::Partitions;
use magpie_state::partition::SinkProgress;
use magpie_state::{Erasures, Position, Version};
use tokio::sync::{OwnedMutexGuard, Semaphore};

use super::{Archive, blocking, in_turn};

const LOG: &str = "magpie_cluster::partitions::archive::erasure";

impl Archive {
    /// Removes the messages of the erasures up to `upto` from all series, in memory and on disk, and everything below their floors. The
    /// log must be purged up to there. From data format 6 on, it leaves erased topics and users in old runs to [`erase_old`](Self::erase_old).
    ///
    /// Returns the progress to record once the rest of the disk is clear.
    pub async fn erase(
        &self,
        upto: Position,
        partitions: &Partitions,
        turns: &Arc<Semaphore>,
    ) -> Result<Erased, Error> {
        self.follow(upto.index()).await?;
        // This is read before any filter, so that no write leaves a trace unnoticed.
        let leaves_traces = self.announced() < upto.0;
        magpie_failpoint::case!("an erased user leaves traces on the disk", leaves_traces);
        self.abandon_fill().await;
        let (guard, series) = (
            Arc::clone(&self.following).lock_owned().await,
            self.stored_series(),
        );
        blocking(move || {
            let _guard = guard;
            let mut buffering = series.iter().filter(|(_, it)| it.buffered().above < upto.0);
            buffering.try_for_each(|(_, it)| it.flush())
        })
        .await?;
        // Dropped history goes too. And a push event or dead letter that a sink has delivered may quote an erased message.
        let series = self.stored_series();
        in_turn(turns, move || {
            series.iter().try_for_each(|(_, it)| it.cut_at_floor())
        })
        .await?;

        let before = self.store.erased();
        let (erasures, requested_ms) = self.group.with_state(|state| {
            let pending = state.pending_erasures();
            let batch = pending
                .above(Position(before.recent))
                .take_while(|(at, _)| *at <= upto);
            let deferred =
                batch.filter(|(_, it)| it.erasure.is_deferrable() && it.erasure.names_messages());
            let requested_ms = deferred
                .map(|(_, it)| it.at_ms)
                .min()
                .filter(|_| state.version() >= Version::DEFERRED_ERASURES);
            (pending.between(Position(before.recent), upto), requested_ms)
        });
        let recent_ms =
            u64::try_from(partitions.config.erasure_deadline().as_millis()).unwrap_or(u64::MAX);
        let from_ms = requested_ms.map_or(0, |it| it.saturating_sub(recent_ms));
        let leaves_old = self
            .remove(erasures, from_ms, partitions, turns, |_| async {})
            .await?;
        // The partition does not wait for a replica that has just joined. If it has forgotten an erasure meanwhile, this discards the files.
        self.follow(upto.index()).await?;
        let old = if leaves_old || leaves_traces || before.old < before.recent {
            before.old
        } else {
            upto.0
        };
        Ok(Erased {
            recent: upto.0,
            old,
        })
    }

    /// The position up to which the erasures are ready for [`erase_old`](Self::erase_old): this
    /// replica has completed their batches, and their traces are no longer needed.
    pub fn erasable_old(&self) -> u64 {
        self.store.erased().recent.min(self.announced())
    }

    fn announced(&self) -> u64 {
        self.group
            .with_state(|it| it.pending_erasures().announced().0)
    }

    /// Rewrites the old runs for all erasures that are ready, and records that. `pause` gets the size of each run.
    pub async fn erase_old<F: Future<Output = ()>>(
        &self,
        partitions: &Partitions,
        turns: &Arc<Semaphore>,
        pause: impl Fn(u64) -> F,
    ) -> Result<(), Error> {
        let old = self.store.erased().old;
        let upto = self.erasable_old();
        // A fill that began before the announcement would write traces.
        self.abandon_fill().await;
        let erasures = self.group.with_state(|state| {
            let completed = state
                .pending_erasures()
                .above(Position(old))
                .take_while(|(at, _)| at.0 <= upto);
            completed
                .map(|(at, it)| (at, &it.erasure))
                .filter(|(_, it)| it.is_deferrable())
                .collect()
        });
        self.remove(erasures, 0, partitions, turns, pause).await?;
        // As after a batch.
        self.follow(0).await?;
        let store = Arc::clone(&self.store);
        blocking(move || store.set_erased(Erased::upto(upto))).await
    }

    /// Rewrites the runs that have erased messages. For topics and users, it leaves out the runs of history that end before `from_ms`, and
    /// returns whether there are any.
    async fn remove<F: Future<Output = ()>>(
        &self,
        erasures: Erasures,
        from_ms: u64,
        partitions: &Partitions,
        turns: &Arc<Semaphore>,
        pause: impl Fn(u64) -> F,
    ) -> Result<bool, Error> {
        let mut leaves_old = false;
        for (id, series) in self.stored_series() {
            let from_ms = SinkProgress::sink_of_series(id).map_or(from_ms, |_| 0);
            let (owned, erasures) = (Arc::clone(&series), erasures.clone());
            let (suspects, has_old) =
                in_turn(turns, move || suspect_runs(&owned, &erasures, from_ms)).await?;
            leaves_old |= has_old;
            for suspect in suspects {
                let (series, rewrites) = (Arc::clone(&series), rewrites(partitions, 0));
                pause(in_turn(turns, move || series.erase_in(suspect, rewrites)).await?).await;
            }
            in_turn(turns, move || series.finish_erasure()).await?;
        }
        if self.lacks_files() {
            // The erasures stay pending, so that they also apply to a file that comes back.
            return Err(Error::Incomplete);
        }
        Ok(leaves_old)
    }

    fn stored_series(&self) -> Vec<(u64, Arc<Series>)> {
        Vec::from_iter(
            self.store
                .ids()
                .into_iter()
                .map(|id| (id, self.store.series(id))),
        )
    }

    /// Deletes all series if the partition has forgotten an erasure that this replica has not completed. That happens if it was no member
    /// at the time. Its files may have erased messages that nothing names any more, so it copies them again.
    pub(super) async fn discard_if_stale(
        &self,
        following: OwnedMutexGuard<()>,
    ) -> Result<OwnedMutexGuard<()>, Error> {
        let progress = self.group.with_state(|it| it.pending_erasures().progress());
        let forgotten = progress.forgotten.0;
        if self.store.is_clear_of(Erased {
            recent: forgotten,
            old: progress.cleared.0,
        }) {
            return Ok(following);
        }
        if !self.store.ids().is_empty() {
            tracing::info!(target: LOG, group = %self.group.group(), "this replica has missed an erasure, and copies its history again");
        }
        let store = Arc::clone(&self.store);
        // The copies may bring traces, which need a pass of their own.
        let cleared = Erased {
            recent: forgotten,
            old: forgotten.min(self.announced()),
        };
        blocking(move || store.discard(cleared).map(|()| following)).await
    }
}

/// When the batches rewrite the files of a series whose messages can be deleted for `edit_within_s`.
pub(crate) fn rewrites(
    Partitions { config, clock, .. }: &Partitions,
    edit_within_s: u64,
) -> Rewrites {
    Rewrites {
        // It decides only the size of files, and deletes nothing.
        now_ms: clock.now_ms(),
        expire_every_ms: config.expiry_period_ms(),
        erase_every_ms: config.erasure_period_ms(),
        deletable_ms: edit_within_s * 1000,
        end_mask: Position::end_of(0).0,
    }
}

/// Also returns whether the series has a run that ends before `from_ms`.
fn suspect_runs(
    series: &Series,
    erasures: &Erasures,
    from_ms: u64,
) -> Result<(Vec<SuspectRun>, bool), Error> {
    let has_old = series
        .view()
        .runs()
        .any(|it| it.messages > 0 && it.latest_ms < from_ms);
    let suspects = Suspects {
        messages: erasures.first_messages(),
        topics: erasures.whole_topics(),
        senders: erasures.senders(),
        from_ms,
        expired_ms: erasures.expired_ms(),
    };
    Ok((series.suspect_runs(&suspects)?, has_old))
}
