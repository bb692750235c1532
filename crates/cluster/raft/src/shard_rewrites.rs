//! Requests to rewrite the files of shards. Each checkpoint serves one, which bounds the rows
//! that it copies under the state's lock. `cluster` decides when a rewrite is due.

use std::collections::VecDeque;

use magpie_state::{Shard, StateMachine};
use parking_lot::Mutex;

use super::checkpoint::{Rewrite, Rewritten};

/// It has one request for each task that waits.
#[derive(Default)]
pub(super) struct ShardRewrites(Mutex<VecDeque<(Shard, Rewritten)>>);

impl ShardRewrites {
    pub(super) fn push(&self, shard: Shard, done: Rewritten) {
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
