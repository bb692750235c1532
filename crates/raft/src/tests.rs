#![expect(clippy::unwrap_used, reason = "tests")]

mod checkpoint;
mod cluster;
mod fatal;
mod guards;
mod harness;
mod heartbeats;
mod install;
mod log_behind;
mod log_suite;
mod peer;
mod power_loss;
