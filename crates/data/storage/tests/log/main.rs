//! The log and the store beside it, on real and on simulated disks, through their public interfaces.

#![expect(clippy::unwrap_used, reason = "tests")]

mod common;
mod damage;
mod deleted;
mod kill;
mod power_loss;
mod rewrite;
mod room;
mod scrub;
