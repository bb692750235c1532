#![expect(clippy::unwrap_used, reason = "tests")]

use std::alloc::System;
use std::collections::HashMap;

use super::*;

const KIB: usize = 1 << 10;

/// Counts its allocations, and checks that each is freed once, with its own layout.
#[derive(Default)]
struct Checked {
    live: Mutex<HashMap<usize, Layout>>,
    allocations: AtomicUsize,
}

// SAFETY: It passes all calls on.
unsafe impl GlobalAlloc for Checked {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let block = unsafe { System.alloc(layout) };
        self.allocations.fetch_add(1, Relaxed);
        self.live.lock().unwrap().insert(block.addr(), layout);
        block
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let allocated = self.live.lock().unwrap().remove(&block.addr());
        assert_eq!(allocated, Some(layout));
        unsafe { System.dealloc(block, layout) };
    }
}

fn pool(bytes_max: usize) -> BlockPool<Checked> {
    let pool = BlockPool::new(Checked::default());
    pool.set_bytes_max(bytes_max);
    pool
}

fn layout(size: usize) -> Layout {
    Layout::from_size_align(size, 1).unwrap()
}

fn live_bytes(pool: &BlockPool<Checked>) -> usize {
    let live = pool.inner.live.lock().unwrap();
    live.values().map(Layout::size).sum()
}

/// Allocates `count` blocks, and then frees them.
fn burst(pool: &BlockPool<Checked>, count: usize, size: usize) {
    let alloc = |_| unsafe { pool.alloc(layout(size)) };
    let blocks: Vec<_> = (0..count).map(alloc).collect();
    for block in blocks {
        unsafe { pool.dealloc(block, layout(size)) };
    }
}

#[test]
fn each_size_gets_the_smallest_class_that_fits() {
    let mut smallest = SMALL_BYTES_MAX + 1;
    for class in (0..CLASSES).map(Class) {
        assert_eq!(Class::of(layout(smallest)), Some(class));
        assert_eq!(Class::of(layout(class.bytes())), Some(class));
        assert!(class.bytes() - smallest < smallest / 8);
        smallest = class.bytes() + 1;
    }
    assert_eq!(smallest, BLOCK_BYTES_MAX + 1);
    assert_eq!(Class::of(layout(smallest)), None);
    assert_eq!(Class::of(layout(SMALL_BYTES_MAX)), None);
}

#[test]
fn a_steady_load_allocates_its_blocks_once() {
    let pool = pool(1024 * KIB);
    for extra in 1..100 {
        burst(&pool, 10, 64 * KIB + extra);
        pool.release_unused();
    }
    assert_eq!(pool.inner.allocations.load(Relaxed), 10);
}

#[test]
fn the_pool_is_bounded_and_follows_the_load() {
    let pool = pool(640 * KIB);
    burst(&pool, 100, 64 * KIB);
    pool.release_unused();
    assert_eq!(live_bytes(&pool), 640 * KIB);
    burst(&pool, 3, 64 * KIB);
    pool.release_unused();
    assert_eq!(live_bytes(&pool), 3 * 64 * KIB);
    pool.release_unused();
    assert_eq!(live_bytes(&pool), 0);
}

#[test]
fn a_pool_without_a_size_releases_its_blocks_and_keeps_no_more() {
    let pool = pool(640 * KIB);
    burst(&pool, 5, 64 * KIB);
    pool.set_bytes_max(0);
    assert_eq!(live_bytes(&pool), 0);
    burst(&pool, 5, 64 * KIB);
    assert_eq!(live_bytes(&pool), 0);
}

#[test]
fn random_operations_of_several_threads_keep_every_block_intact() {
    const BYTES_MAX: usize = 256 * KIB;
    let pool = pool(BYTES_MAX);
    let work = |seed: u8| {
        let mut state = u64::from(seed);
        let mut random = |bound: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005) + 1;
            (state >> 33) as usize % bound
        };
        let holds = |block: *mut u8, size: usize, byte: u8| {
            *unsafe { std::slice::from_raw_parts(block, size) } == *vec![byte; size]
        };
        let mut held: Vec<(*mut u8, Layout)> = Vec::new();
        for _ in 0..5000 {
            let size_max = [4 * KIB, 40 * KIB][random(2)];
            let size = 1 + random(size_max);
            let mut new = Layout::from_size_align(size, 1 << random(7)).unwrap();
            let block = if held.len() > random(20) {
                let (block, old) = held.swap_remove(random(held.len()));
                assert!(holds(block, old.size(), seed));
                if random(2) == 0 {
                    unsafe { pool.dealloc(block, old) };
                    continue;
                }
                new = Layout::from_size_align(size, old.align()).unwrap();
                let block = unsafe { pool.realloc(block, old, size) };
                assert!(holds(block, size.min(old.size()), seed));
                block
            } else if random(2) == 0 {
                let block = unsafe { pool.alloc_zeroed(new) };
                assert!(holds(block, size, 0));
                block
            } else {
                unsafe { pool.alloc(new) }
            };
            assert_eq!(block.addr() % new.align(), 0);
            unsafe { block.write_bytes(seed, size) };
            held.push((block, new));
            assert!(pool.bytes() <= BYTES_MAX);
            if random(100) == 0 {
                pool.release_unused();
            }
        }
        for (block, layout) in held {
            unsafe { pool.dealloc(block, layout) };
        }
    };
    std::thread::scope(|scope| {
        for seed in 1..=3 {
            scope.spawn(move || work(seed));
        }
    });
    assert_eq!(live_bytes(&pool), pool.bytes());
    pool.set_bytes_max(0);
    assert_eq!(live_bytes(&pool), 0);
}
