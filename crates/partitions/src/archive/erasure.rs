//! Keeps erased messages out of a replica's history files.

use std::sync::Arc;

use magpie_history::{Error, Rewrites, Suspects};
use magpie_state::Position;
use tokio::sync::OwnedMutexGuard;

use super::Archive;

const LOG: &str = "magpie_cluster::partitions::archive::erasure";

impl Archive {
    /// Removes the messages of the erasures up to `upto` from all series, in memory and on disk, and everything below their floors. The
    /// log must be purged up to there. The caller holds `exclusive` to keep merges and copies away.
    pub async fn erase(
        &self,
        upto: Position,
        rewrites: Rewrites,
        exclusive: impl Send + 'static,
    ) -> Result<(), Error> {
        self.follow(upto.index()).await?;
        let all = || Vec::from_iter(self.store.ids().into_iter().map(|id| self.store.series(id)));
        let guard = Arc::clone(&self.following).lock_owned().await;
        let series = all();
        let flush = move || {
            let _guard = guard;
            let mut buffering = series.iter().filter(|it| it.buffered().above < upto.0);
            buffering.try_for_each(|it| it.flush())
        };
        let flushed = magpie_task::spawn_blocking(flush).await;
        flushed.map_err(|_| Error::Closed)??;

        let (series, above) = (all(), Position(self.store.erased()));
        let erasures = self
            .group
            .with_state(|state| state.erasures_between(above, upto));
        let rewrite = move || {
            let _exclusive = exclusive;
            // Dropped history goes too. And a push event or dead letter that a sink has delivered may quote an erased message.
            series.iter().try_for_each(|it| it.cut_at_floor())?;
            let suspects = Suspects {
                topics: erasures.topics(),
                senders: erasures.senders(),
                expired_ms: erasures.expired_ms(),
            };
            series
                .iter()
                .try_for_each(|it| it.erase(&suspects, rewrites))
        };
        let rewritten = magpie_task::spawn_blocking(rewrite).await;
        rewritten.map_err(|_| Error::Closed)??;
        // The partition does not wait for a replica that has just joined. If it has forgotten an erasure meanwhile, this discards the files.
        self.follow(upto.index()).await
    }

    /// Deletes all series if the partition has forgotten an erasure that this replica has not completed. That happens if it was no member
    /// at the time. Its files may have erased messages that nothing names any more, so it copies them again.
    pub(super) async fn discard_if_stale(
        &self,
        following: OwnedMutexGuard<()>,
    ) -> Result<OwnedMutexGuard<()>, Error> {
        let forgotten = self
            .group
            .with_state(|state| state.erasure_progress().forgotten.0);
        if self.store.is_clear_of(forgotten) {
            return Ok(following);
        }
        if !self.store.ids().is_empty() {
            tracing::info!(target: LOG, group = %self.group.group(), "this replica has missed an erasure, and copies its history again");
        }
        let store = Arc::clone(&self.store);
        let discard = move || store.discard(forgotten).map(|()| following);
        let discarded = magpie_task::spawn_blocking(discard).await;
        discarded.map_err(|_| Error::Closed)?
    }
}
