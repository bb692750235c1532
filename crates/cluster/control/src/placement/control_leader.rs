//! The periodic tasks of the control group's leader: it commits the cluster's formation, declares unresponsive members down, keeps the
//! voters in step with the members, places partitions, and drives data format upgrades.
//!
//! Each step is derived from the replicated state and is idempotent, so a new leader needs no handover.

use std::collections::BTreeSet;
use std::time::Duration;

use magpie_partitions::interface::group_ids::group_of;
use magpie_raft::RaftGroup;
use magpie_state::control::{ControlCommand, ControlState, Member, MemberState, Zones, plan};
use magpie_state::{NodeId, NodeIncarnation, PartitionId, Version};
use magpie_task::OpaqueArc;
use tokio::time::Instant;

use super::failure_detector::FailureDetector;
use super::voter_count;
use crate::formats::Formats;
use crate::group::ControlGroup;
use crate::members::Members;
use crate::this_node::ThisNode;

const LOG: &str = "magpie_cluster::control::control_leader";

const LOOK_EVERY: Duration = Duration::from_millis(200);
/// The timeout of a membership change. The next round checks its outcome.
const CHANGE_WITHIN: Duration = Duration::from_secs(5);

/// Acts whenever this node leads the control group.
#[derive(Clone)]
pub(crate) struct ControlLeader {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) control: ControlGroup,
    pub(crate) members: Members,
    pub(crate) formats: Formats,
}

impl ControlLeader {
    /// Runs the leader's tasks whenever this node leads, until it stops.
    pub(crate) async fn lead_control(self) {
        let mut applied = self.control.applied();
        // `Some` only while this node leads.
        let mut detector: Option<FailureDetector> = None;
        let mut repeated = None;
        loop {
            match self.node.groups.control() {
                Some(control) if control.is_leader() => {
                    let detector = detector.get_or_insert_with(FailureDetector::new);
                    tokio::select! {
                        () = self.node.stop.cancelled() => return,
                        () = self.lead_once(control, detector, &mut repeated) => {}
                    }
                }
                _ => detector = None,
            }
            tokio::select! {
                () = self.node.stop.cancelled() => return,
                _ = applied.changed() => {}
                () = magpie_task::tick(LOOK_EVERY) => {}
            }
        }
    }

    async fn lead_once(
        &self,
        control: &RaftGroup<ControlState>,
        detector: &mut FailureDetector,
        repeated: &mut Option<Instant>,
    ) {
        // Applies everything committed so far before acting on the state.
        if !self.is_current(control) && control.catch_up().await.is_err() {
            return;
        }
        if self.control.state(|state| state.cluster().is_none()) {
            if let Some(founding) = self.node.file.founding() {
                self.command(ControlCommand::Form {
                    cluster: founding.cluster,
                    settings: founding.settings,
                    members: founding.members,
                    version: founding.version,
                })
                .await;
            }
            return;
        }
        self.declare_down(detector).await;
        self.members.record_standbys().await;
        if !self.control.allows(Version::FLOOR) || self.members.record_zones().await {
            self.keep_voters(control).await;
            self.place_partitions().await;
        }
        self.formats.lead_versions(repeated).await;
    }

    /// Whether this leader has applied its whole log, and a quorum has answered its latest
    /// heartbeats. A read index would only repeat those heartbeats.
    fn is_current(&self, control: &RaftGroup<ControlState>) -> bool {
        let metrics = control.metrics();
        let recent = self.node.config.heartbeat * 3 / 2;
        metrics.applied == metrics.last_log && metrics.since_quorum.is_some_and(|it| it < recent)
    }

    /// Proposes one step. If it fails, the next round derives it again.
    async fn command(&self, command: ControlCommand) -> bool {
        self.control.propose(command).await.is_ok()
    }

