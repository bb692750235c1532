//! The state machine of the control group: members, replica placement, cluster settings, routes of the direct class, and access control.

mod budgets;
mod command;
mod last_backup;
mod member;
mod outages;
mod placement;
mod raise;
mod restore;
mod routes;
mod rows;
mod service;
mod shared_settings;
mod zones;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use magpie_access::{Change, Tables};
use magpie_codec::TopicFilter;
use magpie_router::{Limits, NODES_MAX, RouteTable};

pub use budgets::{Division, MemoryOffer};
pub use command::{ControlAnswer, ControlCommand, Requirement, RouteChange};
pub use member::{Member, MemberState, Settings};
pub use outages::OutageMark;
pub use placement::{
    Capacity, Observed, Obstacle, Unplaced, is_placing, plan, unplaced, unplaced_without,
};
pub use raise::Raise;
pub use service::{Service, Slowness};
pub use shared_settings::{SettingValues, SharedSettings};
pub use zones::Zones;

use crate::machine::CHANGED_MAX;
use crate::{
    ClusterId, DecodeError, HistoryChange, HistoryRules, Incarnation, NodeId, NodeIncarnation,
    PartitionId, Row, Sink, Sinks, StateMachine, Version,
};

/// The limits of the route table. They must be the same on every node, because each replica applies them itself. At about 150 bytes per filter they
/// allow some 10 GB, so the [ceiling](ControlState::memory_ceiling) is usually reached first.
pub const ROUTE_LIMITS: Limits = Limits {
    filters_max: 1 << 26,
    levels_max: 128,
    shapes_max: 256,
};

/// State of the control group, on every node.
#[derive(Debug)]
pub struct ControlState {
    cluster: Option<ClusterId>,
    replaced: Vec<ClusterId>,
    /// For each restore to more partitions, oldest first: its log index, and the number of partitions before it.
    splits: Vec<(u64, u16)>,
    settings: Settings,
    shared_settings: Arc<SharedSettings>,
    version: Version,
    raise: Option<Raise>,
    members: BTreeMap<NodeId, Member>,
    /// Members that were removed or replaced. Their ids can never join again.
    former: BTreeSet<NodeId>,
    zones: Zones,
    standbys: BTreeSet<NodeId>,
    /// The memory that each member offers for replicated state.
    budgets: BTreeMap<NodeId, MemoryOffer>,
    /// The memory that each partition used at its leader's last report, in bytes.
    memory_uses: BTreeMap<PartitionId, u64>,
    /// The members whose current incarnation has ever left service.
    services: BTreeMap<NodeId, Service>,
    /// Replicas of each partition, the preferred leader first.
    placement: BTreeMap<PartitionId, Vec<NodeId>>,
    /// The initial replicas of each partition that is not known to have had a leader. Only they may bootstrap its Raft group.
    founders: BTreeMap<PartitionId, Vec<NodeId>>,
    unavailable: BTreeMap<PartitionId, OutageMark>,
    routes: RouteTable<NodeId>,
    /// The estimated memory of `routes`.
    route_bytes: u64,
    access: Tables,
    history: HistoryRules,
    sinks: Sinks,
    uses_topic_memberships: bool,
    last_backup_ms: Option<u64>,
    /// The ids of recent backups, newest first.
    backup_ids: Vec<String>,
    /// Keys of rows changed since the last checkpoint.
    changed: HashSet<Vec<u8>, foldhash::fast::FixedState>,
}

impl Default for ControlState {
    fn default() -> Self {
        Self {
            cluster: None,
            replaced: Vec::new(),
            splits: Vec::new(),
            settings: Settings::default(),
            shared_settings: Arc::default(),
            version: Version::FIRST,
            raise: None,
            members: BTreeMap::new(),
            former: BTreeSet::new(),
            zones: Zones::default(),
            standbys: BTreeSet::new(),
            budgets: BTreeMap::new(),
            memory_uses: BTreeMap::new(),
            services: BTreeMap::new(),
            placement: BTreeMap::new(),
            founders: BTreeMap::new(),
            unavailable: BTreeMap::new(),
            routes: RouteTable::with_limits(ROUTE_LIMITS),
            route_bytes: 0,
            access: Tables::default(),
            history: HistoryRules::default(),
            sinks: Sinks::default(),
            uses_topic_memberships: false,
            last_backup_ms: None,
            backup_ids: Vec::new(),
            changed: HashSet::default(),
        }
    }
}

