//! The other members as this node sees them: where they are, and whether they respond.
//!
//! [`peers`](peers) holds one record for each, with its latest ping reply, and [`reports`](reports) adds the groups that they lead.
//! [`addresses`](addresses) finds members that have moved, and [`relay`](relay) routes around a partial network partition.
//! [`secrets`](secrets), [`zones`](zones), [`load`](load), [`holdings`](holdings) and [`history_copies`](history_copies) track what else they report.
//! [`probes`](probes) measures this node and its links, and [`delays`](delays) rates the results.
//! [`contacts`](contacts) finds one-way links, [`trials`](trials) those that lose large packets, and [`restarts`](restarts) a crash loop.
//! `downtimes` measures how long members have been down.

pub(crate) mod addresses;
pub(crate) mod contacts;
pub(crate) mod delays;
mod downtimes;
pub(crate) mod hello;
pub(crate) mod history_copies;
pub(crate) mod holdings;
pub(crate) mod load;
pub(crate) mod peers;
pub(crate) mod probes;
pub(crate) mod relay;
pub(crate) mod reports;
pub(crate) mod restarts;
pub(crate) mod secrets;
pub(crate) mod standbys;
pub(crate) mod trials;
pub(crate) mod tunnel;
pub(crate) mod zones;

use std::collections::BTreeSet;
use std::sync::Arc;

use magpie_partitions::group_of;
use magpie_raft::{GroupId, Metrics, Reach};
use magpie_rpc::CallStreams;
use magpie_state::control::{Member, Slowness};
use magpie_state::{NodeId, NodeIncarnation, PartitionId};
use magpie_task::OpaqueArc;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::holdings::OwnHoldings;
use self::peers::Peers;
use self::probes::Measured;
use crate::group::ControlGroup;
use crate::proto::PingRequest;
use crate::this_node::ThisNode;

/// This node's knowledge of the other members. Unlike the control state, it needs no quorum to change. Cheap to clone.
#[derive(Clone)]
pub struct Members {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) control: ControlGroup,
    pub(crate) peers: Peers,
    pub(crate) pings: OpaqueArc<CallStreams<PingRequest>>,
    pub(crate) measured: Arc<Measured>,
    pub(crate) holdings: Arc<OwnHoldings>,
    /// Used only if this node is a standby.
    pub(crate) completeness: Arc<Mutex<standbys::Completeness>>,
}

impl Members {
    pub(crate) fn new(control: &ControlGroup) -> Self {
        Self {
            node: control.node.clone(),
            control: control.clone(),
            peers: Peers::new(control.node.config.quorum_lost_after),
            pings: OpaqueArc::default(),
            measured: Arc::default(),
            holdings: Arc::default(),
            completeness: Arc::default(),
        }
    }

    /// Whether this incarnation of a node answered a recent ping, and can call this node too.
    pub fn is_reachable(&self, id: NodeIncarnation) -> bool {
        let age = self.node.config.quorum_lost_after;
        id == self.node.local() || self.peers.is_reachable(id, age)
    }

    /// The other members that are [reachable](Self::is_reachable).
    pub fn reachable_others(&self) -> Vec<NodeId> {
        let this_node = self.node.local().node;
        self.control.state(|state| {
            let incarnations = state.members().values().map(Member::node_incarnation);
            let others = incarnations.filter(|id| id.node != this_node && self.is_reachable(*id));
            others.map(|id| id.node).collect()
        })
    }

    /// The reachable other members that may have clients. Waits for all nodes include only these.
    pub fn serving_others(&self) -> Vec<NodeId> {
        let mut others = self.reachable_others();
        self.control
            .state(|state| others.retain(|node| !state.service(*node).is_withdrawn));
        others
    }

    /// Why a member that is up is slow, or is still set aside.
    pub fn slowness(&self, node: NodeId) -> Option<Slowness> {
        let verdict = self.peers.verdict().filter(|(slow, _)| *slow == node);
        let looping = self.peers.with_restarts(|it| it.looping(Instant::now()));
        let crashes = looping.filter(|id| id.node == node);
        let service = self
            .control
            .state(|state| state.is_up(node).then(|| state.service(node)))?;
        service
            .set_aside
            .or_else(|| crashes.map(|_| Slowness::Crashes))
            .or_else(|| verdict.map(|(_, cause)| cause))
    }

    /// Records the other members' incarnations. Call it after each change of the control state.
    pub(crate) fn observe_restarts(&self) {
        let local = self.node.local();
        let members: Vec<_> = self.control.state(|state| {
            let ids = state.members().values().map(Member::node_incarnation);
            ids.map(|id| (id, state.service(id.node))).collect()
        });
        // Until its own announcement, this node replays the restarts of its absence in a moment.
        if members.iter().all(|(id, _)| *id != local) {
            return;
        }
        for (id, service) in members {
            self.peers.observe_incarnation(id);
            if service.is_withdrawn {
                self.peers
                    .with_restarts(|it| it.set_leaving(id, service.set_aside.is_none()));
            }
        }
    }

    /// The members that this node can and cannot call, for the Raft groups.
    pub(crate) fn reach(&self) -> Reach {
        let mut lost = self.peers.with_contacts(|it| it.lost(Instant::now()));
        self.control
            .state(|state| lost.retain(|node| state.members().contains_key(node)));
        let mutual = self.reachable_others().into_iter().chain([self.node.id()]);
        Reach {
            lost,
            mutual: mutual.collect(),
        }
    }

    pub(crate) fn set_loses_large_packets(&self, node: NodeId, is_so: bool) {
        self.peers
            .with_contacts(|it| it.set_loses_large_packets(node, is_so));
    }

