//! An allocator that counts the memory of each thread, so that tests can run side by side.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// Counts like an allocator with size classes of 16 bytes and a header of one word per block.
struct Counting;

thread_local! {
    static ALLOCATED: Cell<isize> = const { Cell::new(0) };
}

const fn taken(layout: Layout) -> isize {
    (layout.size() + 8).next_multiple_of(16).cast_signed()
}

#[expect(unsafe_code, reason = "an allocator is unsafe to implement")]
// SAFETY: it passes every call on to the system allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.set(ALLOCATED.get() + taken(layout));
        // SAFETY: as the caller promises.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        ALLOCATED.set(ALLOCATED.get() - taken(layout));
        // SAFETY: as the caller promises.
        unsafe { System.dealloc(block, layout) }
    }
}

#[global_allocator]
static COUNTING: Counting = Counting;

/// Returns a new value, and the bytes that it keeps allocated.
pub(crate) fn measure<T>(build: impl FnOnce() -> T) -> (T, u64) {
    let before = ALLOCATED.get();
    let value = build();
    (value, (ALLOCATED.get() - before).max(0) as u64)
}