impl ControlState {
    /// The history rules.
    pub const fn history(&self) -> &HistoryRules {
        &self.history
    }

    /// The history rules that store QoS 0 messages.
    pub fn qos0_rules(&self) -> impl Iterator<Item = &crate::HistoryRule> {
        self.history.rules.iter().filter(|it| it.stores_qos0)
    }

    /// The filters of the history rules and sinks that store QoS 0 messages.
    pub fn qos0_filters(&self) -> impl Iterator<Item = TopicFilter> {
        let sinks = self.sinks.sinks.iter().filter(|it| it.stores_qos0);
        let of_rules = self.qos0_rules().map(|rule| rule.filter.clone());
        of_rules.chain(sinks.flat_map(Sink::topic_filters))
    }

    /// The sinks, with their secrets.
    pub const fn sinks(&self) -> &Sinks {
        &self.sinks
    }

    /// The cluster, once it is formed.
    pub const fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// The settings that were fixed when the cluster formed, and the direct filters.
    pub const fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Members by id, those that are down included.
    pub const fn members(&self) -> &BTreeMap<NodeId, Member> {
        &self.members
    }

    /// Whether a node was removed or replaced, and so can never join again.
    pub fn is_former(&self, node: NodeId) -> bool {
        self.former.contains(&node)
    }

    /// Replicas of each placed partition, the preferred leader first.
    pub const fn placement(&self) -> &BTreeMap<PartitionId, Vec<NodeId>> {
        &self.placement
    }

    /// The nodes that may bootstrap each partition's Raft group, the preferred one first: its initial replicas, until it has had a leader. No other
    /// node may do so, nor one that returns later without its data.
    pub const fn founders(&self) -> &BTreeMap<PartitionId, Vec<NodeId>> {
        &self.founders
    }

    /// The nodes that have an online subscriber, by filter. Plain routes outlive their incarnation until they are withdrawn.
    pub const fn routes(&self) -> &RouteTable<NodeId> {
        &self.routes
    }

    /// Users, ACL rules and bans.
    pub const fn access(&self) -> &Tables {
        &self.access
    }

    /// Whether a user has ever had a topic membership. Until then, a CONNECT does not look for any.
    pub const fn uses_topic_memberships(&self) -> bool {
        self.uses_topic_memberships
    }

    /// Whether an incarnation is known to have ended: it was marked down, a newer one has announced itself, or its node was removed. An incarnation
    /// that this state does not know yet has not ended.
    pub fn has_ended(&self, id: NodeIncarnation) -> bool {
        self.members.get(&id.node).map_or_else(
            || self.former.contains(&id.node),
            |member| {
                let known = member.incarnation;
                id.incarnation.counter < known.counter
                    || (id.incarnation == known && member.state == MemberState::Down)
            },
        )
    }

    /// The answer that announcing `id` would get. `previous` is the preceding incarnation, according to the node's data directory.
    #[must_use]
    pub fn check_announce(&self, id: NodeIncarnation, previous: Incarnation) -> ControlAnswer {
        if self.former.contains(&id.node) {
            return ControlAnswer::Left;
        }
        let Some(known) = self.members.get(&id.node) else {
            return refused("not a member");
        };
        let (new, old) = (id.incarnation, known.incarnation);
        let is_copy = |it: Incarnation| it.counter == old.counter && it.nonce != old.nonce;
        if new.counter < old.counter || is_copy(new) || is_copy(previous) {
            return ControlAnswer::Fenced { newest: old };
        }
        if new == old && known.state == MemberState::Down {
            return ControlAnswer::Down;
        }
        ControlAnswer::Done
    }

