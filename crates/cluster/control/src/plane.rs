//! Builds the parts of the control plane, and starts their tasks. This module only wires them together; it holds no rules.

use std::sync::Arc;

use magpie_partitions::interface::status::fatal_switch::FatalSwitch;
use magpie_partitions::{Event, Partitions, StartError};
use magpie_raft::{Registry, Stores};
use magpie_rpc::{Guard, Handlers, Identity, NodeTls};
use magpie_storage::Log;
use magpie_task::{OpaqueArc, spawn};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::access::Access;
use crate::archives::Archives;
use crate::budget::Budget;
use crate::disk::Disk;
use crate::follow::Follower;
use crate::fork::stop_at_fork;
use crate::formation::Formation;
use crate::formation::announce::Announcer;
use crate::formation_service::FormationService;
use crate::formats::Formats;
use crate::group::ControlGroup;
use crate::health::Health;
use crate::health::outages::OutageKeeper;
use crate::identity_file::IdentityFile;
use crate::members::Members;
use crate::members::load::Loads;
use crate::members::probes::Prober;
use crate::members::relay::Relays;
use crate::membership_service::MembershipService;
use crate::ping::Pinger;
use crate::placement::consistency_check::ConsistencyChecker;
use crate::placement::control_leader::ControlLeader;
use crate::placement::failover::Failover;
use crate::placement::partition_leader::PartitionLeader;
use crate::placement::removal::Removal;
use crate::placement::replicas::{FeedOf, Replicas};
use crate::slowness::Watchdog;
use crate::standby::Standby;
use crate::this_node::ThisNode;
use crate::time::Timekeeper;

/// The dependencies of [`ControlPlane`].
pub struct ControlParts {
    /// The control plane adds and removes its replicas, and confirms its leaders.
    pub partitions: Partitions,
    /// The identity file of the open data directory.
    pub identity_file: IdentityFile,
    /// Built from that file.
    pub identity: Arc<Identity>,
    /// Checks the calls of other nodes.
    pub guard: Guard,
    /// TLS between nodes, if it is configured.
    pub tls: Option<Arc<NodeTls>>,
    /// The log that all groups share.
    pub log: Log,
    /// The stores that all groups share.
    pub stores: Stores,
    /// Called for each replica of a partition that starts.
    pub feed_of: FeedOf,
    /// The replicas' history and backlogs.
    pub archives: Box<dyn Archives>,
    /// Carries the request to close all clients.
    pub events: mpsc::Sender<Event>,
    /// Tripped when a group fails or this incarnation has ended.
    pub fatal: FatalSwitch,
}

/// The parts of this node's control plane. A task takes clones of those that it uses.
pub struct ControlPlane {
    /// The replicated state.
    pub control: ControlGroup,
    /// Which members respond.
    pub members: Members,
    /// Users, ACL rules and bans.
    pub access: Access,
    /// The memory for replicated state.
    pub budget: Budget,
    /// Readiness and draining.
    pub health: Health,
    /// Upgrades of the data format.
    pub formats: Formats,
    /// The members' load reports.
    pub loads: Loads,
    /// This node's disk.
    pub disk: Disk,
    /// The removal of members.
    pub removal: Removal,
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) relays: Relays,
    pub(crate) checker: ConsistencyChecker,
    registry: Registry,
    pub(crate) formation: Formation,
}

impl ControlPlane {
    /// Starts the groups that are on disk, and returns the parts with the handlers of Raft and the control plane. Forming or joining a
    /// cluster, announcing this incarnation, and all periodic tasks continue in the background until the node stops.
    ///
    /// # Errors
    /// A group on disk cannot be opened.
    pub async fn start(parts: ControlParts) -> Result<(Self, Handlers), StartError> {
        let partitions = parts.partitions;
        let registry = Registry::clone(&partitions.registry);
        let node = OpaqueArc::new(ThisNode {
            config: Arc::clone(&partitions.config),
            file: parts.identity_file,
            identity: parts.identity,
            channels: partitions.channels.clone(),
            calls: partitions.calls.clone(),
            guard: parts.guard,
            groups: partitions.groups.clone(),
            archives: parts.archives,
            leaders: partitions.leaders.clone(),
            fatal: parts.fatal,
            stop: partitions.stop.clone(),
            started: Instant::now(),
        });
        let control = ControlGroup::new(node.clone());
        let members = Members::new(&control);
        let time = Timekeeper::open(&control, parts.tls).await;
        let budget = Budget::new(&node, &control);
        let access = Access::new(&members, &budget);
        let loads = Loads::new(&members);
        let formats = Formats::new(&access, &loads);
        let checker = ConsistencyChecker::new(&members, &partitions);
        let disk = Disk::new(&control, parts.log, parts.stores);
        let replicas = Replicas {
            budget: budget.clone(),
            node: node.clone(),
            control: control.clone(),
            members: members.clone(),
            checker: checker.clone(),
            disk: disk.clone(),
            registry: registry.clone(),
            feed_of: parts.feed_of,
            history_cache: magpie_history::Cache::new(
                node.config.history_files_max,
                node.config.history_index_bytes,
            ),
        };
        let formation = Formation::new(Follower {
            node: node.clone(),
            control: control.clone(),
            members: members.clone(),
            access: access.clone(),
            replicas,
        });
        let announcer = Announcer::new(&formation, &registry, &formats);
        let this = Self {
            health: Health::new(&access, &disk, announcer, time, parts.events),
            removal: Removal::new(&members),
            relays: Relays::new(&members),
            control,
            members,
            access,
            budget,
            formats,
            loads,
            disk,
            node,
            registry,
            checker,
            formation,
        };
        this.open_groups().await?;
        this.spawn_membership_tasks();
        this.spawn_placement_tasks();
        this.spawn_health_tasks();
        let handlers = this.handlers();
        Ok((this, handlers))
    }

