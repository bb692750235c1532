//! Cluster time: the time on which a majority of the nodes' system clocks agree. See ADR 64.
//!
//! Each node has two readings. The *first* follows the majority at once. The *second* follows a
//! jump of the first only after a hold, because the jump may be a mistake that is corrected.
//!
//! Whatever is dated during a jump forward keeps that date after the correction. Later messages of
//! the same partition stay on disk as long, and a replay that starts at the id of such a message
//! can miss messages of other partitions. A longer period of a history rule brings back the
//! messages that only a hold has kept.
//!
//! [`Keeper`] derives both from the samples that pings carry, and reads no clock itself. [`Clock`]
//! is the handle from which all other code reads the time. This crate knows no socket, task or file.

mod clock;
mod hybrid;
mod interval;
mod keeper;
mod reading;
mod sample;

pub use clock::{Clock, Readings};
pub use hybrid::HybridClock;
pub use interval::Interval;
pub use keeper::{Keeper, Round, Saved, Standing};
pub use reading::{DueTime, Earlier, Later};
pub use sample::{Report, Sample};
