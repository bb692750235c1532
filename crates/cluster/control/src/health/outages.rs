//! Marks the partitions that have lost their majority, and lifts the marks when they have a leader
//! again (ADR 92).
//!
//! A mark is lifted in two steps. Before the first, the partition answers every batch that a node
//! built before the mark. Before the second, the outboxes deliver what has waited. So a client's old
//! messages precede its will, and both precede all new requests. That holds for a wrong mark too.
//! The members report their progress in their ping replies, so a new leader needs no handover.

use std::collections::BTreeSet;
use std::time::Duration;

use magpie_partitions::{Partitions, group_of};
use magpie_raft::RaftGroup;
use magpie_state::control::{ControlCommand, ControlState, Member, OutageMark};
use magpie_state::{NodeIncarnation, PartitionId};
use tokio::time::Instant;

use crate::group::ControlGroup;
use crate::members::Members;

const LOG: &str = "magpie_cluster::control::outages";

const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Up to this many members, a partition with a replica on each has the control group's majority.
const ALL_VOTING_MAX: usize = 3;

/// Runs on every node, and proposes the commands while that node leads the control group.
pub(crate) struct OutageKeeper {
    pub(crate) partitions: Partitions,
    pub(crate) control: ControlGroup,
    pub(crate) members: Members,
}

/// The marks whose partitions have a leader, since they and the members last changed.
struct Returning {
    marks: Vec<(PartitionId, OutageMark)>,
    incarnations_hash: u64,
    /// A node that has applied this index knows the marks, and refuses the ended incarnations.
    index: u64,
    since: Instant,
}

/// The partitions whose marks must wait for this node, for its ping replies. Read the applied index
/// first: a stream that is empty after its mark stays empty.
pub(crate) fn pending(partitions: &Partitions) -> Vec<u32> {
    if !partitions.is_formed() {
        return Vec::new();
    }
    let leaders = &partitions.leaders;
    let mut drained = leaders.outages.list();
    drained.retain(|it| leaders.outages.mark(*it).is_some_and(|it| it.is_drained));
    let mut pending = BTreeSet::new();
    if !drained.is_empty() {
        for (source, group) in partitions.groups.partitions() {
            if group.is_leader() && leaders.is_led(group_of(source)) {
                let targets = group.with_state(|it| it.outbox().targets()).into_iter();
                pending.extend(targets.map(|it| it.0).filter(|it| drained.contains(it)));
            }
        }
    }
    // A node with a hung disk cannot apply a mark, so this includes the partitions without one.
    let is_busy = |it: &PartitionId| partitions.stream(*it).has_unanswered();
    pending.extend(partitions.all().filter(is_busy));
    pending.into_iter().map(|it| it.0.into()).collect()
}

