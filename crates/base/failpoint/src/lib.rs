//! Fail points: named places between two steps where a debug build dies at once, as by kill -9, panics, or is slow; a wall clock that may be wrong; and
//! [sizes](Size) that the simulation may make tiny, and [cases](case) that it counts.
//!
//! In a release a fail point is no code at all, and the clock is the system's. In a debug build, a process that has `FAILPOINTS_FILE` in its
//! environment watches the file of that name. Each line of the file arms one point:
//!
//! ```text
//! log.written 706870686f6e65 2 kill        at the second hit that is about these bytes (in hexadecimal), the process kills itself
//! read 706870686f6e65 1 panic              at the first, the thread that gets there panics, as a bug would
//! log.written - 1 sleep 300                from the first hit on, whatever it is about, each hit takes 300 ms longer
//! digest - 1 lie                           what is computed there is wrong, as if the memory were
//! ```
//!
//! The process that reaches such a hit renames the file to `….hit`, so only one of several processes that watch the same file dies.

#[cfg(debug_assertions)]
mod armed;
#[cfg(debug_assertions)]
pub mod simulated;
mod size;

use std::time::SystemTime;

#[cfg(debug_assertions)]
pub use armed::{CLOCK_VARIABLE, FILE_VARIABLE, hit, is_armed};
pub use size::{Quantity, Size};

/// A place where a test can stop the process: a name, and slices of bytes that tell what it is about. Evaluates nothing unless some point is
/// armed.
#[cfg(debug_assertions)]
#[macro_export]
macro_rules! fail_point {
    ($name:literal, $about:expr) => {
        if $crate::is_armed() {
            $crate::hit($name, $about);
        }
    };
}

/// A place where a test can stop the process: a name, and slices of bytes that tell what it is about. Nothing in this build.
#[cfg(not(debug_assertions))]
#[macro_export]
macro_rules! fail_point {
    ($name:literal, $about:expr) => {
        if false {
            // Compiled all the same, so that it does not rot.
            let _ = $about;
        }
    };
}

/// Marks a rare case, which the simulation counts if the condition holds. A stored plan names the
/// cases that it must reach. Only the simulation evaluates the condition.
#[macro_export]
macro_rules! case {
    ($name:literal) => {
        $crate::case!($name, true)
    };
    ($name:literal, $condition:expr) => {
        $crate::count_case($name, || $condition)
    };
}

/// The implementation of [`case!`]. It is empty in a release.
#[inline]
pub fn count_case(name: &str, condition: impl FnOnce() -> bool) {
    #[cfg(debug_assertions)]
    if let Some(simulation) = simulated::installed()
        && condition()
    {
        simulation.count_case(name);
    }
    #[cfg(not(debug_assertions))]
    let _ = (name, condition);
}

/// The measures that [`exempt`] work does not count towards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exempt {
    /// The longest poll, because the work keeps no other task waiting.
    FromPoll,
    /// Both the longest poll and the work of the operation that is being measured.
    FromAll,
}

/// Runs work whose cost follows the data of others on purpose, so that the simulation's generator
/// of costs leaves it out. A comment at the call gives the reason.
#[inline]
pub fn exempt<T>(from: Exempt, work: impl FnOnce() -> T) -> T {
    #[cfg(debug_assertions)]
    if let Some(simulation) = simulated::installed() {
        let outer = simulation.exempt(None);
        simulation.exempt(outer.max(Some(from)));
        let result = work();
        simulation.exempt(outer);
        return result;
    }
    let _ = from;
    work()
}

/// Whether a test has what is computed at this point be wrong. Never in a release.
pub fn lies(name: &str) -> bool {
    #[cfg(debug_assertions)]
    return armed::lies(name);
    #[cfg(not(debug_assertions))]
    {
        let _ = name;
        false
    }
}

/// The system clock. No other code reads it, so a test that sets this one wrong reaches every use.
/// A node uses cluster time instead, from `magpie_clock`.
pub fn wall_clock() -> SystemTime {
    #[cfg(debug_assertions)]
    return SystemTime::now() + armed::clock_ahead();
    #[cfg(not(debug_assertions))]
    SystemTime::now()
}

/// The [wall clock](wall_clock) in milliseconds since 1970; 0 if it is set to an earlier time.
pub fn wall_ms() -> u64 {
    let since = wall_clock().duration_since(SystemTime::UNIX_EPOCH);
    u64::try_from(since.unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}
