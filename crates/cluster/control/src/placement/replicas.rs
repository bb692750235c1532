//! Starts and removes local replicas. A replica runs while the placement names it or its Raft group still includes it.
//!
//! A replica that does not lead also initializes a new group, and checks its consistency.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures::TryStreamExt as _;
use magpie_partitions::interface::group_ids::{CONTROL, group_of};
use magpie_partitions::replica_task::{Partition, until_stopped};
use magpie_partitions::{Config, Fatal};
use magpie_raft::{Failure, GroupId, GroupParts, Observer, RaftGroup, RawAccess, Registry};
use magpie_state::partition::PartitionState;
use magpie_state::{NodeId, PartitionId, StateMachine};
use magpie_task::OpaqueArc;
use tokio::sync::watch;
use tokio::time::Instant;

use super::consistency_check::ConsistencyChecker;
use super::leftovers::Leftovers;
use crate::archives::{check_only_copy, history_dir};
use crate::budget::Budget;
use crate::disk::Disk;
use crate::group::ControlGroup;
use crate::members::Members;
use crate::this_node::ThisNode;

const LOG: &str = "magpie_cluster::control::replicas";

/// The longest interval between comparisons of the placement with the running replicas.
const LOOK_EVERY: Duration = Duration::from_millis(200);
const FOLLOWER_LOOK_EVERY: Duration = Duration::from_secs(1);

/// Creates the apply observer of a new replica, and the handle to the lowest index that a reader still needs.
pub type FeedOf =
    Arc<dyn Fn(PartitionId) -> (Arc<dyn Observer<PartitionState>>, Arc<AtomicU64>) + Send + Sync>;

/// The Raft settings, which are the same for all groups of a node.
pub(crate) fn raft_config(config: &Config) -> magpie_raft::Config {
    let defaults = magpie_raft::Config::default();
    magpie_raft::Config {
        inflight_bytes_max: config.buffer_bytes(defaults.inflight_bytes_max, config.partitions),
        heartbeat_every: config.heartbeat,
        election_min: config.election_timeout,
        election_max: config.election_timeout * 2,
        call_within: config.election_timeout,
        read_within: config.election_timeout * 4,
        append_within: config.election_timeout * 10,
        log_retain_bytes: config.settings.get().log_retain_bytes.as_u64(),
        log_retain: config.settings.get().log_retain,
        log_hold: config.settings.get().log_hold,
        ..defaults
    }
}

/// Runs this node's replicas.
#[derive(Clone)]
pub(crate) struct Replicas {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) control: ControlGroup,
    pub(crate) members: Members,
    pub(crate) checker: ConsistencyChecker,
    pub(crate) disk: Disk,
    pub(crate) budget: Budget,
    pub(crate) registry: Registry,
    pub(crate) feed_of: FeedOf,
    pub(crate) history_cache: magpie_history::Cache,
}

impl Replicas {
    /// Starts every replica that is on disk. Its group may still need it, regardless of the placement.
    pub(crate) async fn start_partitions_on_disk(&self) -> Result<(), Fatal> {
        let partition = |group: GroupId| {
            let number = group.0.checked_sub(CONTROL.0 + 1)?;
            Some(PartitionId(number.try_into().ok()?))
        };
        let partitions = self.disk.log.groups().into_iter().filter_map(partition);
        // Loading a state keeps one core busy.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        futures::stream::iter(partitions.map(Ok))
            .try_for_each_concurrent(cores, |partition| self.start_replica(partition))
            .await
    }

    /// Starts this node's replica of a Raft group. A failure of the group is fatal for the node.
    pub(crate) async fn start_group<M: StateMachine>(
        &self,
        group: GroupId,
        observer: Arc<dyn Observer<M>>,
        hold: Arc<AtomicU64>,
    ) -> Result<(RaftGroup<M>, RawAccess), Fatal> {
        let (group, access) = RaftGroup::start(GroupParts {
            group,
            node: self.node.id(),
            log: self.disk.log.clone(),
            stores: self.disk.stores.clone(),
            channels: self.node.channels.clone(),
            registry: self.registry.clone(),
            config: raft_config(&self.node.config),
            format: self.control.format().clone(),
            observer,
            hold,
        })
        .await?;
        self.watch_failure(group.fatal());
        Ok((group, access))
    }