    /// The groups on disk load their state now, but take part in Raft only once the announcer allows it.
    async fn open_groups(&self) -> Result<(), StartError> {
        let Some(cluster) = self.node.file.cluster() else {
            return Ok(());
        };
        self.node.identity.join(cluster);
        self.registry.hold_back();
        let follower = &self.formation.follower;
        follower.replicas.leftovers().load().await?;
        follower.start_control().await?;
        follower.replicas.start_partitions_on_disk().await?;
        Ok(())
    }

    fn spawn_membership_tasks(&self) {
        spawn(stop_at_fork(self.node.clone(), self.registry.clone()));
        spawn(self.formation.clone().find_cluster());
        spawn(self.health.announcer.clone().run());
        spawn(self.members.clone().look_for_members());
        spawn(self.health.seed_check.clone().check_seeds());
        spawn(self.pinger().ping_all());
        spawn(self.health.time.clone().run());
        spawn(self.relays.clone().restore_direct_links());
        spawn(self.control.clone().withdraw_stale_routes());
        spawn(self.access.clone().keep_confirming());
        spawn(self.access.clone().keep_revocations_tidy());
        spawn(self.formats.clone().keep_format());
        self.spawn_until_stop(self.formats.clone().watch_floor());
    }

    fn spawn_placement_tasks(&self) {
        let node = &self.node;
        spawn(self.formation.follower.replicas.clone().place_replicas());
        let control_leader = ControlLeader {
            node: node.clone(),
            control: self.control.clone(),
            members: self.members.clone(),
            formats: self.formats.clone(),
        };
        spawn(control_leader.lead_control());
        let partition_leader = PartitionLeader::new(&self.checker, &self.budget, &self.disk);
        node.groups.lead(
            &node.stop,
            partition_leader,
            PartitionLeader::lead_partition,
        );
        let failover = Failover {
            node: node.clone(),
            registry: self.registry.clone(),
        };
        spawn(failover.run_failover());
        self.spawn_until_stop(self.budget.clone().run());
        self.spawn_until_stop(self.members.clone().measure_capacity());
    }

    fn spawn_health_tasks(&self) {
        spawn(self.health.clone().watch_readiness());
        spawn(self.health.clone().renew_lease());
        let outages = OutageKeeper {
            partitions: self.checker.partitions.clone(),
            control: self.control.clone(),
            members: self.members.clone(),
        };
        self.spawn_until_stop(outages.run());
        let prober = Prober {
            members: self.members.clone(),
            relays: self.relays.clone(),
            log: self.disk.log.clone(),
        };
        spawn(prober.run());
        self.spawn_until_stop(Watchdog::new(&self.health).run());
        spawn(self.disk.clone().compare_with_disk());
        if self.node.config.is_standby {
            let standby = Standby {
                health: self.health.clone(),
                partitions: self.checker.partitions.clone(),
            };
            self.spawn_until_stop(standby.run());
        }
    }

    fn spawn_until_stop(&self, task: impl Future<Output = ()> + Send + 'static) {
        spawn(self.node.stop.clone().run_until_cancelled_owned(task));
    }

    fn pinger(&self) -> Pinger {
        Pinger {
            node: self.node.clone(),
            control: self.control.clone(),
            members: self.members.clone(),
            relays: self.relays.clone(),
            loads: self.loads.clone(),
            formats: self.formats.clone(),
            checker: self.checker.clone(),
            announcer: self.health.announcer.clone(),
            health: self.health.clone(),
        }
    }

    fn handlers(&self) -> Handlers {
        let for_strangers = FormationService {
            node: self.node.clone(),
            control: self.control.clone(),
            members: self.members.clone(),
            relays: self.relays.clone(),
            formation: self.formation.clone(),
            announcer: self.health.announcer.clone(),
            seed_check: self.health.seed_check.clone(),
            removal: self.removal.clone(),
            health: self.health.clone(),
        };
        let for_members = MembershipService {
            node: self.node.clone(),
            control: self.control.clone(),
            members: self.members.clone(),
            relays: self.relays.clone(),
            pinger: self.pinger(),
        };
        let mut handlers = self.registry.serve(&self.node.guard);
        crate::handlers::add_handlers(&mut handlers, for_strangers, for_members);
        handlers
    }
}
