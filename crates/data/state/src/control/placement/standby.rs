//! Gives a standby node a replica of every partition, whatever the zones (ADR 22).

use std::collections::BTreeSet;

use super::repair::replaced;
use super::{Planner, Step};
use crate::NodeId;

impl Planner<'_> {
    /// The standby that must have every partition. A second one gets no replicas, because commits
    /// would wait for it. For the same reason, none gets a partition's only replica.
    pub(super) fn choose_standby(&self) -> Option<NodeId> {
        let up = self
            .loads
            .iter()
            .filter(|it| self.observed.standbys.contains(it.0));
        let fullest = up.max_by_key(|(_, load)| **load).map(|(node, _)| *node);
        fullest.filter(|_| self.factor > 1)
    }

    /// Orders the members by their claim to a replica: the standby first, and any other standby last.
    pub(super) fn reluctance(&self, node: NodeId) -> u8 {
        if self.standby == Some(node) {
            0
        } else {
            1 + u8::from(self.observed.standbys.contains(&node))
        }
    }

    /// Moves one replica to the standby, from the member that can spare it best.
    pub(super) fn fill_standby(&self, busy: &BTreeSet<NodeId>) -> Option<Step> {
        let standby = self
            .standby
            .filter(|it| !busy.contains(it) && !self.observed.scrubbing.contains(it))?;
        self.movable().find_map(|(partition, replicas)| {
            let fits = !replicas.contains(&standby) && self.shortage(standby, *partition).is_none();
            let from = self
                .surplus(replicas)
                .filter(|it| fits && !busy.contains(it))?;
            Some((*partition, replaced(replicas, from, Some(standby))))
        })
    }
}
