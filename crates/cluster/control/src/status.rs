//! Assembles the status report for operators from all parts of the control plane.

mod margin;

use std::collections::{BTreeMap, HashMap};

use magpie_partitions::interface::group_ids::group_of;
use magpie_partitions::replica_task::Partition;
use magpie_partitions::{
    GroupStatus, LogStatus, MemberStatus, PartitionContents, Readiness, Status,
};
use magpie_raft::RaftGroup;
use magpie_state::control::{MemberState, Zones};
use magpie_state::{NodeId, PartitionId, StateMachine};
use tokio::time::Instant;

use crate::members::Members;
use crate::members::peers::SupportedVersions;
use crate::plane::ControlPlane;

impl ControlPlane {
    fn member_statuses(&self, zones: &Zones) -> Vec<MemberStatus> {
        let control = self.node.groups.control();
        let voters = control
            .map(|group| group.members().voters)
            .unwrap_or_default();
        let member_versions: HashMap<NodeId, SupportedVersions> = self
            .formats
            .member_versions()
            .into_iter()
            .filter_map(|(node, supported_versions)| Some((node, supported_versions?)))
            .collect();
        let nodes = self.members.recorded().into_iter();
        let slow = nodes.filter_map(|(node, ..)| Some((node, self.members.slowness(node)?)));
        let slow: HashMap<_, _> = slow.collect();
        let own = self.health.is_set_aside().then(|| self.node.id());
        let set_aside = own.or_else(|| {
            self.control
                .state(|state| state.set_aside().filter(|node| state.is_up(*node)))
        });
        let peers = &self.members.peers;
        self.control.state(|state| {
            let members = state.members().values().map(|member| MemberStatus {
                cluster_secret: self.members.secrets_of(member.id).0,
                has_second_secret: self.members.secrets_of(member.id).1,
                version: member_versions.get(&member.id).map(|it| it.release.clone()),
                newest_format: member_versions.get(&member.id).map(|it| it.newest.0),
                id: member.id.to_string(),
                name: member.name.clone(),
                state: String::from(match member.state {
                    MemberState::Up => "up",
                    MemberState::Down => "down",
                }),
                reachable: member.id == self.node.id() || self.members.hears(member.id),
                relay: self
                    .relays
                    .of(member.id)
                    .and_then(|relay| Some(state.members().get(&relay)?.name.clone())),
                broken_link: peers.with_contacts(|it| it.fault(member.id, Instant::now())),
                slow: slow.get(&member.id).map(ToString::to_string),
                slowness: slow.get(&member.id).copied(),
                set_aside: set_aside == Some(member.id),
                standby: self
                    .members
                    .standby_status(member.id, state.is_standby(member.id)),
                draining: set_aside != Some(member.id)
                    && !self.members.is_standby(member.id)
                    && if member.id == self.node.id() {
                        self.health.is_draining()
                    } else {
                        peers.is_draining(member.id, self.node.config.quorum_lost_after)
                    },
                incarnation: member.incarnation.to_string(),
                cluster_addr: member.cluster_addr.clone(),
                mqtt_addr: member.mqtt_addr.clone(),
                http_addr: member.http_addr.clone(),
                zone: zones.of(member.id).map(str::to_owned),
                voter: voters.contains(&member.id),
                this: member.id == self.node.id(),
            });
            members.collect()
        })
    }

    /// This node's status, without the tail positions, which the caller adds.
    pub fn status(&self) -> Status {
        let zones = self.members.reported_zones();
        let count = self
            .control
            .settings()
            .borrow()
            .as_ref()
            .map_or(1, |it| it.partitions);
        let is_hung = self.members.has_hung_disk();
        let mut partitions = self.node.groups.partitions();
        partitions.sort_by_key(|(partition, _)| *partition);
        let partitions = partitions.iter().map(|(partition, group)| GroupStatus {
            holds: Some(self.contents_of(*partition, group, count)),
            compared: self
                .checker
                .compared
                .of(*partition)
                .filter(|it| !(it.equal && is_hung)),
            ..group_status(&self.members, partition.to_string(), group)
        });
        let control = self
            .node
            .groups
            .control()
            .map(|group| group_status(&self.members, String::from("control"), group));
        let lacking = self.lacking_history();
        debug_assert!(
            lacking.is_sorted_by_key(|(partition, _)| *partition),
            "the report lists the partitions in ascending order"
        );
        Status {
            cluster_id: self.node.file.cluster().map(|cluster| cluster.to_string()),
            node_id: self.node.id().to_string(),
            node_name: self.node.config.node_name.clone(),
            not_ready: match &*self.health.readiness.borrow() {
                Readiness::Ready => String::new(),
                Readiness::NotReady(why) => why.clone(),
            },
            members: self.member_statuses(&zones),
            groups: control.into_iter().chain(partitions).collect(),
            routes: self.control.state(|state| state.routes().len()),
            foreign_seeds: self.health.seed_check.foreign_seeds(),
            secret_refusals: self.members.secret_refusals(),
            margin: self.members.margin(),
            under_replicated: self.under_replicated(&lacking),
            unavailable: Vec::from_iter(self.node.leaders.outages.list().iter().map(|it| it.0)),
            missing_history: self.by_name(&lacking),
            zones: self.members.zone_status(&zones),
            log: LogStatus::of(&self.disk.log),
        }
    }

