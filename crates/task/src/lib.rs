//! Type-erased tasks and shared handles, which keep the build of `rpc`, `raft`, `cluster` and their users short, and timers that share
//! their wake-ups.
//!
//! This crate knows nothing about MQTT or the cluster.

mod opaque_arc;
mod spawn;
mod ticks;

pub use opaque_arc::OpaqueArc;
pub use spawn::{spawn, spawn_blocking};
pub use ticks::{tick, tick_after, ticks};
