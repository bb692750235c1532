//! Counts the basic blocks that the nodes execute, in the build of `.ci/growth`. Any other build
//! counts none.
//!
//! In that build, each block of our crates calls a function of this file. One thread runs at a
//! time, so plain counters are exact.
#![expect(unsafe_code, reason = "the compiler's instrumentation calls it")]

use std::cell::Cell;
use std::sync::Mutex;
use std::sync::atomic::{AtomicPtr, AtomicU32, AtomicU64, AtomicUsize, Ordering::Relaxed};

use magpie_failpoint::Exempt;

use super::{lock, threads};

/// The blocks of all threads.
static BLOCKS: AtomicU64 = AtomicU64::new(0);
/// The value of [`BLOCKS`] up to which the blocks are attributed to their threads.
static ATTRIBUTED: AtomicU64 = AtomicU64::new(0);
static WORK: AtomicU64 = AtomicU64::new(0);
static LONGEST_POLL: AtomicU64 = AtomicU64::new(0);
/// The value of [`BLOCKS`] at which the stack is sampled, because the poll may become the longest.
static SAMPLE_AT: AtomicU64 = AtomicU64::new(u64::MAX);
/// The latest sample, and that of the longest poll.
static SAMPLE: Mutex<Vec<usize>> = Mutex::new(Vec::new());
static STACK: Mutex<Vec<usize>> = Mutex::new(Vec::new());
/// What each block adds to its counter: 0 while the work does not count.
static STEP: AtomicU32 = AtomicU32::new(0);
/// A counter for each block of the binary.
static COUNTERS: AtomicPtr<u32> = AtomicPtr::new(std::ptr::null_mut());
static COUNTERS_LEN: AtomicUsize = AtomicUsize::new(0);
/// The address and the flags of each block, in the order of the counters.
static ADDRESSES: AtomicPtr<[usize; 2]> = AtomicPtr::new(std::ptr::null_mut());

/// Shorter polls are not sampled.
const SAMPLED_POLL_MIN: u64 = 20_000;

thread_local! {
    /// The blocks of the current poll; `None` unless this thread runs a node's tasks.
    static POLL: Cell<Option<u64>> = const { Cell::new(None) };
    static EXEMPT: Cell<Option<Exempt>> = const { Cell::new(None) };
}

/// The basic blocks that the nodes have executed since [`reset`].
#[derive(Debug, Clone, Default)]
pub(crate) struct Reading {
    /// The blocks of all their threads.
    pub(crate) work: u64,
    /// The most blocks for which one task has kept its runtime, and so any lock.
    pub(crate) longest_poll: u64,
    /// The addresses in the binary of the calls that this poll was in, from the innermost one.
    pub(crate) stack: Vec<usize>,
}

pub(crate) fn is_instrumented() -> bool {
    BLOCKS.load(Relaxed) > 0
}

pub(crate) fn reset() {
    WORK.store(0, Relaxed);
    LONGEST_POLL.store(0, Relaxed);
    lock(&STACK).clear();
}

