//! Type-erased tasks and shared handles, which keep the build of `rpc`, `raft`, `cluster` and their users short, timers that share
//! their wake-ups, the retry policy, threads with a low priority, and the pacing of long work.
//!
//! This crate knows nothing about MQTT or the cluster.

mod background;
mod backoff;
mod deadline;
mod live;
mod long_work;
mod opaque_arc;
mod spawn;
mod throttle;
mod ticks;
mod turns;

pub use background::{spawn_background, spawn_bulk};
pub use backoff::Backoff;
pub use deadline::deadline;
pub use live::Live;
pub use long_work::{WAKES_PER_STEP, give_way, off_worker, scan, visit_clients};
pub use opaque_arc::OpaqueArc;
pub use spawn::{spawn, spawn_blocking};
pub use throttle::Throttle;
pub use ticks::{tick, tick_after, ticks};
pub use turns::Turns;
