//! The implementation for macOS. On Linux, `.ci/macos` compiles it.

#![expect(unsafe_code, reason = "rustix does not wrap Apple's own functions")]

pub mod disk;
pub mod memory;
pub mod net;
pub mod process;
mod sysctl;
pub mod time;
pub mod usage;
