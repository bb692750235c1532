//! The methods with which `cluster` inspects a replica's [`Shards`] and has them rewritten.

use std::io;

use magpie_state::{Shard, StateMachine};
use tokio::sync::oneshot;

use super::checkpoint::Shards;
use super::group::RaftGroup;
use super::pinned::{REQUEST_EVERY, stopped};

impl<M: StateMachine> RaftGroup<M> {
    /// The shards of this replica.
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
