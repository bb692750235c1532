//! Finds a node that is much slower than the others or keeps crashing, and takes it out of service
//! (ADR 52).
//!
//! Ping replies carry the results of each node's probes, so all nodes reach the same [`verdict`].
//!
//! ```text
//! in service ──slow──► set aside ──drained, or its lease is over──► and withdrawn
//!      ▲                                                                 │
//!      └──── the node catches up ◄──── recovered, or another node fails ─┘
//! ```
//!
//! Only one node is set aside. If it is well and another one is not, they change places.
//!
//! Every node keeps the timers, so a new control leader needs no handover. No step on the way out
//! needs the slow node: its followers depose it, and its lease ends by itself.

mod verdict;

use std::collections::BTreeMap;
use std::time::Duration;

use magpie_failpoint::case;
use magpie_partitions::interface::group_ids::group_of;
use magpie_raft::RaftGroup;
use magpie_state::control::{Member, Service, Slowness};
use magpie_state::{NodeId, NodeIncarnation, StateMachine};
use magpie_task::OpaqueArc;
use tokio::time::Instant;

use self::verdict::{Report, rate_by_latest, slow_node, slow_node_beside};
use crate::group::ControlGroup;
use crate::health::Health;
use crate::members::Members;
use crate::members::delays::{OCCASIONAL_INTERVALS, SUSTAINED_INTERVALS};
use crate::placement::probation::Probation;
use crate::this_node::ThisNode;

const LOG: &str = "magpie_cluster::control::slowness";

/// A smaller cluster or group needs all of its nodes.
const NODES_MIN: usize = 3;
/// A node has recovered when no verdict has named it for so many election timeouts.
const RECOVERED_TIMEOUTS: u32 = 10;
/// The election timeouts in which a slow leader may hand over, and then each follower take over.
const TURN_TIMEOUTS: u32 = 2;

pub(crate) struct Watchdog {
    node: OpaqueArc<ThisNode>,
    control: ControlGroup,
    members: Members,
    health: Health,
    /// The previous round's finding. It takes two in a row to make a verdict.
    suspect: Option<NodeId>,
    aside: Option<Aside>,
    /// The node that has returned last, and when. Its ratings may still show its fault.
    returned: Option<(NodeId, Instant)>,
    probations: BTreeMap<NodeId, Probation>,
}

/// The node that is set aside.
#[derive(Clone, Copy)]
struct Aside {
    id: NodeIncarnation,
    service: Service,
    /// When this node first saw `service`, which is after its commit.
    since: Instant,
    slow_at: Instant,
}

