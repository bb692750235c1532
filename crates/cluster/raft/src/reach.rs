//! Refuses the calls of a node that this one cannot call (ADR 37).
//!
//! Leaders dial their followers, so a node whose port is blocked would keep its leaderships while no
//! request reaches it. The refusal looks like a lost message to Raft, and is therefore always safe.

use std::collections::BTreeSet;

use magpie_state::NodeId;

/// The nodes that this node can call, as the control plane has found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reach {
    /// The members that no route has reached for some time.
    pub lost: BTreeSet<NodeId>,
    /// This node, and the members with which it exchanges calls in both directions.
    pub mutual: BTreeSet<NodeId>,
}

impl Reach {
    /// Whether a group has a majority without `caller`. `configs` has its voters, as two sets
    /// during a membership change.
    pub(super) fn can_spare(&self, caller: NodeId, configs: &[BTreeSet<u64>]) -> bool {
        let has_majority = |voters: &BTreeSet<u64>| {
            let others = self.mutual.iter().filter(|node| **node != caller);
            2 * others.filter(|node| voters.contains(&node.0)).count() > voters.len()
        };
        !configs.is_empty() && configs.iter().all(has_majority)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn can_spare_1(mutual: &[u64], configs: &[&[u64]]) -> bool {
        let reach = Reach {
            lost: BTreeSet::new(),
            mutual: mutual.iter().copied().map(NodeId).collect(),
        };
        let configs = Vec::from_iter(configs.iter().map(|it| it.iter().copied().collect()));
        reach.can_spare(NodeId(1), &configs)
    }

    #[test]
    fn only_a_majority_of_each_configuration_can_spare_the_caller() {
        assert!(can_spare_1(&[2, 3], &[&[1, 2, 3]]));
        assert!(!can_spare_1(&[1, 2], &[&[1, 2, 3]]));
        assert!(!can_spare_1(&[2, 4, 5], &[&[1, 2, 3]]));
        assert!(!can_spare_1(&[2, 3], &[&[1, 2]]));
        assert!(!can_spare_1(&[2, 3], &[&[1, 2, 3], &[1, 2, 4]]));
        assert!(can_spare_1(&[2, 3, 4], &[&[1, 2, 3], &[1, 2, 4]]));
        assert!(!can_spare_1(&[2, 3], &[]), "a new replica knows no voters");
    }
}