    /// The nodes that should have a replica of a partition, in the order in which to ask them: the
    /// leader first, and slow members last.
    pub fn replicas_of(&self, partition: PartitionId) -> Vec<NodeId> {
        let leader = self.node.leaders.leader(group_of(partition));
        let placed = self
            .control
            .state(|state| state.placement().get(&partition).cloned());
        let mut others = placed.unwrap_or_default();
        others.retain(|node| Some(*node) != leader);
        self.put_slow_last(&mut others);
        leader.into_iter().chain(others).collect()
    }

    /// Sorts a list of sources by their [distance](Self::distance), and otherwise keeps its order.
    pub fn put_slow_last(&self, nodes: &mut [NodeId]) {
        nodes.sort_by_cached_key(|node| self.distance(*node));
    }

    /// Ranks a member as a source of data: a slow one comes late, and a standby at another site last.
    pub fn distance(&self, node: NodeId) -> impl Ord + Copy + use<> {
        let is_far = node != self.node.id() && self.is_standby(node);
        (is_far, self.slowness(node).is_some())
    }

    /// The members that are set aside or withdrawn, and so deliver nothing.
    pub fn out_of_service(&self) -> Vec<NodeId> {
        self.control.state(|state| {
            let is_out = |node: &NodeId| {
                let service = state.service(*node);
                service.is_withdrawn || service.set_aside.is_some()
            };
            state.members().keys().copied().filter(is_out).collect()
        })
    }

    /// Whether another member responds, and is neither draining nor slow.
    pub(crate) fn is_dependable(&self, node: NodeId) -> bool {
        let age = self.node.config.quorum_lost_after;
        self.peers.can_lead(node, age) && self.slowness(node).is_none()
    }

    /// Whether a node may lead a partition: the placement gives it a replica or, while replicas move, it reports that it still has one.
    pub fn may_lead(&self, partition: PartitionId, node: NodeId) -> bool {
        let is_placed = self.control.state(|state| {
            let replicas = state.placement().get(&partition);
            replicas.is_some_and(|replicas| replicas.contains(&node))
        });
        is_placed || self.peers.hosts(node, group_of(partition))
    }

    /// Whether a node answered a recent ping. It may be unable to call this node.
    pub(crate) fn hears(&self, node: NodeId) -> bool {
        let age = self.node.config.quorum_lost_after;
        self.peers.hears(node, age)
    }

    /// Whether `node` could lead a group with these metrics at once.
    pub(crate) fn can_take(&self, metrics: &Metrics, node: NodeId) -> bool {
        metrics.has_caught_up(node) && self.is_dependable(node)
    }

    /// Whether neither a control group leader nor any other node has responded for `quorum_lost_after`.
    pub(crate) fn is_alone(&self) -> bool {
        let age = self.node.config.quorum_lost_after;
        self.node.cut_off_for().is_some_and(|time| time > age) && !self.peers.hears_somebody(age)
    }

    /// Whether the group has lost its leader just now, and this node reaches a majority. Replacing a silent leader takes longer than
    /// `quorum_lost_after`, and no other node would serve the clients better meanwhile.
    pub(crate) fn is_electing(&self, group: GroupId) -> bool {
        let age = 2 * self.node.config.quorum_lost_after;
        self.node.leaders.confirmed_within(group, age) && self.reaches_majority()
    }

    pub(crate) fn reaches_majority(&self) -> bool {
        let reachable = 1 + self.reachable_others().len();
        self.control.state(|state| {
            // The first test spares a healthy cluster the search through the placement.
            2 * reachable > state.members().len() || {
                let is_majority = 2 * reachable > state.counted_members().count();
                magpie_failpoint::case!("a majority leaves out an emptied member", is_majority);
                is_majority
            }
        })
    }

    /// Whether a majority of these voters respond. Joint consensus with any others would get stuck, and commit nothing more.
    pub(crate) fn has_live_majority(&self, voters: &BTreeSet<NodeId>) -> bool {
        let live = self.reachable_others().into_iter().chain([self.node.id()]);
        let has_majority = 2 * live.filter(|it| voters.contains(it)).count() > voters.len();
        magpie_failpoint::case!(
            "a change of voters waits for a live majority",
            !has_majority
        );
        has_majority
    }

    /// Every member with its best known address.
    pub(crate) fn addresses(&self) -> Vec<(NodeId, String)> {
        let recorded = self.recorded().into_iter();
        let directory = self.node.channels.directory();
        let now = |(node, _, address)| (node, directory.address(node).unwrap_or(address));
        recorded.map(now).collect()
    }

    /// Every member with the address that it announced, and the counter of the incarnation that announced it.
    pub(crate) fn recorded(&self) -> Vec<(NodeId, u64, String)> {
        let place = |member: &Member| {
            let counter = member.incarnation.counter;
            (member.id, counter, member.cluster_addr.clone())
        };
        let members: Vec<_> = self
            .control
            .state(|state| state.members().values().map(place).collect());
        if !members.is_empty() {
            return members;
        }
        match self.node.file.founding() {
            Some(founding) => founding.members.iter().map(place).collect(),
            None => {
                let addresses = self.node.file.addresses().into_iter();
                addresses
                    .map(|(node, address)| (node, 0, address))
                    .collect()
            }
        }
    }

    /// Uses the recorded addresses, unless newer ones are known.
    pub(crate) fn place_recorded(&self) {
        for (node, counter, address) in self.recorded() {
            self.place(node, counter, &address);
        }
    }

    /// Forgets nodes that are not members.
    pub fn retain(&self, members: &BTreeSet<NodeId>) {
        let channels = &self.node.channels;
        let before = channels.directory().watch().borrow().clone();
        for gone in before.keys().filter(|node| !members.contains(node)) {
            channels.directory().remove(*gone);
            channels.forget(*gone);
        }
        self.peers.retain(members);
    }
}