    /// Why `member` must not join in place of `replaces`: the cluster is full, or the member to be replaced is back.
    ///
    /// The proposer checks this. From data format 4 on, `apply` checks it again, which closes the race with other commands.
    pub fn join_refusal(&self, member: &Member, replaces: Option<NodeId>) -> Option<String> {
        match replaces.and_then(|old| self.members.get(&old)) {
            Some(old)
                if old.state == MemberState::Up || old.cluster_addr != member.cluster_addr =>
            {
                Some(format!("member {} ({}) has rejoined", old.id, old.name))
            }
            None if self.members.len() >= NODES_MAX && !self.members.contains_key(&member.id) => {
                Some(format!(
                    "the cluster has reached its limit of {NODES_MAX} nodes: remove one with magpie ctl remove first"
                ))
            }
            _ => None,
        }
    }
}

impl StateMachine for ControlState {
    type Answer = ControlAnswer;
    type LogExcerpt = ();

    fn apply(&mut self, index: u64, command: &Bytes) -> ControlAnswer {
        match ControlCommand::decode(command) {
            Ok(ControlCommand::Form {
                cluster,
                settings,
                members,
                version,
            }) => self.form(cluster, settings, members, version),
            Ok(ControlCommand::Join {
                member,
                replaces,
                newest,
            }) => self.join(member, replaces, newest),
            Ok(ControlCommand::PrepareRaise(raise)) => self.prepare_raise(raise),
            Ok(ControlCommand::RecordBackup {
                started_ms,
                is_correction,
            }) => self.record_backup(started_ms, is_correction),
            Ok(ControlCommand::BeginBackup { id }) => self.begin_backup(id),
            Ok(ControlCommand::CancelRaise) => self.cancel_raise(),
            Ok(ControlCommand::CommitRaise { raise, confirmed }) => {
                self.commit_raise(raise, &confirmed)
            }
            Ok(ControlCommand::Announce { member, previous }) => self.announce(member, previous),
            Ok(ControlCommand::MarkDown { node, incarnation }) => self.mark_down(node, incarnation),
            Ok(ControlCommand::SetService {
                node,
                incarnation,
                service,
            }) => self.set_service(node, incarnation, service),
            Ok(ControlCommand::Remove { node }) => self.remove(node),
            Ok(ControlCommand::SetZone { node, zone }) => self.set_zone(node, zone),
            Ok(ControlCommand::SetStandby { node, is_standby }) => {
                self.set_standby(node, is_standby)
            }
            Ok(ControlCommand::SetBudget { node, offer }) => self.set_budget(node, offer),
            Ok(ControlCommand::ReportMemory { uses }) => self.report_memory(uses),
            Ok(ControlCommand::SetReplicas {
                partition,
                replicas,
            }) => self.set_replicas(partition, replicas),
            Ok(ControlCommand::SetReplicationFactor { factor }) => {
                self.set_replication_factor(factor)
            }
            Ok(ControlCommand::MarkFounded { partitions }) => self.mark_founded(&partitions),
            Ok(ControlCommand::MarkUnavailable { partitions }) => {
                self.mark_unavailable(index, &partitions)
            }
            Ok(ControlCommand::LiftUnavailable { marks, confirmed }) => {
                self.lift_unavailable(index, &marks, &confirmed)
            }
            Ok(ControlCommand::Routes {
                node,
                incarnation,
                changes,
            }) => self.change_routes(node, incarnation, &changes),
            Ok(ControlCommand::SetSharedSettings(next)) => self.set_shared_settings(next),
            Ok(ControlCommand::SetDirect { filters }) => self.set_direct(filters),
            Ok(ControlCommand::UseTopicMemberships) => {
                self.uses_topic_memberships = true;
                self.changed.insert(rows::topic_memberships_key());
                ControlAnswer::Done
            }
            Ok(ControlCommand::History(change)) => self.change_history(change),
            Ok(ControlCommand::Sinks(change)) => self.change_sinks(change),
            Ok(ControlCommand::Access(change)) => self.change_access(change),
            Err(error) => ControlAnswer::Unreadable(error),
        }
    }