    fn contents_of(
        &self,
        partition: PartitionId,
        group: &Partition,
        count: u16,
    ) -> PartitionContents {
        let settings = self.node.config.settings.get();
        let mut contents = group.with_state(|state| PartitionContents::of(state, &settings, count));
        let memory = &mut contents.memory;
        memory.index = self.budget.index_bytes(partition).unwrap_or(0);
        memory.smallest = self.control.state(|it| it.smallest_budget());
        contents
    }

    /// The replicas that lack history, in the order of their partitions.
    fn lacking_history(&self) -> Vec<(PartitionId, NodeId)> {
        let partitions = self.control.state(|state| {
            let has_series = !(state.history().rules.is_empty() && state.sinks().sinks.is_empty());
            Vec::from_iter(state.placement().keys().copied().filter(|_| has_series))
        });
        let replicas = partitions.into_iter().flat_map(|partition| {
            let nodes = self.members.lacking_history(partition).into_iter();
            nodes.map(move |node| (partition, node))
        });
        replicas.collect()
    }

    fn by_name(&self, replicas: &[(PartitionId, NodeId)]) -> BTreeMap<String, Vec<u16>> {
        let mut named: BTreeMap<_, Vec<_>> = BTreeMap::new();
        self.control.state(|state| {
            for (partition, node) in replicas {
                if let Some(member) = state.members().get(node) {
                    named
                        .entry(member.name.clone())
                        .or_default()
                        .push(partition.0);
                }
            }
        });
        named
    }

    /// The partitions with fewer voting replicas than the replication factor and the members allow, by their leaders' last reports. A
    /// replica on a member that is down counts; one on a removed member, or one that is still being copied, does not. Nor does one that
    /// lacks history, which it copies only after it has become a voter.
    fn under_replicated(&self, lacking: &[(PartitionId, NodeId)]) -> Vec<u16> {
        self.control.state(|state| {
            let members = state.members();
            let settings = state.settings();
            let wanted = members.len().min(settings.replication_factor.into());
            let counts = |node: &NodeId, partition| {
                members.contains_key(node) && !lacking.contains(&(partition, *node))
            };
            let is_short = |partition: &PartitionId| {
                let report = self.members.peers.report_of(group_of(*partition));
                report.is_some_and(|report| {
                    let voters = report.members.voters.iter();
                    voters.filter(|node| counts(node, *partition)).count() < wanted
                })
            };
            let partitions = state.placement().keys().copied();
            partitions.filter(is_short).map(|it| it.0).collect()
        })
    }
}

fn group_status<M: StateMachine>(
    members: &Members,
    name: String,
    group: &RaftGroup<M>,
) -> GroupStatus {
    let metrics = group.metrics();
    GroupStatus {
        group: name,
        term: metrics.term,
        leader: metrics.leader.map(|leader| leader.to_string()),
        has_quorum: members.node.is_confirmed(group.group()),
        // A leader with a hung disk cannot store the next term, and so never steps down.
        leading: group.is_leader() && !members.is_replaced(group),
        voters: group
            .members()
            .voters
            .iter()
            .map(ToString::to_string)
            .collect(),
        last_log: metrics.last_log,
        committed: metrics.committed,
        applied: metrics.applied,
        log_held_bytes: group.log_held_bytes(),
        tail: None,
        holds: None,
        compared: None,
    }
}