    async fn declare_down(&self, detector: &mut FailureDetector) {
        let incarnations: Vec<NodeIncarnation> = self.control.state(|state| {
            let up = state.members().values();
            let up =
                up.filter(|member| member.state == MemberState::Up && member.id != self.node.id());
            up.map(Member::node_incarnation).collect()
        });
        let (peers, config) = (&self.members.peers, &self.node.config);
        // A member that only answers calls may still be needed for this leader's quorum.
        let can_spare = self.members.reaches_majority();
        let heard = |id| {
            let is_needed = !can_spare && peers.is_running(id, config.down_after);
            is_needed.then(Instant::now).or_else(|| peers.heard(id))
        };
        let asks_since = peers.asks_since(config.quorum_lost_after);
        // By then a node without a confirmed leader has lost its lease.
        let grace = config.lease() + config.quorum_lost_after;
        for id in detector.unresponsive(&incarnations, heard, asks_since, grace, config.down_after)
        {
            tracing::warn!(target: LOG, node = %id.node, life = %id.incarnation, "member declared down");
            let NodeIncarnation { node, incarnation } = id;
            self.command(ControlCommand::MarkDown { node, incarnation })
                .await;
        }
    }

    /// Makes one Raft membership change that brings the control group closer to the cluster's member list.
    async fn keep_voters(&self, control: &RaftGroup<ControlState>) {
        let members: Vec<Member> = self
            .control
            .state(|state| state.members().values().cloned().collect());
        let now = control.members();
        let metrics = control.metrics();
        let reachable = self.members.reachable_others();
        let caught_up = |node| {
            node == self.node.id() || (metrics.has_caught_up(node) && reachable.contains(&node))
        };
        let spread = self.control.state(|state| {
            let counted = state.counted_members().map(|it| it.id).collect();
            let factor = state.settings().replication_factor;
            Spread::new(&members, &counted, state.zones(), factor)
        });
        let next = next_members(&members, &spread, &now, self.node.id(), caught_up);
        let Some((voters, learners)) = next else {
            return;
        };
        if voters != now.voters && !self.members.has_live_majority(&voters) {
            return;
        }
        tracing::info!(
            target: LOG,
            ?voters,
            ?learners,
            "changing the members of the control group"
        );
        let change = control.change_members(&voters, &learners);
        match tokio::time::timeout(CHANGE_WITHIN, change).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::info!(target: LOG, %error, "membership change of the control group failed")
            }
            Err(_) => {
                tracing::info!(target: LOG, "membership change of the control group timed out")
            }
        }
    }

    async fn place_partitions(&self) {
        let founded: Vec<PartitionId> = self.control.state(|state| {
            let led = self
                .members
                .peers
                .led_within(self.node.config.quorum_lost_after);
            let founding = state.founders().keys();
            founding
                .filter(|partition| led.contains(&group_of(**partition)))
                .copied()
                .collect()
        });
        if !founded.is_empty() {
            self.command(ControlCommand::MarkFounded {
                partitions: founded,
            })
            .await;
        }
        loop {
            let step = self.members.observe(|state, observed| {
                let step = plan(state, &observed)?;
                let is_new = !state.placement().contains_key(&step.0);
                magpie_failpoint::case!(
                    "a partition is placed while another is silent",
                    state.founders().is_empty() && !observed.silent.is_empty()
                );
                Some((step, is_new))
            });
            let Some(((partition, replicas), is_new)) = step else {
                return;
            };
            let nodes = Vec::from_iter(replicas.iter().map(ToString::to_string)).join(",");
            tracing::info!(target: LOG, %partition, replicas = %nodes, "placing a partition");
            let is_placed = self
                .command(ControlCommand::SetReplicas {
                    partition,
                    replicas,
                })
                .await;
            if !is_placed || !is_new {
                magpie_failpoint::fail_point!("move.placed", [&self.node.config.node_name]);
                return;
            }
        }
    }
}

/// How the control group's voters are spread over zones.
struct Spread {
    zones: Zones,
    /// The wanted number of voters.
    voters: usize,
    per_zone_max: usize,
}

