//! The planner's inputs that are not replicated: what a node has learned from its pings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::{NodeId, PartitionId};

/// One node's view of the Raft groups and the members. The default is a cluster at rest.
#[derive(Debug, Clone, Default)]
pub struct Observed {
    /// The partitions without a recent report of a leader. Their placement is frozen.
    pub silent: BTreeSet<PartitionId>,
    /// The voters of each partition whose Raft group does not match its placement yet.
    pub moving: BTreeMap<PartitionId, BTreeSet<NodeId>>,
    /// The members that have been down for `rebuild_after`.
    pub overdue: BTreeSet<NodeId>,
    /// The members that do not respond. Each is soon back or declared down, so steps wait for it.
    pub unreachable: BTreeSet<NodeId>,
    /// The members that have yet to drop or scrub former replicas, and receive none until then.
    pub scrubbing: BTreeSet<NodeId>,
    /// The members that are up, and have reported that they are standbys.
    pub standbys: BTreeSet<NodeId>,
    /// The members' latest reports. A member without one, such as an older release, has a disk of
    /// any size.
    pub capacities: BTreeMap<NodeId, Arc<Capacity>>,
}

/// A member's memory and disk, measured at one time.
#[derive(Debug, Clone, Default)]
pub struct Capacity {
    /// The memory budget, which counts until the member has committed an offer.
    pub memory_bytes: Option<u64>,
    /// The size of the data directory's file system.
    pub disk_bytes: u64,
    /// The free space on that file system.
    pub free_bytes: u64,
    /// The approximate disk space of each local replica.
    pub replica_bytes: BTreeMap<PartitionId, u64>,
}
