//! The control plane: which nodes belong to the cluster, in which incarnation, and where replicas run.
//!
//! The control group's state records what is agreed; this module acts on it. It knows no message and no client. Each start of a node is a
//! new incarnation ([`NodeIncarnation`]).
//!
//! [`formation`] forms or joins a cluster, and [`announce`] registers each incarnation. [`ping`] monitors the members and learns the
//! leaders, and [`addresses`] finds members that have moved. [`replicas`] starts and stops replicas according to the placement.
//! [`control_leader`] and [`partition_leader`] hold the leaders' periodic tasks. [`consistency_check`] detects diverged replicas, and
//! [`foreign_seeds`] detects seeds that are not members. [`secrets`] compares the cluster secrets, [`zones`] records the members' zones,
//! and [`restart_safety`] decides whether this node may stop. [`relay`] routes around a partial network partition.

mod access;
mod addresses;
mod announce;
mod bulk;
mod consistency_check;
mod control_leader;
mod disk_budget;
mod every_node;
mod failover;
mod failure_detector;
mod follow;
mod foreign_seeds;
mod formation;
mod forward;
pub(crate) mod identity_file;
mod load;
mod operations;
mod partition_leader;
mod peers;
mod ping;
mod proto;
mod readiness;
mod relay;
mod replicas;
mod restart_safety;
mod secrets;
mod service;
mod stale_routes;
mod throttled_log;
mod tunnel;
mod versions;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use magpie_access::Policy;
use magpie_raft::{Observer, Registry};
use magpie_rpc::{Channels, Guard, Identity};
use magpie_state::control::{ControlState, Member, MemberState, Settings};
use magpie_state::partition::PartitionState;
use magpie_state::{Incarnation, NodeId, NodeIncarnation, PartitionId};
use magpie_storage::Log;
use magpie_task::OpaqueArc;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::control::identity_file::IdentityFile;
use crate::interface::group_ids::group_of;
use crate::interface::status::fatal_switch::FatalSwitch;
use crate::partitions::groups::Groups;
use crate::partitions::leaders::Leaders;
use crate::partitions::query::QueryContext;
use crate::stream::Stream;
use crate::{Config, Event, Readiness, StartError};
use addresses::AddressBook;
use load::OwnLoad;
pub use load::{Load, NodeLoad};
use peers::Peers;
use throttled_log::ThrottledLog;

/// Creates the apply observer of a new replica, and the handle to the lowest index that a reader still needs.
pub(crate) type FeedOf =
    Arc<dyn Fn(PartitionId) -> (Arc<dyn Observer<PartitionState>>, Arc<AtomicU64>) + Send + Sync>;

/// The dependencies of [`ControlPlane`].
pub(crate) struct ControlParts {
    pub(crate) config: Arc<Config>,
    /// The identity file of the open data directory, from which `identity` was built.
    pub(crate) identity_file: IdentityFile,
    pub(crate) identity: Arc<Identity>,
    pub(crate) channels: Channels,
    pub(crate) guard: Guard,
    pub(crate) registry: Registry,
    pub(crate) log: Log,
    pub(crate) stores: magpie_raft::Stores,
    pub(crate) groups: Groups,
    pub(crate) leaders: Leaders,
    pub(crate) feed_of: FeedOf,
    pub(crate) events: mpsc::Sender<Event>,
    pub(crate) fatal: FatalSwitch,
    pub(crate) stop: CancellationToken,
}

/// This node's part of the control plane: its state and tasks. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ControlPlane {
    inner: OpaqueArc<LocalMember>,
}

