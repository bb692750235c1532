//! Makes sled free the pages that it has loaded. Left alone, it keeps most of a store in memory,
//! whatever the size of its cache (ADR 66).
//!
//! Its cache has 256 shards. A shard evicts only after every 64 accesses, and always keeps one
//! page. A page has 8 to 16 rows, and a scan accesses it once. So this module adds lookups in
//! proportion to the bytes that were loaded, and the callers of the store keep their values
//! [short](crate::Batch::VALUE_BYTES_ADVISED).

/// The accesses after which a shard has evicted.
const ACCESSES_MAX: usize = 65;
/// One lookup is added for so many bytes of pages. All shards together then hold at most 16 MiB
/// that they have not yet considered for eviction.
const BYTES_PER_ACCESS: usize = 1 << 10;
/// The memory of a loaded row, besides its key and value.
pub(super) const ROW_MEMORY_BYTES: usize = 96;
/// The part of its page that one lookup pays for, in rows. The other rows are often read next.
const ROWS_PER_LOOKUP: usize = 4;
/// Each collection frees up to 512 objects, and the first two only make them eligible.
const COLLECTIONS: usize = 16;

/// Follows the lookup of a key whose neighbours have about `row_bytes` each.
pub(super) fn after_lookup(tree: &sled::Tree, key: &[u8], row_bytes: usize) -> sled::Result<()> {
    access(tree, key, ROWS_PER_LOOKUP * row_bytes / BYTES_PER_ACCESS)
}

/// Calls `each` with the rows from a key on, until it returns false.
pub(super) fn scan(
    tree: &sled::Tree,
    from: &[u8],
    each: &mut dyn FnMut(&[u8], &[u8]) -> bool,
) -> sled::Result<()> {
    let mut scanned = Scanned::default();
    for row in tree.range(from..) {
        let (key, value) = row?;
        scanned.row(tree, &key, &value)?;
        if !each(&key, &value) {
            break;
        }
    }
    collect_garbage();
    Ok(())
}

/// Follows a scan.
#[derive(Default)]
pub(super) struct Scanned {
    /// The bytes for which no lookup was added yet.
    bytes: usize,
}

impl Scanned {
    pub(super) fn row(&mut self, tree: &sled::Tree, key: &[u8], value: &[u8]) -> sled::Result<()> {
        self.bytes += key.len() + value.len() + ROW_MEMORY_BYTES;
        let count = self.bytes / BYTES_PER_ACCESS;
        self.bytes %= BYTES_PER_ACCESS;
        access(tree, key, count)
    }
}

fn access(tree: &sled::Tree, key: &[u8], count: usize) -> sled::Result<()> {
    (0..count.min(ACCESSES_MAX)).try_for_each(|_| tree.get(key).map(drop))
}

/// Frees the pages and write buffers that sled has retired on this thread. It would otherwise do so
/// only in the course of later operations.
pub(super) fn collect_garbage() {
    for _ in 0..COLLECTIONS {
        sled::pin().flush();
    }
}
