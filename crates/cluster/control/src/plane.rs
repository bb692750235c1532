//! Builds the parts of the control plane, and starts their tasks. This module only wires them together; it holds no rules.

use std::sync::Arc;

use magpie_partitions::interface::status::fatal_switch::FatalSwitch;
use magpie_partitions::{Event, Partitions, Readiness, StartError};
use magpie_raft::{Registry, Stores};
use magpie_rpc::{Guard, Identity, MESSAGE_BYTES_MAX, NodeTls};
use magpie_storage::Log;
use magpie_task::{OpaqueArc, spawn};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;

use crate::access::Access;
use crate::archives::Archives;
use crate::budget::Budget;
use crate::disk::Disk;
use crate::follow::Follower;
use crate::fork::stop_at_fork;
use crate::formation::Formation;
use crate::formation::announce::Announcer;
use crate::formation::foreign_seeds::SeedCheck;
use crate::formation_service::FormationService;
use crate::formats::Formats;
use crate::group::ControlGroup;
use crate::group::currency::Currency;
use crate::health::Health;
use crate::health::lease::Lease;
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
use crate::proto::formation_server::FormationServer;
use crate::proto::membership_server::MembershipServer;
use crate::slowness::Watchdog;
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
    pub(crate) seed_check: SeedCheck,
    #[cfg(test)]
    pub(crate) formation: Formation,
}

