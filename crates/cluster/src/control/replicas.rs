//! Starts and removes local replicas. A replica runs while the placement names it or its Raft group still includes it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use magpie_raft::{GroupId, GroupParts, Observer, RaftGroup, RawAccess};
use magpie_state::{PartitionId, StateMachine};
use tokio::time::Instant;

use super::ControlPlane;
use crate::interface::group_ids::{CONTROL, group_of};
use crate::partitions::archive::{check_only_copy, history_dir};
use crate::partitions::replica_task::until_stopped;
use crate::{Config, Fatal};

/// The longest interval between comparisons of the placement with the running replicas.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// The Raft settings, which are the same for all groups of a node.
pub(super) fn raft_config(config: &Config) -> magpie_raft::Config {
    magpie_raft::Config {
        heartbeat_every: config.heartbeat,
        election_min: config.election_timeout,
        election_max: config.election_timeout * 2,
        call_within: config.election_timeout,
        read_within: config.election_timeout * 4,
        append_within: config.election_timeout * 10,
        log_retain_bytes: config.log_retain_bytes,
        log_retain: config.log_retain,
        ..magpie_raft::Config::default()
    }
}

impl ControlPlane {
    /// Starts every replica that is on disk. Its group may still need it, regardless of the placement.
    pub(super) async fn start_partitions_on_disk(&self) -> Result<(), Fatal> {
        let groups = self.inner.log.groups().into_iter();
        for group in groups.filter(|group| *group != CONTROL) {
            let number = group.0.checked_sub(CONTROL.0 + 1);
            if let Some(partition) = number.and_then(|number| u16::try_from(number).ok()) {
                self.start_replica(PartitionId(partition)).await?;
            }
        }
        Ok(())
    }

    /// Starts this node's replica of a Raft group. A failure of the group is fatal for the node.
    pub(super) async fn start_group<M: StateMachine>(
        &self,
        group: GroupId,
        observer: Arc<dyn Observer<M>>,
        hold: Arc<AtomicU64>,
    ) -> Result<(RaftGroup<M>, RawAccess), Fatal> {
        let inner = &self.inner;
        let (group, access) = RaftGroup::start(GroupParts {
            group,
            node: self.node(),
            log: inner.log.clone(),
            stores: inner.stores.clone(),
            channels: inner.channels.clone(),
            registry: inner.registry.clone(),
            config: raft_config(&inner.config),
            format: self.format().clone(),
            observer,
            hold,
        })
        .await?;
        self.watch_failure(group.fatal());
        Ok((group, access))
    }

    async fn start_replica(&self, partition: PartitionId) -> Result<(), Fatal> {
        let inner = &self.inner;
        let dir = history_dir(&inner.config.data_dir, partition);
        let history = on_disk(move || magpie_history::StoreFiles::open(dir)).await?;
        let (observer, hold) = (inner.feed_of)(partition);
        let starting = self.start_group(group_of(partition), observer, hold);
        let (group, access) = starting.await?;
        if group.is_alone().await {
            check_only_copy(&group, &history).map_err(|why| {
                let dir = history_dir(&inner.config.data_dir, partition);
                Fatal::Damaged(format!("{}: {why}", dir.display()))
            })?;
        }
        inner
            .groups
            .insert(partition, group.clone(), access, history);
        let duty = self.clone().watch_replica(partition, group.clone());
        magpie_task::spawn(until_stopped(inner.stop.clone(), group, duty));
        tracing::debug!(%partition, "replica started");
        Ok(())
    }

    /// Starts and removes replicas until the node stops.
    pub(super) async fn place_replicas(self) {
        let mut applied = self.applied();
        // Replicas that were stopped because their group no longer includes them, with the time of the stop.
        let mut retired: BTreeMap<PartitionId, Instant> = BTreeMap::new();
        loop {
            if self.inner.groups.control().is_some()
                && let Err(why) = self.compare_with_placement(&mut retired).await
            {
                self.inner.fatal.trip(why);
                return;
            }
            tokio::select! {
                () = self.inner.stop.cancelled() => return,
                _ = applied.changed() => {}
                () = magpie_task::tick(LOOK_EVERY) => {}
            }
        }
    }

