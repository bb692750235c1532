//! Counts the basic blocks that the nodes execute, in the build of `.ci/growth`. Any other build
//! counts none.
//!
//! In that build, each block of our crates calls a function of this file. One thread runs at a
//! time, so plain counters are exact.
#![expect(unsafe_code, reason = "the compiler's instrumentation calls it")]

use std::cell::Cell;
use std::sync::atomic::{AtomicPtr, AtomicU64, AtomicUsize, Ordering::Relaxed};

use super::threads;

/// The blocks of all threads.
static BLOCKS: AtomicU64 = AtomicU64::new(0);
/// The value of [`BLOCKS`] up to which the blocks are attributed to their threads.
static ATTRIBUTED: AtomicU64 = AtomicU64::new(0);
static WORK: AtomicU64 = AtomicU64::new(0);
static LONGEST_POLL: AtomicU64 = AtomicU64::new(0);
/// A counter for each block of the binary.
static COUNTERS: AtomicPtr<u32> = AtomicPtr::new(std::ptr::null_mut());
static COUNTERS_LEN: AtomicUsize = AtomicUsize::new(0);
/// The address and the flags of each block, in the order of the counters.
static ADDRESSES: AtomicPtr<[usize; 2]> = AtomicPtr::new(std::ptr::null_mut());

thread_local! {
    /// The blocks of the current poll; `None` unless this thread runs a node's tasks.
    static POLL: Cell<Option<u64>> = const { Cell::new(None) };
}

/// The basic blocks that the nodes have executed since [`reset`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reading {
    /// The blocks of all their threads.
    pub(crate) work: u64,
    /// The most blocks for which one task has kept its runtime, and so any lock.
    pub(crate) longest_poll: u64,
}

pub(crate) fn is_instrumented() -> bool {
    BLOCKS.load(Relaxed) > 0
}

pub(crate) fn reset() {
    WORK.store(0, Relaxed);
    LONGEST_POLL.store(0, Relaxed);
}

pub(crate) fn read() -> Reading {
    Reading {
        work: WORK.load(Relaxed),
        longest_poll: LONGEST_POLL.load(Relaxed),
    }
}

/// Measures the polls of the calling thread. Its runtime must read the clock between any two of
/// them, as one with an event interval of 1 does.
pub(crate) fn watch_polls() {
    POLL.set(Some(0));
}

/// The calling thread reads the clock. Outside of a task, that marks the end of a poll. This also
/// covers the tasks of libraries, which serve the requests of other nodes and apply the log.
pub(super) fn note_clock_read() {
    if POLL.get().is_some() && tokio::task::try_id().is_none() {
        attribute();
        LONGEST_POLL.fetch_max(POLL.replace(Some(0)).unwrap_or(0), Relaxed);
    }
}

/// Leaves out the blocks of `switch`, during which other threads run.
pub(super) fn pause<T>(switch: impl FnOnce() -> T) -> T {
    if !is_instrumented() {
        return switch();
    }
    attribute();
    let result = switch();
    ATTRIBUTED.store(BLOCKS.load(Relaxed), Relaxed);
    result
}

fn attribute() {
    let now = BLOCKS.load(Relaxed);
    let blocks = now - ATTRIBUTED.swap(now, Relaxed);
    if threads::process().is_some() {
        WORK.fetch_add(blocks, Relaxed);
        POLL.set(POLL.get().map(|it| it + blocks));
    }
}

/// Sets the counters of all blocks to 0.
pub(crate) fn reset_profile() {
    // SAFETY: the instrumentation has registered this range, and no other thread runs.
    unsafe {
        COUNTERS
            .load(Relaxed)
            .write_bytes(0, COUNTERS_LEN.load(Relaxed))
    };
}

/// The blocks that any thread has executed at least `count_min` times since [`reset_profile`], each
/// with its address in the binary and its count.
pub(crate) fn profile(count_min: u32) -> Vec<(usize, u32)> {
    const UNUSED: [u32; 64] = [0; 64];
    let len = COUNTERS_LEN.load(Relaxed);
    let mut counts = Vec::<u32>::with_capacity(len);
    // SAFETY: the instrumentation has registered both ranges. The counters are copied, because
    // this function changes some of them.
    let (addresses, base) = unsafe {
        counts.as_mut_ptr().copy_from(COUNTERS.load(Relaxed), len);
        counts.set_len(len);
        let mut binary: libc::Dl_info = std::mem::zeroed();
        libc::dladdr(COUNTERS.load(Relaxed).cast(), &raw mut binary);
        let addresses = std::slice::from_raw_parts(ADDRESSES.load(Relaxed), len);
        (addresses, binary.dli_fbase.addr())
    };
    let chunks = addresses
        .chunks(UNUSED.len())
        .zip(counts.chunks(UNUSED.len()));
    chunks
        .filter(|(_, counts)| *counts != UNUSED)
        .flat_map(|(addresses, counts)| addresses.iter().zip(counts))
        .filter(|(_, count)| **count >= count_min)
        .map(|([address, _], count)| (address - base, *count))
        .collect()
}

/// The bytes that all threads have allocated, and not freed.
pub(crate) fn heap_bytes() -> u64 {
    // SAFETY: it has no precondition.
    let heap = unsafe { libc::mallinfo2() };
    (heap.uordblks + heap.hblkhd) as u64
}

// The compiler instruments no function whose name begins with `__sanitizer_`, but it does
// instrument whatever such a function calls. So these three call nothing.

#[cfg(target_arch = "x86_64")]
#[unsafe(no_mangle)]
#[unsafe(naked)]
unsafe extern "C" fn __sanitizer_cov_trace_pc_guard(counter: *mut u32) {
    std::arch::naked_asm!("inc qword ptr [rip + {}]", "inc dword ptr [rdi]", "ret", sym BLOCKS);
}

#[unsafe(no_mangle)]
unsafe extern "C" fn __sanitizer_cov_trace_pc_guard_init(start: *mut u32, end: *mut u32) {
    // SAFETY: this runs before `main`, and an atomic has the layout of its value.
    unsafe {
        *(&raw const COUNTERS as *mut *mut u32) = start;
        *(&raw const COUNTERS_LEN as *mut usize) = (end as usize - start as usize) / 4;
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn __sanitizer_cov_pcs_init(start: *mut [usize; 2], _end: *mut [usize; 2]) {
    // SAFETY: as above.
    unsafe { *(&raw const ADDRESSES as *mut *mut [usize; 2]) = start };
}