impl Spread {
    /// Only the `counted` members need a vote. Three voters stay even so, because two survive no failure.
    fn new(
        members: &[Member],
        counted: &BTreeSet<NodeId>,
        zones: &Zones,
        replication_factor: u8,
    ) -> Self {
        let all = members.iter().map(|member| member.id).collect();
        let (ids, count) = if counted.len() < 3 {
            (&all, members.len().min(3))
        } else {
            (counted, counted.len())
        };
        let minority = |voters: usize| voters.saturating_sub(1) / 2;
        let survives = |voters| zones.per_zone_max(ids, voters) <= minority(voters);
        let usual = voter_count(count, replication_factor);
        // With zones of 3, 1 and 1 nodes, three voters survive the loss of any zone, and five do not. Five stay if partitions tolerate two
        // failed nodes.
        let is_fewer_better =
            usual > 3 && replication_factor < 5 && !survives(usual) && survives(3);
        let voters = if is_fewer_better { 3 } else { usual };
        Self {
            zones: zones.clone(),
            voters,
            per_zone_max: zones.per_zone_max(ids, voters).max(minority(voters)),
        }
    }

    /// The first `count` candidates, skipping those in a full zone while others are left. A voter that is down thus keeps its zone's place,
    /// unless that would leave no majority up.
    fn choose(&self, candidates: &[&Member], count: usize) -> BTreeSet<NodeId> {
        let (mut chosen, mut skipped) = (Vec::<&Member>::new(), Vec::new());
        for member in candidates {
            let earlier = chosen.iter().map(|member| member.id);
            match self.zones.count_with(member.id, earlier) < self.per_zone_max {
                true => chosen.push(member),
                false => skipped.push(*member),
            }
        }
        chosen.append(&mut skipped);
        let up = chosen.iter().take(count);
        let up = up.filter(|member| member.state == MemberState::Up);
        let order = match up.count() * 2 > count {
            true => chosen.as_slice(),
            false => candidates,
        };
        order.iter().take(count).map(|member| member.id).collect()
    }
}

/// The next voters and learners of the control group, or `None` if no change is due.
///
/// Every member joins the group as a learner, and may vote once it has caught up. Voters are chosen in this order: the leader, members that
/// are up before those that are down, and current voters before new ones.
fn next_members(
    members: &[Member],
    spread: &Spread,
    now: &magpie_raft::Members,
    leader: NodeId,
    caught_up: impl Fn(NodeId) -> bool,
) -> Option<(BTreeSet<NodeId>, BTreeSet<NodeId>)> {
    let ids: BTreeSet<NodeId> = members.iter().map(|member| member.id).collect();
    let in_group: BTreeSet<NodeId> = now.all().collect();
    let newcomers: BTreeSet<NodeId> = ids.difference(&in_group).copied().collect();
    if !newcomers.is_empty() {
        let learners = now.learners.union(&newcomers).copied().collect();
        return Some((now.voters.clone(), learners));
    }
    let can_vote = |member: &&Member| {
        let is_up = member.state == MemberState::Up;
        now.voters.contains(&member.id) || (is_up && caught_up(member.id))
    };
    let mut candidates: Vec<&Member> = members.iter().filter(can_vote).collect();
    candidates.sort_by_key(|member| {
        let is_down = member.state == MemberState::Down;
        let is_new = !now.voters.contains(&member.id);
        (member.id != leader, is_down, is_new, member.id)
    });
    let wanted = spread.voters;
    let is_catching_up = |member: &Member| {
        member.state == MemberState::Up && !now.voters.contains(&member.id) && !caught_up(member.id)
    };
    if candidates.len() < wanted && members.iter().any(is_catching_up) {
        return None;
    }
    // There are too few candidates if a member is down and never voted. An even count would only enlarge the quorum.
    let count = match candidates.len() {
        few if few < wanted => voter_count(few, u8::MAX).max(1),
        _ => wanted,
    };
    let voters = spread.choose(&candidates, count);
    if candidates.len() < wanted && voters.len() <= now.voters.intersection(&ids).count() {
        // The change gains no voter, so it is only needed to drop a removed member or to leave a joint configuration.
        if now.voters.is_subset(&ids) && in_group.is_subset(&ids) && !now.is_joint {
            return None;
        }
    }
    let learners: BTreeSet<NodeId> = ids.difference(&voters).copied().collect();
    let is_same = voters == now.voters && learners == now.learners && !now.is_joint;
    (!is_same && !voters.is_empty()).then_some((voters, learners))
}

#[cfg(test)]
mod tests;