struct LocalMember {
    config: Arc<Config>,
    file: IdentityFile,
    identity: Arc<Identity>,
    channels: Channels,
    guard: Guard,
    registry: Registry,
    log: Log,
    stores: magpie_raft::Stores,
    groups: Groups,
    leaders: Leaders,
    feed_of: FeedOf,
    events: mpsc::Sender<Event>,
    fatal: FatalSwitch,
    stop: CancellationToken,
    peers: Peers,
    relays: relay::Relays,
    address_book: AddressBook,
    seed_check: foreign_seeds::SeedCheck,
    secret_check: secrets::SecretCheck,
    started: Instant,
    /// The empty state that readers see until the control group runs.
    blank: ControlState,
    mark: OnceLock<magpie_codec::ClusterMark>,
    applied: watch::Sender<u64>,
    settings: watch::Sender<Option<Settings>>,
    /// The policy compiled from the locally applied users, ACL rules and bans.
    policy: watch::Sender<Arc<Policy>>,
    policy_confirmation: access::Confirmation,
    /// A copy of the flag in the control state, which every CONNECT checks.
    uses_topic_memberships: watch::Sender<bool>,
    has_history_rules: AtomicBool,
    changes: Arc<follow::Changes>,
    readiness: watch::Sender<Readiness>,
    /// When this incarnation's announcement was committed.
    announced: watch::Sender<Option<Instant>>,
    /// Whether the locally applied state contains this incarnation, so that the policy is no older than this start.
    is_policy_current: AtomicBool,
    /// Notified when another node rejects this incarnation.
    incarnation_rejected: Notify,
    is_draining: AtomicBool,
    /// Whether this incarnation has been seen to count towards all its majorities.
    has_synced: AtomicBool,
    load: OwnLoad,
    versions: versions::Versions,
    compared: consistency_check::Comparisons,
    /// See [`ControlPlane::disk_shortfall`].
    disk_shortfall: Mutex<Option<String>>,
    /// Logs what the node is waiting for while it forms or joins a cluster.
    waiting: ThrottledLog,
    /// Held while this node adopts a cluster, which it does only once.
    adoption_lock: tokio::sync::Mutex<()>,
    /// This node's streams into all partitions, set once the cluster has formed.
    streams: OnceLock<Vec<Stream>>,
    /// Incarnations that every partition is known to refuse.
    refused: Mutex<BTreeSet<NodeIncarnation>>,
    bulk: bulk::BulkTurn,
    /// A lock-free copy of the members' incarnations and states, for checks on every call.
    incarnations: Arc<arc_swap::ArcSwap<BTreeMap<NodeId, (Incarnation, MemberState)>>>,
}

impl ControlPlane {
    /// Starts the groups that are on disk, and returns. Forming or joining a cluster, announcing this incarnation, and all periodic tasks
    /// continue in the background until `stop`.
    ///
    /// # Errors
    /// A group on disk cannot be opened.
    pub(crate) async fn start(parts: ControlParts) -> Result<Self, StartError> {
        let this = Self {
            inner: OpaqueArc::new(LocalMember {
                config: parts.config,
                file: parts.identity_file,
                identity: parts.identity,
                channels: parts.channels,
                guard: parts.guard,
                registry: parts.registry,
                log: parts.log,
                stores: parts.stores,
                groups: parts.groups,
                leaders: parts.leaders,
                feed_of: parts.feed_of,
                events: parts.events,
                fatal: parts.fatal,
                stop: parts.stop,
                peers: Peers::default(),
                relays: relay::Relays::default(),
                address_book: AddressBook::default(),
                seed_check: foreign_seeds::SeedCheck::default(),
                secret_check: secrets::SecretCheck::default(),
                started: Instant::now(),
                blank: ControlState::default(),
                mark: OnceLock::new(),
                applied: watch::Sender::new(0),
                settings: watch::Sender::new(None),
                policy: watch::Sender::default(),
                policy_confirmation: access::Confirmation::default(),
                uses_topic_memberships: watch::Sender::new(false),
                has_history_rules: AtomicBool::new(false),
                changes: Arc::default(),
                readiness: watch::Sender::new(Readiness::NotReady(String::from("starting"))),
                announced: watch::Sender::new(None),
                is_policy_current: AtomicBool::new(false),
                incarnation_rejected: Notify::new(),
                is_draining: AtomicBool::new(false),
                has_synced: AtomicBool::new(false),
                load: OwnLoad::default(),
                versions: versions::Versions::default(),
                compared: consistency_check::Comparisons::default(),
                disk_shortfall: Mutex::default(),
                waiting: ThrottledLog::default(),
                adoption_lock: tokio::sync::Mutex::default(),
                streams: OnceLock::new(),
                refused: Mutex::default(),
                bulk: bulk::BulkTurn::default(),
                incarnations: Arc::default(),
            }),
        };
        this.set_doorkeeper();
        if let Some(cluster) = this.inner.file.cluster() {
            this.inner.identity.join(cluster);
            // The groups load their state now, but take part in Raft only once `clear` allows it.
            this.inner.registry.hold_back();
            this.start_control().await?;
            this.start_partitions_on_disk().await?;
            magpie_task::spawn(this.clone().clear());
        }
        magpie_task::spawn(this.clone().find_cluster());
        magpie_task::spawn(this.clone().announce());
        magpie_task::spawn(this.clone().look_for_members());
        magpie_task::spawn(this.clone().check_seeds());
        magpie_task::spawn(this.clone().ping_all());
        magpie_task::spawn(this.clone().restore_direct_links());
        magpie_task::spawn(this.clone().withdraw_stale_routes());
        magpie_task::spawn(this.clone().place_replicas());
        magpie_task::spawn(this.clone().lead_control());
        let LocalMember { groups, stop, .. } = &*this.inner;
        groups.lead(stop, this.clone(), Self::lead_partition);
        magpie_task::spawn(this.clone().watch_readiness());
        magpie_task::spawn(this.clone().run_failover());
        magpie_task::spawn(this.clone().keep_format());
        magpie_task::spawn(this.clone().compare_with_disk());
        Ok(this)
    }

