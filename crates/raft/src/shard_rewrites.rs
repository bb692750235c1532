//! Requests to rewrite the files of [`Shards`]. Each checkpoint serves one, which bounds the rows
//! that it copies under the state's lock. `cluster` decides when a rewrite is due.

use std::collections::VecDeque;
use std::io;

use magpie_state::{Shard, StateMachine};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::checkpoint::{Rewrite, Rewritten, Shards};
use super::group::RaftGroup;
use super::pinned::{REQUEST_EVERY, stopped};

/// It has one request for each task that waits.
#[derive(Default)]
pub(super) struct ShardRewrites(Mutex<VecDeque<(Shard, Rewritten)>>);

impl ShardRewrites {
    fn push(&self, shard: Shard, done: Rewritten) {
        let mut requests = self.0.lock();
        requests.retain(|(_, done)| !done.is_closed());
        requests.push_back((shard, done));
    }

    /// The oldest request, for a checkpoint of this state.
    pub(super) fn pop(&self, state: &impl StateMachine) -> Option<Rewrite> {
        let (shard, done) = self.0.lock().pop_front()?;
        let rows = state.rows_of_shard(shard);
        Some(Rewrite { shard, rows, done })
    }
}

impl<M: StateMachine> RaftGroup<M> {
    /// The shards of this replica.
    #[must_use]
    pub fn shards(&self) -> Shards {
        self.inner.shared.shards.read().clone()
    }

    /// Durably replaces a shard's file by one with only its current rows. An
    /// [unconverted](Shards::unconverted) shard needs data format 7. There is no timeout, and a
    /// backup or a snapshot transfer delays it.
    ///
    /// # Errors
    /// The disk fails or has no space for the file, or the group stops first.
    pub async fn rewrite_shard(&self, shard: Shard) -> io::Result<()> {
        let (done, mut rewritten) = oneshot::channel();
        self.inner.shared.shard_rewrites.push(shard, done);
        while !self.is_stopped() && self.fatal().borrow().is_none() {
            self.checkpoint().await;
            if let Ok(result) = tokio::time::timeout(REQUEST_EVERY, &mut rewritten).await {
                return result.map_err(|_| stopped())?.map_err(io::Error::other);
            }
        }
        Err(stopped())
    }
}
