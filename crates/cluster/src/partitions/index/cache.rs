//! Commands that were read from disk lately: sessions that come back at the same time read the same ones.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hashbrown::HashMap;
use magpie_failpoint::Size;
use parking_lot::Mutex;

/// Commands kept, in bytes.
const CACHE_BYTES: Size<usize> = Size::new(8 << 20, "cache", 1000);
/// An older command goes when the next one comes.
const CACHED_FOR: Duration = Duration::from_secs(2);

/// Commands by log index; the oldest to come is the first to go.
#[derive(Default)]
pub(super) struct Cache {
    inner: Mutex<CachedCommands>,
}

#[derive(Default)]
struct CachedCommands {
    commands: HashMap<u64, Bytes, foldhash::fast::RandomState>,
    order: VecDeque<(u64, Instant)>,
    bytes: usize,
}

impl Cache {
    pub(super) fn get(&self, index: u64) -> Option<Bytes> {
        self.inner.lock().commands.get(&index).cloned()
    }

    pub(super) fn put(&self, index: u64, command: &Bytes) {
        let mut inner = self.inner.lock();
        if command.len() > CACHE_BYTES.get() / 8 {
            return;
        }
        // A copy: the command is a slice of all that was read at once.
        let command = Bytes::copy_from_slice(command);
        let now = Instant::now();
        inner.bytes += command.len();
        if let Some(before) = inner.commands.insert(index, command) {
            inner.bytes -= before.len();
        } else {
            inner.order.push_back((index, now));
        }
        while let Some(&(oldest, since)) = inner.order.front()
            && (inner.bytes > CACHE_BYTES.get() || now - since > CACHED_FOR)
        {
            inner.order.pop_front();
            if let Some(gone) = inner.commands.remove(&oldest) {
                inner.bytes -= gone.len();
            }
        }
    }

    /// What is cached is of a log that a snapshot replaced.
    pub(super) fn clear(&self) {
        *self.inner.lock() = CachedCommands::default();
    }
}
