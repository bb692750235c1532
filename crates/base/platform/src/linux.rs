//! The implementation for Linux.

pub mod disk;
pub mod memory;
pub mod net;
pub mod process;
pub mod time;
pub mod usage;
