//! A group's leader.

use magpie_state::NodeId;

/// A group's leader, as far as this node knows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The current term, which never decreases.
    pub term: u64,
    /// The leader of that term; `None` while there is none or it is not known.
    pub leader: Option<NodeId>,
    /// Whether this node is the leader. A partitioned leader may believe so wrongly; only a [`read_index`](crate::RaftGroup::read_index) or a commit proves
    /// it.
    pub is_here: bool,
}