impl OutageKeeper {
    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        let mut leads_since = None;
        let mut returning = None;
        loop {
            magpie_task::tick(LOOK_EVERY).await;
            self.note_known();
            let control = self.partitions.groups.control();
            let Some(control) = control.filter(|it| it.is_leader()) else {
                leads_since = None;
                returning = None;
                continue;
            };
            let leads_since = *leads_since.get_or_insert_with(Instant::now);
            self.mark(leads_since).await;
            self.lift(control, &mut returning).await;
        }
    }

    /// A node that has not applied a mark within a lease serves no clients.
    fn note_known(&self) {
        let outages = &self.partitions.leaders.outages;
        if outages.list().is_empty() {
            return;
        }
        let mut others = self.up();
        others.retain(|it| it.node != self.partitions.local.node);
        let applied = |id: &NodeIncarnation| self.members.peers.control_applied(id.node);
        let everywhere = others.iter().map(applied).min().unwrap_or(u64::MAX);
        let lease = self.partitions.config.lease();
        outages.note_known(|index, at| index <= everywhere || at.elapsed() > lease);
    }

    async fn mark(&self, leads_since: Instant) {
        let Partitions {
            config, leaders, ..
        } = &self.partitions;
        // After a stall or a network partition, the other groups need time for their elections.
        let asks_since = self.members.peers.asks_since(config.quorum_lost_after);
        if leads_since.max(asks_since).elapsed() < config.quorum_lost_after * 2 {
            return;
        }
        let mut partitions = self.control.state(markable);
        partitions.retain(|it| {
            let leaderless = leaders.confirmed_ago(group_of(*it));
            leaderless.unwrap_or_else(|| self.members.node.started.elapsed()) > config.down_after
        });
        if partitions.is_empty() {
            return;
        }
        let numbers = numbers(partitions.iter().copied());
        if self
            .commit(ControlCommand::MarkUnavailable { partitions })
            .await
        {
            magpie_failpoint::case!("a partition is marked unavailable");
            tracing::warn!(target: LOG, partitions = numbers, "partitions have no majority, and requests that need them fail; start the nodes that are down");
        }
    }

    async fn lift(&self, control: &RaftGroup<ControlState>, returning: &mut Option<Returning>) {
        let mut marks = Vec::from_iter(self.control.state(|it| it.unavailable().clone()));
        marks.retain(|(partition, _)| self.members.node.is_confirmed(group_of(*partition)));
        if marks.is_empty() {
            *returning = None;
            return;
        }
        let incarnations_hash = self.control.incarnations_hash();
        returning.take_if(|it| it.marks != marks || it.incarnations_hash != incarnations_hash);
        let returning = &*returning.get_or_insert_with(|| Returning {
            marks: marks.clone(),
            incarnations_hash,
            index: control.metrics().last_log,
            since: Instant::now(),
        });
        let up = self.up();
        // An outbox that always has new records, or an undecided will, must not prolong the outage.
        let is_late = returning.since.elapsed() > self.partitions.config.lease();
        marks.retain(|(partition, mark)| {
            let has_finished = |id: &NodeIncarnation| self.has_finished(*id, *partition, returning);
            (mark.is_drained && is_late) || up.iter().all(has_finished)
        });
        if marks.is_empty() || self.control.incarnations_hash() != incarnations_hash {
            return;
        }
        let command = ControlCommand::LiftUnavailable {
            marks: marks.iter().map(|(of, it)| (*of, it.index)).collect(),
            confirmed: up.iter().map(|it| (it.node, it.incarnation)).collect(),
        };
        marks.retain(|(_, mark)| mark.is_drained);
        if self.commit(command).await && !marks.is_empty() {
            magpie_failpoint::case!("a mark is cleared");
            let partitions = numbers(marks.into_iter().map(|it| it.0));
            tracing::info!(target: LOG, partitions, "partitions are available again");
        }
    }

    /// Whether a member has done its part of the current step.
    fn has_finished(
        &self,
        id: NodeIncarnation,
        partition: PartitionId,
        returning: &Returning,
    ) -> bool {
        let report = if id == self.partitions.local {
            let applied = *self.control.applied().borrow();
            Some((Instant::now(), applied, pending(&self.partitions)))
        } else {
            self.members.peers.outage_report(id)
        };
        let Some((at, applied, pending)) = report.filter(|it| it.0 >= returning.since) else {
            return false;
        };
        if pending.contains(&partition.0.into()) {
            let mark = self.partitions.leaders.outages.mark(partition);
            let is_drained = mark.is_some_and(|it| it.is_drained);
            magpie_failpoint::case!("a mark waits for a stream", !is_drained);
            magpie_failpoint::case!("a mark waits for an outbox", is_drained);
            return false;
        }
        // A node with a hung disk applies nothing. Without a lease, it takes no requests, and it
        // applies the mark before it gets another lease.
        applied >= returning.index
            || self.control.service_of(id).is_withdrawn
            || at > returning.since + self.partitions.config.lease()
    }

    fn up(&self) -> Vec<NodeIncarnation> {
        self.control.state(|state| {
            let up = state.members().values().filter(|it| state.is_up(it.id));
            up.map(Member::node_incarnation).collect()
        })
    }

    /// Returns whether the command took effect. If not, a later round derives it again.
    async fn commit(&self, command: ControlCommand) -> bool {
        self.control.commit(command).await.is_ok()
    }
}

/// The partitions that get a mark if they have no leader.
fn markable(state: &ControlState) -> Vec<PartitionId> {
    let members = state.members();
    if members.keys().all(|it| state.is_up(*it)) {
        return Vec::new();
    }
    let markable = state.placement().iter().filter(|(partition, replicas)| {
        let is_everywhere = members.len() <= ALL_VOTING_MAX && replicas.len() >= members.len();
        !is_everywhere
            && !state.founders().contains_key(partition)
            && !state.unavailable().contains_key(partition)
    });
    markable.map(|(partition, _)| *partition).collect()
}

fn numbers(partitions: impl Iterator<Item = PartitionId>) -> String {
    Vec::from_iter(partitions.map(|it| it.to_string())).join(",")
}
