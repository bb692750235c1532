//! Shared subscriptions in the replicated class: a partition's leader assigns each message to a member of the share group, and each node reads
//! the assignments for its connections. The replicated state and the wire format call an assignment a *deal*.
//!
//! ```text
//!  log ──► dispatcher (leader) ──► Deal ──► state of every replica ──► assignment tail (each node) ──► connections
//!              ▲                             │        ▲                                                    │
//!              └─ capacity, returned messages┘        └────────── JoinShare, ShareDone, PartShare ─────────┘
//! ```
//!
//! Nodes read assignments from the state, not from the log. A reader asks for the unfinished assignments above the last index that it has seen,
//! which also works after an outage or a snapshot. This module knows no connection; `broker/delivery/share_groups.rs` delivers the messages.

mod assignments;
mod dispatcher;
mod group_index;
mod ordered;
mod pending;
mod sweep;

use crate::control::ControlPlane;
use crate::partitions::groups::Groups;
use crate::tail::Feeds;

pub(crate) use assignments::serve_assignments;
pub use assignments::{AssignedMessage, AssignmentTail};
pub(crate) use dispatcher::lead;
pub(crate) use sweep::serve_subscribed;

/// The parts of a node that dispatchers use.
pub(crate) struct ShareParts {
    pub(crate) groups: Groups,
    pub(crate) feeds: Feeds,
    /// Reports which nodes are reachable, and routes queries to them.
    pub(crate) control: ControlPlane,
    /// The most unfinished messages that one member may have in one partition.
    pub(crate) window: usize,
    /// The number of partitions in the cluster.
    pub(crate) partitions: u16,
}
