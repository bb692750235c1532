//! Finds the replicas that are being copied, by comparing the placement with the members that each partition's leader reports.

use std::collections::BTreeSet;

use magpie_partitions::interface::group_ids::group_of;
use magpie_state::NodeId;
use magpie_state::control::{MemberState, Moves, plan};

use crate::members::Members;

impl Members {
    /// Whether replicas are moving or about to move, or a partition has not reported. A move to a node that is down does not count.
    pub fn is_placing(&self) -> bool {
        self.moves().is_none_or(|it| {
            !it.nodes.is_empty() || self.control.state(|state| plan(state, &it)).is_some()
        })
    }

    /// `None` unless every partition has reported recently.
    pub(crate) fn moves(&self) -> Option<Moves> {
        let age = self.node.config.quorum_lost_after;
        self.control.state(|state| {
            let state_of = |node: &NodeId| state.members().get(node).map(|it| it.state);
            let mut moves = state.founders().is_empty().then(Moves::default)?;
            for (partition, replicas) in state.placement() {
                let wanted = BTreeSet::from_iter(replicas.iter().copied());
                let report = self.peers.report_of(group_of(*partition));
                let now = report.filter(|it| it.asked.elapsed() <= age)?.members;
                magpie_failpoint::case!(
                    "a move waits for a removed node",
                    wanted.iter().any(|it| state_of(it).is_none())
                        && wanted
                            .symmetric_difference(&now.voters)
                            .any(|it| state_of(it).is_some())
                );
                // A group may wait for a former member until the partition is placed again.
                if (!now.is_joint && now.voters == wanted)
                    || wanted.iter().any(|it| state_of(it).is_none())
                {
                    continue;
                }
                moves.partitions.insert(*partition);
                // A move that waits for a node that is down must not hold up the others.
                if wanted
                    .iter()
                    .all(|it| state_of(it) == Some(MemberState::Up))
                {
                    moves.nodes.extend(wanted.symmetric_difference(&now.voters));
                    // While a replica copies its history, it votes beside the one that it replaces. It is taken to be the least loaded.
                    let load = |node: &&NodeId| {
                        state
                            .placement()
                            .values()
                            .filter(|it| it.contains(node))
                            .count()
                    };
                    moves.nodes.extend(
                        wanted
                            .iter()
                            .min_by_key(load)
                            .filter(|_| wanted.is_subset(&now.voters)),
                    );
                }
            }
            Some(moves)
        })
    }
}