pub(crate) fn read() -> Reading {
    Reading {
        work: WORK.load(Relaxed),
        longest_poll: LONGEST_POLL.load(Relaxed),
        stack: Vec::from_iter(lock(&STACK).iter().map(|it| it.wrapping_sub(base()))),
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
        let poll = POLL.replace(Some(0)).unwrap_or(0);
        if LONGEST_POLL.fetch_max(poll, Relaxed) < poll && poll > SAMPLED_POLL_MIN {
            *lock(&STACK) = std::mem::take(&mut lock(&SAMPLE));
        }
        arm();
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
    arm();
    result
}

/// Sets the exemption of the calling thread's next blocks, and returns the previous one.
pub(crate) fn exempt(from: Option<Exempt>) -> Option<Exempt> {
    attribute();
    let previous = EXEMPT.replace(from);
    arm();
    previous
}

/// Whether the calling thread's blocks are work of a node.
fn counts() -> bool {
    threads::process().is_some() && EXEMPT.get() != Some(Exempt::FromAll)
}

/// Prepares the profile and the next sample for the calling thread.
fn arm() {
    STEP.store(counts().into(), Relaxed);
    if let Some(poll) = POLL.get().filter(|_| EXEMPT.get().is_none()) {
        let first = SAMPLED_POLL_MIN.max(LONGEST_POLL.load(Relaxed) / 2);
        let left = first.checked_sub(poll).unwrap_or(poll);
        SAMPLE_AT.store(BLOCKS.load(Relaxed) + left, Relaxed);
    }
}

/// Records the stack. Its own blocks are left out.
extern "C" fn sample() {
    let before = BLOCKS.load(Relaxed);
    let mut frames = [std::ptr::null_mut(); 64];
    // SAFETY: the buffer has that length.
    let len = unsafe { libc::backtrace(frames.as_mut_ptr(), frames.len() as libc::c_int) };
    *lock(&SAMPLE) = Vec::from_iter(frames[..len as usize].iter().map(|it| it.addr()));
    // A long poll is sampled again, because its beginning may be short work of another kind.
    let length = POLL.get().unwrap_or(0) + before - ATTRIBUTED.load(Relaxed);
    BLOCKS.store(before, Relaxed);
    SAMPLE_AT.store(before + length + SAMPLED_POLL_MIN, Relaxed);
}

fn attribute() {
    SAMPLE_AT.store(u64::MAX, Relaxed);
    let now = BLOCKS.load(Relaxed);
    let blocks = now - ATTRIBUTED.swap(now, Relaxed);
    if counts() {
        WORK.fetch_add(blocks, Relaxed);
        if EXEMPT.get().is_none() {
            POLL.set(POLL.get().map(|it| it + blocks));
        }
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

/// The blocks that the nodes have executed at least `count_min` times since [`reset_profile`], each
/// with its address in the binary and its count.
pub(crate) fn profile(count_min: u32) -> Vec<(usize, u32)> {
    const UNUSED: [u32; 64] = [0; 64];
    let len = COUNTERS_LEN.load(Relaxed);
    let mut counts = Vec::<u32>::with_capacity(len);
    // SAFETY: the instrumentation has registered both ranges. The counters are copied, because
    // this function changes some of them.
    let addresses = unsafe {
        counts.as_mut_ptr().copy_from(COUNTERS.load(Relaxed), len);
        counts.set_len(len);
        std::slice::from_raw_parts(ADDRESSES.load(Relaxed), len)
    };
    let base = base();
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

/// The address at which the binary is loaded.
fn base() -> usize {
    // SAFETY: zeros are a valid `Dl_info`, which the call fills.
    unsafe {
        let mut binary: libc::Dl_info = std::mem::zeroed();
        libc::dladdr((&raw const BLOCKS).cast(), &raw mut binary);
        binary.dli_fbase.addr()
    }
}

/// The bytes that all threads have allocated, and not freed.
pub(crate) fn heap_bytes() -> u64 {
    // SAFETY: it has no precondition.
    let heap = unsafe { libc::mallinfo2() };
    (heap.uordblks + heap.hblkhd) as u64
}

// The compiler instruments no function whose name begins with `__sanitizer_`, but it does
// instrument whatever such a function calls. So these three call nothing, except for a sample.

#[cfg(target_arch = "x86_64")]
#[unsafe(no_mangle)]
#[unsafe(naked)]
unsafe extern "C" fn __sanitizer_cov_trace_pc_guard(counter: *mut u32) {
    std::arch::naked_asm!(
        "mov eax, [rip + {step}]",
        "add [rdi], eax",
        "mov rax, [rip + {blocks}]",
        "inc rax",
        "mov [rip + {blocks}], rax",
        "cmp rax, [rip + {sample_at}]",
        "jae 2f",
        "ret",
        "2: mov qword ptr [rip + {sample_at}], -1",
        "jmp {sample}",
        step = sym STEP,
        blocks = sym BLOCKS,
        sample_at = sym SAMPLE_AT,
        sample = sym sample,
    );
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
