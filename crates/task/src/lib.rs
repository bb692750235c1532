//! Type-erased tasks and shared handles, which keep the build of `rpc`, `raft`, `cluster` and their users short, timers that share
//! their wake-ups, and threads with a low priority.
//!
//! This crate knows nothing about MQTT or the cluster.

mod background;
mod opaque_arc;
mod spawn;
mod ticks;

pub use background::spawn_background;
pub use opaque_arc::OpaqueArc;
pub use spawn::{spawn, spawn_blocking};
pub use ticks::{tick, tick_after, ticks};
