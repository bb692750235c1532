//! Which replicas lack history. A replica votes before it has copied its history, so a majority of voters does not show that history is safe.
//!
//! Each ping reply lists the holes of the member's replicas. The status counts the complete ones, and a node that can fill a hole should not stop.

use std::collections::HashMap;
use std::time::Duration;

use magpie_history::Span;
use magpie_partitions::interface::group_ids::group_of;
use magpie_state::{NodeId, PartitionId};

use super::Members;
use crate::archives::Hole;
use crate::proto;

/// A reply names at most this many holes of one replica. It fills them in this order.
const HOLES_MAX: usize = 16;

/// The holes of a member's replicas. A replica that has never been current is absent.
pub(crate) type Holes = HashMap<PartitionId, Vec<Hole>>;

pub(crate) fn decode<'a>(copies: impl Iterator<Item = &'a proto::HistoryCopy>) -> Holes {
    let hole = |it: &proto::HistoryHole| Hole {
        series: it.series,
        span: Span {
            above: it.above,
            upto: it.upto,
        },
        is_awaited: it.is_awaited,
    };
    let replicas = copies.filter_map(|it| {
        let partition = PartitionId(it.partition.try_into().ok()?);
        Some((
            partition,
            it.holes.iter().take(HOLES_MAX).map(hole).collect(),
        ))
    });
    replicas.collect()
}

impl Members {
    /// The report of this node's current replicas.
    pub(crate) fn history_copies(&self) -> proto::HistoryCopies {
        let hole = |it: &Hole| proto::HistoryHole {
            series: it.series,
            above: it.span.above,
            upto: it.span.upto,
            is_awaited: it.is_awaited,
        };
        let partitions = self.node.groups.partitions().into_iter();
        let replicas = partitions.filter_map(|(partition, _)| {
            let holes = self.node.archives.holes(partition)?;
            Some(proto::HistoryCopy {
                partition: partition.0.into(),
                holes: holes.iter().take(HOLES_MAX).map(hole).collect(),
            })
        });
        proto::HistoryCopies {
            replicas: replicas.collect(),
        }
    }

    /// The members of a partition's group that have yet to report a complete copy of its history.
    /// Awaited history counts once one of them has it. A member that has never answered counts as
    /// complete.
    pub(crate) fn lacking_history(&self, partition: PartitionId) -> Vec<NodeId> {
        let Some(report) = self.peers.report_of(group_of(partition)) else {
            return Vec::new();
        };
        let reported = |node: NodeId| {
            let holes = if node == self.node.id() {
                let mut holes = self.node.archives.holes(partition)?;
                // All nodes must judge by the same lists.
                holes.truncate(HOLES_MAX);
                Some(holes)
            } else {
                self.peers
                    .holes(node, Duration::MAX, |all| all.get(&partition).cloned())?
            };
            Some((node, holes))
        };
        let replicas = Vec::from_iter(report.members.all().filter_map(reported));
        let is_nowhere = |hole: &Hole| {
            let contains = |it: &Hole| {
                it.series == hole.series
                    && it.span.above <= hole.span.above
                    && hole.span.upto <= it.span.upto
            };
            let mut lists = replicas.iter().filter_map(|(_, holes)| holes.as_ref());
            lists.all(|holes| holes.iter().any(contains))
        };
        let is_complete =
            |holes: &Vec<Hole>| holes.iter().all(|it| it.is_awaited && is_nowhere(it));
        let lacking = replicas
            .iter()
            .filter(|(_, holes)| !holes.as_ref().is_some_and(is_complete));
        lacking.map(|(node, _)| *node).collect()
    }

    /// Why this node should not stop: it has history that another replica still lacks. A hole that this node cannot fill is no reason,
    /// and neither is that of a member that does not answer, because waiting would not help either.
    pub(crate) fn history_objection(&self) -> Option<String> {
        let (archives, age) = (&self.node.archives, self.node.config.quorum_lost_after);
        let mut partitions = self.node.groups.partitions().into_iter();
        let (partition, node) = partitions.find_map(|(partition, _)| {
            let members = self.peers.report_of(group_of(partition))?.members;
            members.all().find(|node| *node == self.node.id())?;
            let needs_this = |node: &NodeId| match self
                .peers
                .holes(*node, age, |all| all.get(&partition).cloned())
            {
                Some(Some(holes)) => holes
                    .iter()
                    .any(|it| archives.can_fill(partition, Some(it))),
                Some(None) => members.learners.contains(node) && archives.can_fill(partition, None),
                None => false,
            };
            let node = members.all().find(needs_this)?;
            Some((partition, node))
        })?;
        let name = self
            .control
            .state(|state| Some(state.members().get(&node)?.name.clone()))?;
        Some(format!(
            "this node has history of partition {partition} that {name} is still copying. If this lasts, check the free disk space and the log of {name}"
        ))
    }
}