impl Watchdog {
    pub(crate) fn new(health: &Health) -> Self {
        Self {
            node: health.node.clone(),
            control: health.control.clone(),
            members: health.members.clone(),
            health: health.clone(),
            suspect: None,
            aside: None,
            returned: None,
            probations: BTreeMap::new(),
        }
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(mut self) {
        self.control.until_floor().await;
        loop {
            magpie_task::tick(self.node.config.heartbeat * 2).await;
            // This comes first, or a node that has just returned would be judged by its old fault.
            self.follow_state();
            let slow = self.judge();
            // A node that crashes may look slow too, but only this cause outlasts its restart.
            let crashing = self
                .crashing()
                .filter(|id| slow.is_none_or(|it| it.0 == *id));
            let slow = crashing.map(|id| (id, Slowness::Crashes)).or(slow);
            let step = async {
                match (self.aside, slow) {
                    (Some(aside), Some((id, _))) if self.can_replace(aside.id, id) => {
                        self.end_probation(aside, id).await;
                    }
                    (Some(aside), _) => self.supervise(aside, slow).await,
                    (None, Some((id, cause))) => self.set_aside(id, cause).await,
                    (None, None) => {}
                }
            };
            // The verdict must stay current while Raft is stuck. The next round repeats the step.
            let _ = tokio::time::timeout(self.node.config.quorum_lost_after, step).await;
        }
    }

    fn judge(&mut self) -> Option<(NodeIncarnation, Slowness)> {
        let all = self.incarnations();
        self.probations
            .retain(|node, _| all.iter().any(|id| id.node == *node));
        let up = all.iter().filter(|id| !self.control.has_ended(**id));
        let reports = up.filter_map(|id| {
            let vitals = if *id == self.node.local() {
                self.members.vitals()
            } else {
                self.members
                    .peers
                    .vitals(*id, self.timeouts(SUSTAINED_INTERVALS))?
            };
            Some(Report {
                node: id.node,
                counter: id.incarnation.counter,
                vitals,
                is_current: self.members.is_reachable(*id),
            })
        });
        let mut reports = Vec::from_iter(reports);
        if let Some((node, at)) = self.returned
            && at.elapsed() < self.timeouts(OCCASIONAL_INTERVALS)
        {
            rate_by_latest(node, &mut reports);
        }
        // A standby's long links would hide a slow one. Two nodes need it as their witness.
        let is_near = |node| !self.members.is_standby(node);
        let mut members = all.iter().filter(|it| is_near(it.node)).count();
        if members >= NODES_MIN {
            reports.retain(|it| is_near(it.node));
        } else {
            members = all.len();
        }
        let found = match self.aside {
            Some(aside) => slow_node_beside(aside.id.node, &reports, members),
            None => slow_node(&reports, members),
        };
        let before = std::mem::replace(&mut self.suspect, found.map(|(node, _)| node));
        let verdict = found.filter(|_| before == self.suspect);
        self.members.peers.set_verdict(verdict);
        let (node, cause) = verdict?;
        Some((all.into_iter().find(|id| id.node == node)?, cause))
    }

    /// The member that keeps crashing, if it may be set aside for that.
    fn crashing(&self) -> Option<NodeIncarnation> {
        let peers = &self.members.peers;
        let id = peers.with_restarts(|it| it.looping(Instant::now()))?;
        let vitals = peers.vitals(id, Duration::MAX)?;
        // A group of one or two replicas needs the node anyway.
        let is_needed = self.control.state(|state| {
            let mut placed = state.placement().values();
            placed.any(|replicas| replicas.len() < NODES_MIN && replicas.contains(&id.node))
        });
        (vitals.slow_after_ms > 0 && !is_needed && !self.control.has_ended(id)).then_some(id)
    }

    fn follow_state(&mut self) {
        let before = self.aside.take();
        let current = self.control.state(|state| {
            let node = state.set_aside().filter(|node| state.is_up(*node))?;
            let member = state.members().get(&node)?;
            Some((member.node_incarnation(), state.service(member.id)))
        });
        let node = current.map(|(id, _)| id.node);
        if let Some(before) = before.filter(|it| Some(it.id.node) != node) {
            self.returned = Some((before.id.node, Instant::now()));
        } else if node.is_some() {
            self.returned
                .take_if(|(returned, _)| Some(*returned) == node);
        }
        let Some((id, service)) = current else {
            return;
        };
        let before = before.filter(|it| it.id == id);
        if before.is_none() && service.set_aside != Some(Slowness::Crashes) {
            let probation = self.probations.entry(id.node).or_default();
            probation.fail(0, self.node.config.election_timeout);
        }
        let now = Instant::now();
        let is_well = self.suspect != Some(id.node) && self.members.is_reachable(id);
        self.aside = Some(Aside {
            id,
            service,
            since: before
                .filter(|it| it.service == service)
                .map_or(now, |it| it.since),
            slow_at: before.filter(|_| is_well).map_or(now, |it| it.slow_at),
        });
    }

    async fn set_aside(&self, id: NodeIncarnation, cause: Slowness) {
        let Some(control) = self.node.groups.control() else {
            return;
        };
        if id == self.node.local() || !self.can_spare(id, self.node.config.quorum_lost_after) {
            return;
        }
        if !control.is_leader() {
            return self.depose(control, id.node).await;
        }
        let mut service = self.control.state(|state| state.service(id.node));
        service.set_aside = Some(cause);
        if self.control.set_service(id, service).await {
            case!("a node is set aside");
            case!("a crash loop is set aside", cause == Slowness::Crashes);
            magpie_metrics::SET_ASIDE_TOTAL.increment(1);
            tracing::warn!(target: LOG, node = self.control.name_of(id.node), %cause, "a slow node is set aside");
        }
    }

    /// Whether the node that is set aside can return, so that `slow` can be set aside in its place.
    fn can_replace(&self, aside: NodeIncarnation, slow: NodeIncarnation) -> bool {
        let age = self.node.config.quorum_lost_after;
        let mut others = self.incarnations();
        others.retain(|id| ![aside, slow].contains(id));
        aside.node != slow.node
            && self.members.is_reachable(aside)
            && others.iter().all(|id| self.will_serve(*id, age))
    }

    /// Returns a node to service early. A later round sets `slow` aside.
    async fn end_probation(&self, aside: Aside, slow: NodeIncarnation) {
        let Some(control) = self.node.groups.control() else {
            return;
        };
        if !control.is_leader() {
            self.depose(control, slow.node).await;
        } else if slow != self.node.local() {
            case!("a probation ends for another slow node");
            self.release(aside, false).await;
        }
    }

    async fn release(&self, aside: Aside, has_recovered: bool) {
        let service = Service {
            set_aside: None,
            ..aside.service
        };
        if self.control.set_service(aside.id, service).await {
            tracing::info!(target: LOG, node = self.control.name_of(aside.id.node), has_recovered, "a node is no longer set aside");
        }
    }

    async fn supervise(&self, aside: Aside, slow: Option<(NodeIncarnation, Slowness)>) {
        let Some(control) = self.node.groups.control() else {
            return;
        };
        let Aside {
            id,
            mut service,
            since,
            ..
        } = aside;
        let config = &self.node.config;
        if since.elapsed() > self.timeouts(TURN_TIMEOUTS)
            && self.can_spare(id, config.quorum_lost_after)
        {
            self.depose(control, id.node).await;
            for (_, group) in self.node.groups.partitions() {
                self.depose(&group, id.node).await;
            }
        }
        if !control.is_leader() {
            return;
        }
        let is_needed = !self.can_spare(id, 2 * config.quorum_lost_after);
        let is_over = if service.set_aside == Some(Slowness::Crashes) {
            let peers = &self.members.peers;
            peers.with_restarts(|it| it.is_stable(id, Instant::now()))
        } else {
            self.probations.get(&id.node).is_none_or(Probation::is_over)
        };
        let has_recovered = is_over && aside.slow_at.elapsed() > self.timeouts(RECOVERED_TIMEOUTS);
        if is_needed || has_recovered {
            self.release(aside, has_recovered).await;
        } else if !service.is_withdrawn
            && since.elapsed() > config.lease() + config.heartbeat
            && !self.leads_partition(id.node)
        {
            // Any later lease has shown the node that it is set aside. The margin is for clock drift.
            case!("a node that is set aside is withdrawn without its confirmation");
            service.is_withdrawn = true;
            self.control.set_service(id, service).await;
        } else if let Some((_, cause)) = slow.filter(|(slow, _)| *slow == id)
            && service.is_withdrawn
            && self.members.is_reachable(id)
            && service.set_aside != Some(cause)
        {
            // A stalled process looks like a bad link until it reports its own probes.
            service.set_aside = Some(cause);
            self.control.set_service(id, service).await;
        }
    }

    /// Whether all other members are emptied, or in service and have responded within `age`.
    fn can_spare(&self, slow: NodeIncarnation, age: Duration) -> bool {
        let all = self.incarnations();
        let mut others = all.iter().filter(|id| **id != slow);
        all.len() >= NODES_MIN && others.all(|id| self.will_serve(*id, age))
    }

    fn will_serve(&self, id: NodeIncarnation, age: Duration) -> bool {
        if id == self.node.local() {
            !self.health.is_draining() || self.health.is_returning() || self.node.config.is_standby
        } else {
            !self.control.has_ended(id) && self.members.peers.will_serve(id.node, age)
        }
    }

    /// Takes a group over if `slow` leads it. Its followers take turns by cluster time, because
    /// only one with the longest log may be able to win.
    async fn depose<M: StateMachine>(&self, group: &RaftGroup<M>, slow: NodeId) {
        let voters = group.members().voters;
        if group.leader() != Some(slow) || voters.len() < NODES_MIN {
            return;
        }
        let others = Vec::from_iter(voters.into_iter().filter(|node| *node != slow));
        let turn = self.node.groups.clock().now_ms()
            / self.timeouts(TURN_TIMEOUTS).as_millis() as u64
            + u64::from(group.group().0);
        if others[turn as usize % others.len()] == self.node.id() {
            case!("a slow leader is deposed");
            group.take_over_from(slow).await;
        }
    }

    fn leads_partition(&self, node: NodeId) -> bool {
        self.control.state(|state| {
            let mut partitions = state.placement().keys();
            partitions.any(|it| self.node.leaders.leader(group_of(*it)) == Some(node))
        })
    }

    fn incarnations(&self) -> Vec<NodeIncarnation> {
        self.control.state(|state| {
            state
                .counted_members()
                .map(Member::node_incarnation)
                .collect()
        })
    }

    fn timeouts(&self, count: u32) -> Duration {
        self.node.config.election_timeout * count
    }
}
