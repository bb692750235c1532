//! The calls that differ between Linux and macOS. No other crate tests for an operating system.
//!
//! `linux` and `macos` have the same modules with the same items. The documentation in `linux` is
//! the contract, and that in `macos` gives the difference.
//!
//! Syncs of the data directory need nothing from here. On macOS, `File::sync_all` and
//! `File::sync_data` use `F_FULLFSYNC`, also for a directory, and sled calls `File::sync_all`.

mod bulk_file;
mod clock;
mod deleted;
#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "macos")]
mod macos;
pub mod open_files;
mod prefetch;

use std::time::Duration;

pub use bulk_file::BulkFile;
pub use deleted::is_deleted;
#[cfg(target_os = "linux")]
pub use linux::{disk, memory, net, process, time, usage};
#[cfg(target_os = "macos")]
pub use macos::{disk, memory, net, process, time, usage};
pub use prefetch::prefetch;

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
compile_error!("MagpieMQ needs Linux or macOS; on Windows, use WSL or Docker");

/// The resource usage of a process at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// User and system time of all its threads since it started.
    pub cpu: Duration,
    /// The resident set size.
    pub resident_bytes: u64,
    /// Written to disks since it started, in whole pages.
    pub disk_bytes: u64,
}

/// The memory that counts against a limit, at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemoryUse {
    /// The heaps and stacks of the process, or of all processes in its cgroup.
    pub process_bytes: u64,
    /// The socket buffers and other kernel memory of its cgroup.
    pub kernel_bytes: u64,
}

#[cfg(test)]
mod tests;