    fn unreadable(answer: &ControlAnswer) -> Option<DecodeError> {
        match answer {
            ControlAnswer::Unreadable(error) => Some(*error),
            _ => None,
        }
    }

    fn version_of(command: &Bytes) -> Version {
        ControlCommand::decode(command).map_or(Version::NEWEST, |it| it.version())
    }

    fn wants_checkpoint(&self) -> bool {
        self.changed.len() > CHANGED_MAX.get()
    }

    fn take_changed(&mut self) -> Vec<Row> {
        let keys = std::mem::take(&mut self.changed);
        keys.into_iter()
            .map(|key| Row {
                value: self.value(&key).map(Into::into),
                key,
            })
            .collect()
    }

    fn rows(&self) -> Vec<Row> {
        self.keys()
            .map(|key| Row {
                value: self.value(&key).map(Into::into),
                key,
            })
            .collect()
    }

    fn load(&mut self, row: Row) -> Result<(), DecodeError> {
        self.load_row(row)
    }
}

impl ControlState {
    fn form(
        &mut self,
        cluster: ClusterId,
        settings: Settings,
        members: Vec<Member>,
        version: Version,
    ) -> ControlAnswer {
        if let Some(formed) = self.cluster {
            // A retry after a lost response succeeds.
            return if formed == cluster {
                ControlAnswer::Done
            } else {
                refused("the cluster is already formed")
            };
        }
        self.cluster = Some(cluster);
        self.settings = settings;
        self.version = version;
        self.changed.insert(rows::settings_key());
        for member in members {
            self.changed.insert(rows::member_key(member.id));
            self.members.insert(member.id, member);
        }
        ControlAnswer::Done
    }

    fn join(&mut self, member: Member, replaces: Option<NodeId>, newest: Version) -> ControlAnswer {
        if self.former.contains(&member.id) {
            return ControlAnswer::Left;
        }
        if newest < self.version {
            return ControlAnswer::Refused(self.version.refuses(newest));
        }
        if self.version >= Version::JOIN_CHECKS
            && let Some(why) = self.join_refusal(&member, replaces)
        {
            return ControlAnswer::Refused(why);
        }
        let same_address = self
            .members
            .values()
            .find(|known| known.cluster_addr == member.cluster_addr);
        match same_address {
            Some(known) if known.id == member.id => {
                return self.announce(member, Incarnation::default());
            }
            Some(known) if replaces == Some(known.id) && known.state == MemberState::Up => {
                return refused("the member with this address is up");
            }
            Some(known) if replaces != Some(known.id) => {
                return refused("another member has this address");
            }
            _ => {}
        }
        if let Some(old) = replaces.filter(|old| self.members.contains_key(old)) {
            // The new member inherits the replicas of the one that it replaces, so that no other data moves.
            for replicas in self.placement.values_mut() {
                replicas
                    .iter_mut()
                    .filter(|node| **node == old)
                    .for_each(|node| *node = member.id);
            }
            let partitions: Vec<_> = self.placement.keys().copied().collect();
            self.changed
                .extend(partitions.into_iter().map(rows::placement_key));
            self.forget_member(old);
        }
        self.changed.insert(rows::member_key(member.id));
        self.members.insert(member.id, member);
        ControlAnswer::Done
    }

    /// Records the new incarnation and the addresses of a member that has started.
    fn announce(&mut self, member: Member, previous: Incarnation) -> ControlAnswer {
        let id = member.node_incarnation();
        let answer = self.check_announce(id, previous);
        if answer != ControlAnswer::Done {
            return answer;
        }
        let known = self.members.get(&member.id);
        if known.is_some_and(|known| known.incarnation != member.incarnation) {
            self.end_incarnation(member.id);
        }
        self.changed.insert(rows::member_key(member.id));
        self.members.insert(
            member.id,
            Member {
                state: MemberState::Up,
                ..member
            },
        );
        ControlAnswer::Done
    }

