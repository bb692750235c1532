//! The log on real and on simulated disks, through what `cluster` sees of it.

#![expect(clippy::unwrap_used, reason = "tests")]

mod common;
mod damage;
mod kill;
mod power_loss;
mod room;
mod scrub;
