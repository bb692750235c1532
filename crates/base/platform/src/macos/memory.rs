//! The memory that this process may use, and the memory that it uses. macOS has no cgroups.

use super::{sysctl, usage};
use crate::MemoryUse;

/// The memory of the machine.
pub fn machine_bytes() -> Option<u64> {
    sysctl::number(c"hw.memsize").ok()
}

/// There is none.
pub const fn cgroup_limit_bytes() -> Option<u64> {
    None
}

/// There is none.
pub const fn cgroup_throttle_bytes() -> Option<u64> {
    None
}

/// Measures the resident memory of the process.
#[derive(Debug)]
pub struct Meter(());

impl Meter {
    /// Never fails.
    pub const fn open(_limit_bytes: u64) -> Option<Self> {
        Some(Self(()))
    }

    /// The memory in use now.
    pub fn measure(&self) -> Option<MemoryUse> {
        Some(MemoryUse {
            process_bytes: usage::own()?.1,
            kernel_bytes: 0,
        })
    }
}
