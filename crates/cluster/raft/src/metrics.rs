//! A point-in-time view of a group's term, log positions and replication progress, without openraft's types.
//!
//! `control` uses it for status reports and membership decisions. This module exports nothing to Prometheus itself.

use std::time::Duration;

use magpie_state::NodeId;

/// A member has caught up if it lags by at most this many entries.
const CAUGHT_UP: u64 = 1024;

/// The state of a group on this node at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Metrics {
    /// The latest Raft term that this node has seen.
    pub term: u64,
    /// The leader of that term, if known.
    pub leader: Option<NodeId>,
    /// Index of the last entry in this node's log; 0 if there is none.
    pub last_log: u64,
    /// The commit index, as far as this node knows it.
    pub committed: u64,
    /// Index of the last entry that this node has applied.
    pub applied: u64,
    /// Index of the last entry that this node's durable checkpoint includes.
    pub checkpoint: u64,
    /// Index of the last entry purged from this node's log.
    pub purged: u64,
    /// The progress of every other member. Empty unless this node is the leader.
    pub replication: Vec<Replication>,
    /// The time since the leader sent the latest request that a quorum acknowledged. `None` on other nodes, and before the first
    /// acknowledgement.
    pub since_quorum: Option<Duration>,
}

impl Metrics {
    /// Whether `node` is close enough to the leader's log to become a voter or the leader. Always `false` unless this node is the leader.
    pub fn has_caught_up(&self, node: NodeId) -> bool {
        let mut rows = self.replication.iter();
        rows.any(|row| row.node == node && row.matched.is_some() && row.lag <= CAUGHT_UP)
    }
}

/// The replication progress of one member, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replication {
    /// A voter or learner other than the leader.
    pub node: NodeId,
    /// The match index, up to which its log is known to equal the leader's; `None` before its first successful reply.
    pub matched: Option<u64>,
    /// The number of entries by which it lags behind the leader's log.
    pub lag: u64,
}