impl ControlPlane {
    /// Starts the groups that are on disk, and returns the parts with the gRPC services of Raft and the control plane. Forming or joining a
    /// cluster, announcing this incarnation, and all periodic tasks continue in the background until the node stops.
    ///
    /// # Errors
    /// A group on disk cannot be opened.
    pub async fn start(parts: ControlParts) -> Result<(Self, Routes), StartError> {
        let partitions = parts.partitions;
        let registry = Registry::clone(&partitions.registry);
        let node = OpaqueArc::new(ThisNode {
            config: Arc::clone(&partitions.config),
            file: parts.identity_file,
            identity: parts.identity,
            channels: partitions.channels.clone(),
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
        let relays = Relays {
            node: node.clone(),
            control: control.clone(),
            members: members.clone(),
            routes: Arc::default(),
        };
        let budget = Budget::new(&node, &control);
        let access = Access {
            budget: budget.clone(),
            node: node.clone(),
            control: control.clone(),
            members: members.clone(),
            policy: watch::Sender::default(),
            currency: Currency::default(),
            token_validity: Arc::default(),
            is_policy_known: Arc::default(),
            is_policy_current: Arc::default(),
        };
        let loads = Loads {
            node: node.clone(),
            control: control.clone(),
            members: members.clone(),
            load: Arc::default(),
        };
        let formats = Formats {
            node: node.clone(),
            control: control.clone(),
            members: members.clone(),
            access: access.clone(),
            loads: loads.clone(),
            confirmed: Arc::default(),
        };
        let checker = ConsistencyChecker {
            node: node.clone(),
            control: control.clone(),
            members: members.clone(),
            partitions: partitions.clone(),
            compared: Arc::default(),
        };
        let disk = Disk {
            node: node.clone(),
            control: control.clone(),
            log: parts.log,
            stores: parts.stores,
            disk_shortfall: Arc::default(),
            has_unsaved_files: Arc::default(),
        };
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
        let follower = Follower {
            node: node.clone(),
            control: control.clone(),
            members: members.clone(),
            access: access.clone(),
            replicas: replicas.clone(),
        };
        let formation = Formation {
            node: node.clone(),
            members: members.clone(),
            follower: follower.clone(),
            waiting: Arc::default(),
            adoption_lock: Arc::default(),
        };
        let announcer = Announcer {
            node: node.clone(),
            control: control.clone(),
            members: members.clone(),
            registry: registry.clone(),
            waiting: Arc::clone(&formation.waiting),
            announced: watch::Sender::default(),
            incarnation_rejected: Arc::default(),
        };
        let seed_check = SeedCheck {
            node: node.clone(),
            control: control.clone(),
            members: members.clone(),
            findings: Arc::default(),
        };
        let removal = Removal {
            node: node.clone(),
            control: control.clone(),
            members: members.clone(),
        };
        let health = Health {
            node: node.clone(),
            control: control.clone(),
            members: members.clone(),
            access: access.clone(),
            disk: disk.clone(),
            announcer: announcer.clone(),
            seed_check: seed_check.clone(),
            time: time.clone(),
            events: parts.events,
            readiness: watch::Sender::new(Readiness::NotReady(String::from("starting"))),
            is_draining: Arc::default(),
            is_returning: Arc::default(),
            has_synced: Arc::default(),
            lease: Lease::new(),
            renewed: watch::Sender::default(),
            is_out: watch::Sender::default(),
            settings_objection: Arc::default(),
        };
        let pinger = Pinger {
            node: node.clone(),
            control: control.clone(),
            members: members.clone(),
            relays: relays.clone(),
            loads: loads.clone(),
            formats: formats.clone(),
            checker: checker.clone(),
            announcer: announcer.clone(),
            health: health.clone(),
        };
        let control_leader = ControlLeader {
            node: node.clone(),
            control: control.clone(),
            members: members.clone(),
            formats: formats.clone(),
        };
        let partition_leader = PartitionLeader {
            node: node.clone(),
            control: control.clone(),
            members: members.clone(),
            checker: checker.clone(),
            partitions: partitions.clone(),
            budget: budget.clone(),
            refused: Arc::default(),
            handed: Arc::default(),
        };
        let prober = Prober {
            members: members.clone(),
            relays: relays.clone(),
            log: disk.log.clone(),
        };
        let failover = Failover {
            node: node.clone(),
            registry: registry.clone(),
        };
        let formation_service = FormationService {
            node: node.clone(),
            control: control.clone(),
            members: members.clone(),
            relays: relays.clone(),
            formation: formation.clone(),
            announcer: announcer.clone(),
            seed_check: seed_check.clone(),
            removal: removal.clone(),
            health: health.clone(),
        };
        let membership_service = MembershipService {
            node: node.clone(),
            control: control.clone(),
            members: members.clone(),
            relays: relays.clone(),
            pinger: pinger.clone(),
        };

        if let Some(cluster) = node.file.cluster() {
            node.identity.join(cluster);
            // The groups load their state now, but take part in Raft only once the announcer allows it.
            registry.hold_back();
            follower.start_control().await?;
            replicas.start_partitions_on_disk().await?;
        }
        spawn(stop_at_fork(node.clone(), registry.clone()));
        spawn(formation.clone().find_cluster());
        spawn(announcer.run());
        spawn(members.clone().look_for_members());
        spawn(seed_check.clone().check_seeds());
        spawn(pinger.ping_all());
        spawn(time.run());
        spawn(relays.clone().restore_direct_links());
        spawn(control.clone().withdraw_stale_routes());
        spawn(access.clone().keep_confirming());
        spawn(access.clone().keep_revocations_tidy());
        spawn(replicas.place_replicas());
        spawn(control_leader.lead_control());
        node.groups.lead(
            &node.stop,
            partition_leader,
            PartitionLeader::lead_partition,
        );
        spawn(health.clone().watch_readiness());
        spawn(health.clone().renew_lease());
        spawn(prober.run());
        spawn(
            node.stop
                .clone()
                .run_until_cancelled_owned(Watchdog::new(&health).run()),
        );
        spawn(failover.run_failover());
        spawn(formats.clone().keep_format());
        spawn(
            node.stop
                .clone()
                .run_until_cancelled_owned(budget.clone().run()),
        );
        spawn(disk.clone().compare_with_disk());

        let for_members = MembershipServer::new(membership_service)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let for_strangers = FormationServer::new(formation_service);
        let services = Routes::new(registry.service(&node.guard))
            .add_service(registry.lineage_service(&node.guard))
            .add_service(InterceptedService::new(for_members, node.guard.members()))
            .add_service(InterceptedService::new(
                for_strangers,
                node.guard.strangers(),
            ));
        let this = Self {
            control,
            members,
            access,
            budget,
            health,
            formats,
            loads,
            disk,
            removal,
            node,
            relays,
            checker,
            seed_check,
            #[cfg(test)]
            formation,
        };
        Ok((this, services))
    }
}
