//! Cluster time: the time on which a majority of the nodes' system clocks agree. See ADRs 64
//! and 83.
//!
//! Each node has two readings. The *first* follows the majority at once. The *second* follows a
//! jump of the first only after a hold, because the jump may be a mistake that is corrected.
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
