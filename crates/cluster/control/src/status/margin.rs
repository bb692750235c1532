//! How many more nodes may fail before a Raft group loses its majority.
//!
//! It is judged by the voters that the leaders report, and not by the placement, so it is also
//! right while replicas move. Every node has those reports for all groups.

use magpie_partitions::Margin;
use magpie_partitions::interface::group_ids::{CONTROL, group_of};
use magpie_raft::GroupId;
use magpie_state::{NodeId, PartitionId};

use crate::members::Members;

impl Members {
    /// The margin of the cluster; `None` until it is formed.
    pub(crate) fn margin(&self) -> Option<Margin> {
        let partitions = self.control.state(|state| {
            state.cluster()?;
            Some(Vec::from_iter(state.placement().keys().copied()))
        })?;
        let of_control = self.failures_tolerated(CONTROL);
        let with_failures = |it: PartitionId| (it.0, self.failures_tolerated(group_of(it)));
        let of_partitions = Vec::from_iter(partitions.into_iter().map(with_failures));
        let failures = of_partitions
            .iter()
            .map(|it| it.1)
            .fold(of_control, u32::min);
        let weakest = of_partitions.iter().filter(|it| it.1 == failures);
        Some(Margin {
            failures,
            is_control_weakest: of_control == failures,
            weakest_partitions: weakest.map(|it| it.0).collect(),
        })
    }

    /// The groups of the partitions that are marked as unavailable. They have no leader to report on them.
    pub(crate) fn unavailable_groups(&self) -> Vec<GroupId> {
        self.control
            .state(|state| state.unavailable().keys().copied().map(group_of).collect())
    }

    /// A voter counts if it responds and has caught up. A group that has lost its majority, or has
    /// had no leader since this node started, tolerates nothing.
    fn failures_tolerated(&self, group: GroupId) -> u32 {
        let Some(report) = self.peers.report_of(group) else {
            return 0;
        };
        let age = self.node.config.quorum_lost_after;
        let counts = |node: NodeId| {
            let responds = node == self.node.id() || self.hears(node);
            responds && !self.peers.is_recovering(node, age) && !report.lagging.contains(&node)
        };
        report.members.spare_voters(counts).unwrap_or(0)
    }
}