    fn mark_down(&mut self, node: NodeId, incarnation: Incarnation) -> ControlAnswer {
        if let Some(member) = self
            .members
            .get_mut(&node)
            .filter(|member| member.incarnation == incarnation)
        {
            member.state = MemberState::Down;
            self.changed.insert(rows::member_key(node));
            self.end_incarnation(node);
        }
        ControlAnswer::Done
    }

    fn remove(&mut self, node: NodeId) -> ControlAnswer {
        if self
            .members
            .get(&node)
            .is_some_and(|member| member.state == MemberState::Up)
        {
            return refused("the node is up; stop it first");
        }
        if self
            .placement
            .values()
            .any(|replicas| replicas.len() == 1 && replicas[0] == node)
        {
            return refused("the node holds the only replica of a partition");
        }
        self.forget_member(node);
        ControlAnswer::Done
    }

    fn forget_member(&mut self, node: NodeId) {
        self.drop_routes(node);
        self.drop_service(node);
        self.members.remove(&node);
        self.former.insert(node);
        if self.standbys.remove(&node) {
            self.changed.insert(rows::standby_key(node));
        }
        if self.zones.0.remove(&node).is_some() {
            self.changed.insert(rows::zone_key(node));
        }
        if self.budgets.remove(&node).is_some() {
            self.changed.insert(rows::budget_key(node));
        }
        self.changed.insert(rows::member_key(node));
        self.changed.insert(rows::former_key(node));
    }

    fn set_replicas(&mut self, partition: PartitionId, replicas: Vec<NodeId>) -> ControlAnswer {
        if replicas.is_empty() || replicas.iter().any(|node| !self.members.contains_key(node)) {
            return refused("a partition needs at least one replica, and all must be members");
        }
        self.changed.insert(rows::placement_key(partition));
        if !self.placement.contains_key(&partition) {
            self.changed.insert(rows::founders_key(partition));
            self.founders.insert(partition, replicas.clone());
        }
        self.placement.insert(partition, replicas);
        ControlAnswer::Done
    }

    fn mark_founded(&mut self, partitions: &[PartitionId]) -> ControlAnswer {
        for partition in partitions {
            if self.founders.remove(partition).is_some() {
                self.changed.insert(rows::founders_key(*partition));
            }
        }
        ControlAnswer::Done
    }

    fn set_direct(&mut self, filters: Vec<String>) -> ControlAnswer {
        if filters
            .iter()
            .any(|filter| TopicFilter::try_from(filter.as_str()).is_err())
        {
            return refused("not a topic filter");
        }
        self.settings.direct_filters = filters;
        self.changed.insert(rows::settings_key());
        ControlAnswer::Done
    }

    fn change_history(&mut self, change: HistoryChange) -> ControlAnswer {
        self.changed.insert(rows::history_key());
        let changed = self.history.apply(change);
        changed.map_or_else(ControlAnswer::Refused, |()| ControlAnswer::Done)
    }

    fn change_sinks(&mut self, change: crate::SinkChange) -> ControlAnswer {
        self.changed.insert(rows::sinks_key());
        let changed = self.sinks.apply(change);
        changed.map_or_else(ControlAnswer::Refused, |()| ControlAnswer::Done)
    }

    fn change_access(&mut self, change: Change) -> ControlAnswer {
        if self.version < Version::REVOCATION_ENDS
            && self.access.snapshot().exceeds_assured_revocations(&change)
        {
            return refused(
                "data format 8 allows no further users with revoked tokens: run `magpie ctl upgrade`, and set auth.jwt_lifetime_max",
            );
        }
        let mut touched = Vec::new();
        let changed = self.access.apply(change, &mut touched);
        self.changed.extend(touched.iter().map(rows::access_key));
        match changed {
            Ok(changed) => ControlAnswer::Access(changed),
            Err(error) => ControlAnswer::Refused(error.to_string()),
        }
    }
}

fn refused(why: &str) -> ControlAnswer {
    ControlAnswer::Refused(why.to_owned())
}

#[cfg(test)]
mod tests;