    async fn compare_with_placement(
        &self,
        retired: &mut BTreeMap<PartitionId, Instant>,
    ) -> Result<(), Fatal> {
        let this = self.node();
        let wanted: BTreeSet<PartitionId> = self.state(|state| {
            let placement = state.placement().iter();
            let mine = placement.filter(|(_, replicas)| replicas.contains(&this));
            mine.map(|(partition, _)| *partition).collect()
        });
        for partition in &wanted {
            if self.inner.stop.is_cancelled() {
                return Ok(());
            }
            if self.inner.groups.partition(*partition).is_none() {
                retired.remove(partition);
                self.start_replica(*partition).await?;
            }
        }
        for (partition, group) in self.inner.groups.partitions() {
            if !wanted.contains(&partition) && self.is_removed_from_group(partition, None) {
                // From here on it can acknowledge nothing. Its data is erased once the leader confirms again that it is not a member.
                self.inner.groups.remove(partition);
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
                let dir = history_dir(&self.inner.config.data_dir, partition);
                on_disk(move || magpie_history::Store::destroy(&dir)).await?;
                magpie_raft::erase(&self.inner.log, &self.inner.stores, group_of(partition))
                    .await
                    .map_err(|error| Fatal::Disk(error.to_string()))?;
                tracing::info!(%partition, "replica removed");
                if self.inner.log.groups().iter().all(|it| *it == CONTROL) {
                    magpie_task::spawn(self.clone().scrub_after_last_replica());
                }
            } else {
                self.start_replica(partition).await?;
            }
        }
        Ok(())
    }

    /// Removes everything that was deleted from the files of the log and of the store.
    pub(crate) async fn scrub_disk(&self) -> Result<(), String> {
        let (done, scrubbed) = tokio::sync::oneshot::channel();
        // The caller may have been cancelled by then.
        self.inner.log.scrub(move |result| drop(done.send(result)));
        let scrubbed = scrubbed.await.map_err(|_| "the log has stopped")?;
        scrubbed.map_err(|error| error.to_string())?;
        let store = Arc::clone(&self.inner.stores.rows);
        let rewritten = magpie_task::spawn_blocking(move || store.rewrite()).await;
        rewritten
            .map_err(|error| error.to_string())?
            .map_err(|error| error.to_string())
    }

    /// A node without replicas takes part in no erasure, so it must not keep the remains of former ones.
    async fn scrub_after_last_replica(self) {
        if let Some(Err(error)) = self.inner.stop.run_until_cancelled(self.scrub_disk()).await {
            tracing::warn!(
                error,
                "cannot clear the disk of the messages of former replicas"
            );
        }
    }

    /// Whether the leader of `partition` reported recently, and after `since`, that this node is not a member of its group.
    fn is_removed_from_group(&self, partition: PartitionId, since: Option<Instant>) -> bool {
        let group = group_of(partition);
        let Some(report) = self.inner.peers.report_of(group) else {
            return false;
        };
        let is_fresh = report.asked.elapsed() <= self.inner.config.quorum_lost_after
            && since.is_none_or(|since| report.asked > since);
        is_fresh
            && report.leader != self.node()
            && !report.members.is_joint
            && report.members.all().all(|node| node != self.node())
    }

    /// As `is_removed_from_group`, but `None` until there is a report from after `since`.
    fn is_removed_from_group_since(&self, partition: PartitionId, since: Instant) -> Option<bool> {
        let report = self.inner.peers.report_of(group_of(partition))?;
        (report.asked > since).then(|| self.is_removed_from_group(partition, Some(since)))
    }
}

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, magpie_history::Error> + Send + 'static,
) -> Result<T, Fatal> {
    let done = magpie_task::spawn_blocking(work).await;
    let done = done.map_err(|error| Fatal::Disk(error.to_string()))?;
    done.map_err(|error| Fatal::Disk(error.to_string()))
}
