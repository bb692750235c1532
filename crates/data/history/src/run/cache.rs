//! Keeps the open files and the block indexes of all runs of a node within two budgets.

use std::sync::Arc;

use magpie_failpoint::Size;

use super::{Index, OpenFile};
use crate::cache_limit::CacheLimit;

const FILES_MAX: Size<u64> = Size::new(u64::MAX, "cache", 2);
const INDEX_BYTES_MAX: Size<u64> = Size::new(u64::MAX, "cache", 500);

/// The budgets that the stores of a node share. Cheap to clone.
#[derive(Clone)]
pub struct Cache {
    pub(crate) files: Arc<CacheLimit<OpenFile>>,
    pub(crate) indexes: Arc<CacheLimit<Index>>,
}

impl Cache {
    /// A cache for this many open files, and bytes of indexes.
    pub fn new(files_max: u64, index_bytes_max: u64) -> Self {
        Self {
            files: CacheLimit::new(files_max.min(FILES_MAX.get())),
            indexes: CacheLimit::new(index_bytes_max.min(INDEX_BYTES_MAX.get())),
        }
    }

    /// The number of open files.
    pub fn open_files(&self) -> u64 {
        self.files.used()
    }

    /// The memory of the indexes, in bytes.
    pub fn index_bytes(&self) -> u64 {
        self.indexes.used()
    }
}

/// A small cache, for a tool that reads each file once.
impl Default for Cache {
    fn default() -> Self {
        Self::new(16, 1 << 20)
    }
}