    /// The handles needed to query any partition.
    pub(crate) fn asking(&self) -> QueryContext<'_> {
        QueryContext {
            node: self.node(),
            groups: &self.inner.groups,
            leaders: &self.inner.leaders,
            channels: &self.inner.channels,
        }
    }

    pub(crate) fn node(&self) -> NodeId {
        self.inner.identity.node
    }

    /// Supplies the streams into all partitions. Called once, when the cluster has formed.
    pub(crate) fn lead_through(&self, streams: Vec<Stream>) {
        let _ = self.inner.streams.set(streams);
    }

    /// This node's id and current incarnation.
    pub(crate) fn local(&self) -> NodeIncarnation {
        NodeIncarnation {
            node: self.inner.identity.node,
            incarnation: self.inner.identity.incarnation,
        }
    }

    /// Paces this node's changes to very many sessions.
    pub(crate) fn bulk(&self) -> &bulk::BulkTurn {
        &self.inner.bulk
    }

    /// Reads the locally applied control state, which is empty until the group runs.
    pub(crate) fn state<R>(&self, read: impl FnOnce(&ControlState) -> R) -> R {
        match self.inner.groups.control() {
            Some(control) => control.with_state(read),
            None => read(&self.inner.blank),
        }
    }

    /// Watches the locally applied index of the control log. It only increases.
    pub(crate) fn applied(&self) -> watch::Receiver<u64> {
        self.inner.applied.subscribe()
    }

    /// Resolves when `index` of the control log is applied locally. Never resolves if the node stops first.
    pub(crate) async fn wait_applied(&self, index: u64) {
        let mut applied = self.applied();
        if applied.wait_for(|applied| *applied >= index).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Whether this node may accept clients.
    pub(crate) fn readiness(&self) -> watch::Receiver<Readiness> {
        self.inner.readiness.subscribe()
    }

    /// The cluster's settings, once they are known.
    pub(crate) fn settings(&self) -> watch::Receiver<Option<Settings>> {
        self.inner.settings.subscribe()
    }

    /// The setting `will_wait`.
    pub(crate) fn will_wait(&self) -> Duration {
        self.inner.config.will_wait
    }

    /// Whether this incarnation of a node answered a recent ping.
    pub(crate) fn is_reachable(&self, id: NodeIncarnation) -> bool {
        let age = self.inner.config.quorum_lost_after;
        id == self.local() || self.inner.peers.is_reachable(id, age)
    }

    /// The other members that answered a recent ping.
    pub(crate) fn reachable_others(&self) -> Vec<NodeId> {
        let this_node = self.local().node;
        self.state(|state| {
            let incarnations = state.members().values().map(Member::node_incarnation);
            let others = incarnations.filter(|id| id.node != this_node && self.is_reachable(*id));
            others.map(|id| id.node).collect()
        })
    }

    /// Whether a node may lead a partition: the placement gives it a replica or, while replicas move, it reports that it still has one.
    pub(crate) fn may_lead(&self, partition: PartitionId, node: NodeId) -> bool {
        let is_placed = self.state(|state| {
            let replicas = state.placement().get(&partition);
            replicas.is_some_and(|replicas| replicas.contains(&node))
        });
        is_placed || self.inner.peers.hosts(node, group_of(partition))
    }

    /// Whether an incarnation is known to be declared down or superseded. Cheap enough to call for every batch.
    pub(crate) fn has_ended(&self, id: NodeIncarnation) -> bool {
        let incarnations = self.inner.incarnations.load();
        incarnations
            .get(&id.node)
            .is_some_and(|(known, state)| match id.incarnation == *known {
                true => *state == MemberState::Down,
                false => id.incarnation.counter <= known.counter,
            })
    }

    fn is_draining(&self) -> bool {
        self.inner.is_draining.load(Ordering::Relaxed)
    }

    /// This node's member record for the current incarnation.
    fn member(&self) -> Member {
        let config = &self.inner.config;
        Member {
            id: self.node(),
            incarnation: self.inner.identity.incarnation,
            name: config.node_name.clone(),
            cluster_addr: config.cluster_advertise.clone(),
            http_addr: config.http_addr.clone(),
            mqtt_addr: config.mqtt_addr.clone(),
            state: MemberState::Up,
        }
    }

    /// Every member with its best known address.
    fn addresses(&self) -> Vec<(NodeId, String)> {
        let recorded = self.recorded().into_iter();
        let directory = self.inner.channels.directory();
        let now = |(node, _, address)| (node, directory.address(node).unwrap_or(address));
        recorded.map(now).collect()
    }

    /// Every member with the address that it announced, and the counter of the incarnation that announced it.
    fn recorded(&self) -> Vec<(NodeId, u64, String)> {
        let place = |member: &Member| {
            let counter = member.incarnation.counter;
            (member.id, counter, member.cluster_addr.clone())
        };
        let members: Vec<_> = self.state(|state| state.members().values().map(place).collect());
        if !members.is_empty() {
            return members;
        }
        match self.inner.file.founding() {
            Some(founding) => founding.members.iter().map(place).collect(),
            None => {
                let addresses = self.inner.file.addresses().into_iter();
                addresses
                    .map(|(node, address)| (node, 0, address))
                    .collect()
            }
        }
    }

    /// The seeds, sorted and deduplicated so that nodes can compare their lists.
    fn seeds(&self) -> Vec<String> {
        let mut seeds = self.inner.config.seeds.clone();
        seeds.sort();
        seeds.dedup();
        seeds
    }

    /// Installs the check that rejects calls from ended incarnations, and from nodes that cannot read the cluster's data format.
    fn set_doorkeeper(&self) {
        let incarnations = Arc::clone(&self.inner.incarnations);
        let format = self.format().clone();
        self.inner.guard.set_doorkeeper(move |peer| {
            let version = format.get();
            if peer.newest < version {
                return Err(version.refuses(peer.newest));
            }
            let incarnations = incarnations.load();
            let Some((known, state)) = incarnations.get(&peer.node) else {
                // The caller may be a new member whose join is not applied here yet.
                return Ok(());
            };
            let theirs = peer.incarnation;
            if theirs.counter < known.counter
                || (theirs.counter == known.counter && theirs != *known)
            {
                return Err(format!("node {} has a newer incarnation", peer.node));
            }
            if theirs == *known && *state == MemberState::Down {
                return Err(format!(
                    "this incarnation of node {} was declared down",
                    peer.node
                ));
            }
            Ok(())
        });
    }
}

#[cfg(test)]
mod tests;