    async fn start_replica(&self, partition: PartitionId) -> Result<(), Fatal> {
        let dir = history_dir(&self.node.config.data_dir, partition);
        let cache = self.history_cache.clone();
        let history = on_disk(move || magpie_history::StoreFiles::open(dir, &cache)).await?;
        let (observer, hold) = (self.feed_of)(partition);
        let starting = self.start_group(group_of(partition), observer, hold);
        let (group, access) = starting.await?;
        if group.is_alone().await {
            check_only_copy(&group, access, &history)
                .await
                .map_err(|why| {
                    let dir = history_dir(&self.node.config.data_dir, partition);
                    Fatal::Damaged(format!("{}: {why}", dir.display()))
                })?;
        }
        let archive = self.node.archives.start(group.clone(), access, history);
        self.node
            .groups
            .insert(partition, group.clone(), access, archive, &self.node.config);
        let duty = self.clone().watch_replica(partition, group.clone());
        magpie_task::spawn(until_stopped(self.node.stop.clone(), group, duty));
        tracing::debug!(target: LOG, %partition, "replica started");
        Ok(())
    }

    /// Starts and removes replicas until the node stops.
    pub(crate) async fn place_replicas(self) {
        let mut applied = self.control.applied();
        // Replicas that were stopped because their group no longer includes them, with the time of the stop.
        let mut retired: BTreeMap<PartitionId, Instant> = BTreeMap::new();
        let mut leftovers = self.leftovers();
        loop {
            if self.node.groups.control().is_some()
                && let Err(why) = self
                    .compare_with_placement(&mut retired, &mut leftovers)
                    .await
            {
                self.node.fatal.trip(why);
                return;
            }
            tokio::select! {
                () = self.node.stop.cancelled() => return,
                _ = applied.changed() => {}
                () = magpie_task::tick(LOOK_EVERY) => {}
            }
        }
    }

    async fn compare_with_placement(
        &self,
        retired: &mut BTreeMap<PartitionId, Instant>,
        leftovers: &mut Leftovers,
    ) -> Result<(), Fatal> {
        let this = self.node.id();
        let wanted: BTreeSet<PartitionId> = self.control.state(|state| {
            let placement = state.placement().iter();
            let mine = placement.filter(|(_, replicas)| replicas.contains(&this));
            mine.map(|(partition, _)| *partition).collect()
        });
        for partition in &wanted {
            if self.node.stop.is_cancelled() {
                return Ok(());
            }
            // A retired replica is still on the disk, and its group may need it at once.
            let may_start =
                retired.contains_key(partition) || !self.members.holdings.is_scrub_due();
            if self.node.groups.partition(*partition).is_none()
                && may_start
                && self.budget.fits(*partition)
            {
                retired.remove(partition);
                self.start_replica(*partition).await?;
            }
        }
        for (partition, group) in self.node.groups.partitions() {
            if !wanted.contains(&partition) && self.is_removed_from_group(partition, None) {
                leftovers.mark().await?;
                // From here on it can acknowledge nothing. Its data is erased once the leader confirms again that it is not a member.
                self.node.groups.remove(partition);
                group.stop().await;
                retired.insert(partition, Instant::now());
            }
        }
        let stopped: Vec<_> = retired
            .iter()
            .map(|(partition, at)| (*partition, *at))
            .collect();
        for (partition, at) in stopped {
            let Some(is_removed_from_group) = self.is_removed_from_group_since(partition, at)
            else {
                continue;
            };
            retired.remove(&partition);
            if is_removed_from_group {
                // This comes first: files that outlived the log would miss later erasures.
                let dir = history_dir(&self.node.config.data_dir, partition);
                on_disk(move || magpie_history::Store::destroy(&dir)).await?;
                magpie_raft::erase(&self.disk.log, &self.disk.stores, group_of(partition))
                    .await
                    .map_err(|error| Fatal::Disk(error.to_string()))?;
                tracing::info!(target: LOG, %partition, "replica removed");
                magpie_failpoint::fail_point!("replica.dropped", [&self.node.config.node_name]);
            } else {
                self.start_replica(partition).await?;
            }
        }
        if retired.is_empty() {
            leftovers.scrub().await?;
        }
        Ok(())
    }

