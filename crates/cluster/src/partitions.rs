//! This node's access to the partitions: its replicas, the leader of each group, and queries to a replica or a leader.
//!
//! The modules above use this to find a replica, to propose to it, and to run a task for as long as it lives.

pub(crate) mod archive;
mod bulk;
pub(crate) mod clock;
pub(crate) mod groups;
mod handle;
pub(crate) mod index;
pub(crate) mod leader_gauges;
pub(crate) mod leaders;
pub(crate) mod query;
pub(crate) mod read_index;
pub(crate) mod replica_task;
pub(crate) mod sink_notes;
pub(crate) mod sink_skips;

pub(crate) use handle::{FRESH_WITHIN, Partitions};
