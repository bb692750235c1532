//! Commands that were read from disk lately: sessions that come back at the same time read the same ones.
//!
//! A full cache takes nothing new. Each of those sessions scans the log in order, so a new command would evict the one that is needed next.

use std::time::{Duration, Instant};

use bytes::Bytes;
use hashbrown::HashMap;
use magpie_failpoint::Size;
use parking_lot::Mutex;

use crate::Config;

/// Commands kept, in bytes, unless the node has little memory.
const CACHE_BYTES: Size<usize> = Size::new(8 << 20, "cache", 1000);
/// A command expires when it has not been used for this long.
const CACHED_FOR: Duration = Duration::from_secs(2);

/// Commands by log index.
pub(super) struct Cache {
    bytes_max: usize,
    inner: Mutex<CachedCommands>,
}

#[derive(Default)]
struct CachedCommands {
    /// Each with the time of its last use.
    commands: HashMap<u64, (Bytes, Instant), foldhash::fast::RandomState>,
    bytes: usize,
    expired_at: Option<Instant>,
}

impl Cache {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            bytes_max: config.buffer_bytes(CACHE_BYTES.get(), config.partitions),
            inner: Mutex::default(),
        }
    }

    pub(super) fn get(&self, index: u64) -> Option<Bytes> {
        let mut inner = self.inner.lock();
        let (command, used) = inner.commands.get_mut(&index)?;
        *used = Instant::now();
        Some(command.clone())
    }

    pub(super) fn put(&self, index: u64, command: &Bytes) {
        // Such a command has a large record, which its readers share.
        if command.len() > self.bytes_max / 4 {
            return;
        }
        let mut inner = self.inner.lock();
        if inner.bytes + command.len() > self.bytes_max || inner.commands.contains_key(&index) {
            return;
        }
        inner.bytes += command.len();
        // A copy: the command is a slice of all that was read at once.
        inner
            .commands
            .insert(index, (Bytes::copy_from_slice(command), Instant::now()));
    }

    /// Drops the commands that have expired. It may be called often.
    pub(super) fn expire(&self) {
        let mut inner = self.inner.lock();
        if inner.bytes == 0
            || inner
                .expired_at
                .is_some_and(|at| at.elapsed() < CACHED_FOR / 4)
        {
            return;
        }
        let now = Instant::now();
        inner
            .commands
            .retain(|_, (_, used)| now - *used < CACHED_FOR);
        inner.bytes = inner.commands.values().map(|(it, _)| it.len()).sum();
        inner.expired_at = Some(now);
    }

    /// What is cached is of a log that a snapshot replaced.
    pub(super) fn clear(&self) {
        *self.inner.lock() = CachedCommands::default();
    }
}
