//! What the simulation puts in the place of the operating system: time, entropy, the scheduling of threads, and the durability of files.
//!
//! [`interpose`] defines the libc functions through which the standard library and our dependencies reach these, so the nodes need no hooks
//! for them. Only threads that descend from [`threads::run`] are simulated; for all others the functions are the real ones.

pub(crate) mod disk;
mod interpose;
pub(crate) mod meter;
pub(crate) mod threads;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use disk::Disk;
pub(crate) use interpose::{children_cpu_time, fix_addresses, pin_to_core};

/// The wall clock at the start: 2027-01-01.
pub(crate) const EPOCH_MS: u64 = 1_798_761_600_000;
/// The directory of a run, under a name that all runs share. Its real name is random, and the nodes put paths into their responses.
pub(crate) const HOME: &str = "/proc/self/cwd";
/// The simulated time since the start, in nanoseconds. It does not advance while any thread can run.
static NOW_NS: AtomicU64 = AtomicU64::new(0);
/// The time for which the whole world has slept, in nanoseconds. No timer counts it.
static SLEPT_NS: AtomicU64 = AtomicU64::new(0);
static RANDOM: Mutex<fastrand::Rng> = Mutex::new(fastrand::Rng::with_seed(0));

/// One run of a node's binary: the threads that descend from its first one.
pub(crate) struct Process {
    pub(crate) machine: usize,
    pub(crate) disk: Arc<Disk>,
    /// As by SIGSTOP.
    pub(crate) is_frozen: AtomicBool,
    /// As by SIGKILL: its threads never run again, and no destructor does.
    pub(crate) is_dead: AtomicBool,
    /// How far its wall clock is ahead.
    pub(crate) skew_ms: Arc<AtomicI64>,
}

impl Process {
    pub(crate) fn new(machine: usize, disk: Arc<Disk>, skew_ms: Arc<AtomicI64>) -> Arc<Self> {
        Arc::new(Self {
            machine,
            disk,
            is_frozen: false.into(),
            is_dead: false.into(),
            skew_ms,
        })
    }
}

/// The same file below [`HOME`]; `None` if it is outside the run's directory.
fn below_home(real: &Path) -> Option<PathBuf> {
    let inside = real.strip_prefix(std::env::current_dir().ok()?).ok()?;
    Some(Path::new(HOME).iter().chain(inside).collect())
}

pub(crate) fn now() -> Duration {
    Duration::from_nanos(NOW_NS.load(Relaxed))
}

/// The time since the start, including every [`sleep`].
pub(crate) fn true_time() -> Duration {
    now() + Duration::from_nanos(SLEPT_NS.load(Relaxed))
}

/// Lets time pass at once, as for a laptop that runs all nodes and clients and is suspended.
pub(crate) fn sleep(time: Duration) {
    SLEPT_NS.fetch_add(time.as_nanos() as u64, Relaxed);
}

pub(crate) fn advance(by: Duration) {
    NOW_NS.fetch_add(by.as_nanos() as u64, Relaxed);
}

/// The source of all choices that the plan leaves open, and of the nodes' entropy.
pub(crate) fn random() -> MutexGuard<'static, fastrand::Rng> {
    lock(&RANDOM)
}

/// One thread runs at a time, so these locks are free unless a thread waits while it holds one, which none may.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
