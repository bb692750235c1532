//! The store for applied state: named trees of bytes to bytes.
//!
//! Between two flushes nothing is promised but order: after a crash, the batches of a tree up to
//! some point since the last flush are there, each wholly or not at all.

mod memory;
mod sled_store;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::error::Error;

pub use memory::MemoryStore;
pub use sled_store::SledStore;

/// A store of named trees.
pub trait KeyValue: Send + Sync + 'static {
    /// Opens a tree, or creates it empty. As every change, this waits while the disk has no room for it.
    ///
    /// # Errors
    /// [`Error::KeyValue`].
    fn tree(&self, name: &str) -> Result<Arc<dyn Tree>, Error>;

    /// The names of the trees, in order.
    fn tree_names(&self) -> Vec<String>;

    /// Drops a tree with its content; no error if there is none. After a crash, a large tree may
    /// remain without its first rows.
    ///
    /// # Errors
    /// [`Error::KeyValue`].
    fn drop_tree(&self, name: &str) -> Result<(), Error>;

    /// Returns when everything applied so far survives a loss of power. Blocks, up to seconds.
    ///
    /// # Errors
    /// [`Error::KeyValue`], [`Error::Io`]: what is durable is then unknown.
    fn flush(&self) -> Result<(), Error>;

    /// Rewrites the store now. When this returns, no file holds a value that was deleted or replaced before the call. Blocks; reads and
    /// changes continue meanwhile. A store without files does nothing.
    ///
    /// # Errors
    /// [`Error::Io`], also if the disk has no space for the copy; [`Error::KeyValue`]. The store keeps its content.
    fn rewrite(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Whether a rewrite would drop [abandoned](Tree::abandon) rows. Does not block.
    fn has_abandoned_rows(&self) -> bool {
        false
    }

    /// Whether a write found the disk full, although space was reserved for it. All operations then fail until the store is reopened.
    fn has_found_no_room(&self) -> bool;

    /// The disk usage as of the last second; all zero for a store without files. Does not block.
    fn usage(&self) -> StoreUsage {
        StoreUsage::default()
    }
}

/// The disk space that a store takes, and how often it was reclaimed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StoreUsage {
    /// The length of the store's file.
    pub file_bytes: u64,
    /// The keys and values in it that were neither deleted nor replaced.
    pub live_bytes: u64,
    /// Rewrites that were completed since the store was opened.
    pub rewrites: u64,
    /// The time that all rewrites have taken, including those that failed.
    pub rewrite_time: Duration,
    /// Rewrites that were due and failed, most likely for lack of disk space.
    pub rewrites_failed: u64,
}

/// One tree, ordered by key.
pub trait Tree: Send + Sync {
    /// The value of a key.
    ///
    /// # Errors
    /// [`Error::KeyValue`].
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// Calls `each` with the keys that start with `prefix` and are not below `from`, in order, until
    /// it returns false. `each` must not call the store.
    ///
    /// # Errors
    /// [`Error::KeyValue`].
    fn scan_prefix(
        &self,
        prefix: &[u8],
        from: &[u8],
        each: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), Error>;

    /// Applies all of a batch in one step. Waits while the disk has no room for it: for long, if nobody makes some.
    ///
    /// # Errors
    /// [`Error::TooLarge`] beyond [`Batch::KEYS_MAX`] keys or with a value beyond
    /// [`Batch::VALUE_BYTES_MAX`]; [`Error::KeyValue`].
    fn apply(&self, batch: Batch) -> Result<(), Error>;

    /// Lets the next [rewrite](KeyValue::rewrite) leave out these keys, which is much cheaper than
    /// deleting many rows. They stay readable until then, and reopening the store cancels it.
    fn abandon(&self, _keys: Range<Vec<u8>>) {}
}

/// Changes that take effect together. The last one of a key counts.
#[derive(Debug, Clone, Default)]
pub struct Batch {
    changes: Vec<(Bytes, Option<Bytes>)>,
}

impl Batch {
    /// The most keys of a batch: a bigger one holds up readers for too long. A checkpoint with more keys is written twice.
    pub const KEYS_MAX: usize = 2048;
    /// The keys of each part of a [split](Self::split) batch, whose values may all be long.
    const SPLIT_KEYS: usize = 512;
    /// The longest value in bytes; longer ones are for the caller to split. sled would keep bigger
    /// nodes in files of their own, which it does not make durable.
    pub const VALUE_BYTES_MAX: usize = 64 << 10;
    /// Values should be no longer than this. sled keeps several thousand of them in memory, however
    /// small its cache is.
    pub const VALUE_BYTES_ADVISED: usize = 4 << 10;

    /// Sets a key.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.changes.push((key.into(), Some(value.into())));
    }

    /// Deletes a key; no effect if it does not exist.
    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.changes.push((key.into(), None));
    }

    /// How many changes there are.
    pub fn len(&self) -> usize {
        self.changes.len()
    }

    /// Whether there are no changes.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// The same changes in their order, in batches that have no more keys than they may.
    pub fn split(self) -> impl Iterator<Item = Self> {
        let mut left = self.changes.into_iter();
        std::iter::from_fn(move || {
            let changes: Vec<_> = left.by_ref().take(Self::SPLIT_KEYS).collect();
            (!changes.is_empty()).then_some(Self { changes })
        })
    }

    /// The bytes of its keys and values.
    fn bytes(&self) -> usize {
        let bytes = |(key, value): &(Bytes, Option<Bytes>)| {
            key.len() + value.as_ref().map_or(0, Bytes::len)
        };
        self.changes.iter().map(bytes).sum()
    }

    fn check(&self) -> Result<(), Error> {
        let longest = self.changes.iter().filter_map(|(_, v)| v.as_ref());
        let longest = longest.map(Bytes::len).max().unwrap_or(0);
        for (size, size_max) in [
            (self.changes.len(), Self::KEYS_MAX),
            (longest, Self::VALUE_BYTES_MAX),
        ] {
            if size > size_max {
                return Err(Error::TooLarge {
                    bytes: size as u64,
                    bytes_max: size_max as u64,
                });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
