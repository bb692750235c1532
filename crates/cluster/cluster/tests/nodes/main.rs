//! Whole nodes in one process, through the handle that the broker uses. One program, so that they are linked once, and those that wait run beside
//! those that work.

#![expect(clippy::unwrap_used, reason = "tests")]

mod backup;
mod calls;
mod data_path;
mod erasure;
mod formats;
mod history;
mod memberships;
mod node;
mod queries;
mod reconnect;
mod replicas;
mod sessions;
mod shares;
mod sinks;
mod takeover;
mod tls;
mod waiting;
