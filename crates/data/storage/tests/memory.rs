//! The store's memory stays bounded, whatever is done with its rows. The test has a process of its
//! own, because it counts all allocations.

#![expect(clippy::unwrap_used, reason = "tests")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering};

use magpie_storage::{Batch, KeyValue as _, SledStore, Tree};

struct Counting;

static ALLOCATED: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);

#[expect(unsafe_code, reason = "an allocator is unsafe to implement")]
// SAFETY: it passes every call on to the system allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let before = ALLOCATED.fetch_add(layout.size(), Ordering::Relaxed);
        PEAK.fetch_max(before + layout.size(), Ordering::Relaxed);
        // SAFETY: as the caller promises.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        ALLOCATED.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: as the caller promises.
        unsafe { System.dealloc(block, layout) }
    }
}

#[global_allocator]
static COUNTING: Counting = Counting;

/// Their values take 96 MiB.
const ROWS: u32 = 24 << 10;
const BATCH_ROWS: usize = 256;
/// The most that the store may allocate besides what an empty one has.
const GROWTH_BYTES_MAX: usize = 64 << 20;

fn write(tree: &dyn Tree, numbers: impl Iterator<Item = u32>) {
    for numbers in Vec::from_iter(numbers).chunks(BATCH_ROWS) {
        let mut batch = Batch::default();
        for number in numbers {
            let value = vec![7; Batch::VALUE_BYTES_ADVISED];
            batch.put(number.to_be_bytes().to_vec(), value);
        }
        tree.apply(batch).unwrap();
    }
}

#[test]
fn the_store_keeps_few_of_its_rows_in_memory() {
    let home = tempfile::tempdir().unwrap();
    let store = SledStore::open(home.path().join("db"), 8 << 20).unwrap();
    let tree = store.tree("rows").unwrap();
    let bytes_max = ALLOCATED.load(Ordering::Relaxed) + GROWTH_BYTES_MAX;
    let check_after = |what: &str| {
        // The flush frees the write buffers.
        store.flush().unwrap();
        let bytes = ALLOCATED.load(Ordering::Relaxed);
        assert!(bytes <= bytes_max, "{} MiB after {what}", bytes >> 20);
    };
    let scattered = || (0..ROWS / 4).map(|it| it * 7919 % ROWS);

    write(&*tree, 0..ROWS);
    check_after("writes in order");
    write(&*tree, scattered());
    check_after("scattered writes");
    assert!(scattered().all(|it| tree.get(&it.to_be_bytes()).unwrap().is_some()));
    check_after("lookups");
    store.rewrite().unwrap();
    check_after("a rewrite");

    let mut rows = 0;
    let mut count = |_: &[u8], _: &[u8]| {
        rows += 1;
        true
    };
    tree.scan_prefix(&[], &[], &mut count).unwrap();
    assert_eq!(rows, ROWS);
    check_after("a scan");

    PEAK.store(0, Ordering::Relaxed);
    store.drop_tree("rows").unwrap();
    let peak = PEAK.load(Ordering::Relaxed);
    assert!(peak <= bytes_max, "{} MiB during a drop", peak >> 20);
    assert!(store.tree_names().is_empty());
}