    pub(crate) fn leftovers(&self) -> Leftovers {
        Leftovers::new(&self.members, &self.disk)
    }

    /// Whether the leader of `partition` reported recently, and after `since`, that this node is not a member of its group.
    fn is_removed_from_group(&self, partition: PartitionId, since: Option<Instant>) -> bool {
        let group = group_of(partition);
        let Some(report) = self.members.peers.report_of(group) else {
            return false;
        };
        let is_fresh = report.asked.elapsed() <= self.node.config.quorum_lost_after
            && since.is_none_or(|since| report.asked > since);
        is_fresh
            && report.leader != self.node.id()
            && !report.members.is_joint
            && report.members.all().all(|node| node != self.node.id())
    }

    /// As `is_removed_from_group`, but `None` until there is a report from after `since`.
    fn is_removed_from_group_since(&self, partition: PartitionId, since: Instant) -> Option<bool> {
        let report = self.members.peers.report_of(group_of(partition))?;
        (report.asked > since).then(|| self.is_removed_from_group(partition, Some(since)))
    }

    /// Stops the node if a Raft group fails.
    fn watch_failure(&self, mut failure: watch::Receiver<Option<Failure>>) {
        let (fatal, stop) = (self.node.fatal.clone(), self.node.stop.clone());
        magpie_task::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                failed = failure.wait_for(Option::is_some) => {
                    let why = failed.ok().and_then(|why| why.clone());
                    if let Some(why) = why.filter(|_| !stop.is_cancelled()) {
                        fatal.trip(why.into());
                    }
                }
            }
        });
    }

    /// Records each new leader, and runs the periodic tasks of a replica that does not lead.
    async fn watch_replica(self, partition: PartitionId, group: Partition) {
        let started = Instant::now();
        let mut leadership = group.watch_leadership();
        loop {
            let is_follower = group
                .leader()
                .is_some_and(|leader| leader != self.node.id());
            tokio::select! {
                changed = leadership.changed() => if changed.is_err() { return },
                () = magpie_task::tick(if is_follower { FOLLOWER_LOOK_EVERY } else { LOOK_EVERY }), if !group.is_leader() => {}
            }
            let now = *leadership.borrow_and_update();
            if let Some(leader) = now.leader {
                self.node
                    .leaders
                    .follows(group_of(partition), leader, now.term);
            }
            if !now.is_here {
                self.checker.check_replica(partition, &group);
                self.found_partition(partition, &group, started).await;
            }
        }
    }

    /// Initializes the Raft group. The preferred leader does so as soon as the other founders host it; they do so after a delay, in case it
    /// has failed.
    async fn found_partition(&self, partition: PartitionId, group: &Partition, started: Instant) {
        if !group.members().voters.is_empty() {
            return;
        }
        let founders = self
            .control
            .state(|state| state.founders().get(&partition).cloned());
        let Some(founders) = founders.filter(|founders| founders.contains(&self.node.id())) else {
            return;
        };
        let id = group_of(partition);
        let mut others = founders.iter().filter(|node| **node != self.node.id());
        let is_first = founders[0] == self.node.id();
        let are_there = others.all(|node| self.members.peers.hosts(*node, id));
        let patience = self.node.config.election_timeout * if is_first { 1 } else { 5 };
        if (is_first && are_there) || started.elapsed() > patience {
            let voters: BTreeSet<NodeId> = founders.into_iter().collect();
            if let Err(error) = group.initialize(&voters).await {
                tracing::info!(target: "magpie_cluster::control::partition_leader", %partition, %error, "cannot initialize the Raft group");
            }
        }
    }
}

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, magpie_history::Error> + Send + 'static,
) -> Result<T, Fatal> {
    let done = magpie_task::spawn_blocking(work).await;
    let done = done.map_err(|error| Fatal::Disk(error.to_string()))?;
    done.map_err(|error| Fatal::Disk(error.to_string()))
}
