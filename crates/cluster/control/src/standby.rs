//! A standby node: it stays out of service, and measures how complete its copy of the cluster is (ADR 22).
//!
//! It is a drained node that never returns, and it votes like one. The other nodes learn its role
//! and its lag from its ping replies (`members/standbys.rs`).

use std::time::Duration;

use futures::future::join_all;
use magpie_partitions::Partitions;
use magpie_state::PartitionId;
use tokio::time::Instant;

use crate::health::Health;
use crate::members::standbys::LAG_MAX;

const LOG: &str = "magpie_cluster::control::standby";
const MEASURE_EVERY: Duration = Duration::from_secs(1);
/// After this time, a transfer of leaderships begins again, with the groups that it leads by then.
const HAND_OVER_WITHIN: Duration = Duration::from_secs(3);

/// The tasks of a standby.
pub(crate) struct Standby {
    pub(crate) health: Health,
    pub(crate) partitions: Partitions,
}

impl Standby {
    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        tracing::info!(target: LOG, "this node is a standby, and accepts no clients");
        tokio::join!(self.decline_leadership(), self.withdraw(), self.measure());
    }

    /// It still takes part in elections, because it may have the longest log.
    async fn decline_leadership(&self) {
        loop {
            self.health.hand_over(HAND_OVER_WITHIN).await;
            magpie_task::tick(self.partitions.config.heartbeat).await;
        }
    }

    async fn withdraw(&self) {
        let mut announced = self.health.announcer.announced.subscribe();
        // The sender is in `self`.
        let _ = announced.wait_for(Option::is_some).await;
        // It stays in service while it has the only replica of a partition.
        while !self.health.service().is_withdrawn {
            self.health.withdraw().await;
            magpie_task::tick(MEASURE_EVERY).await;
        }
    }

    async fn measure(&self) {
        loop {
            magpie_task::tick(MEASURE_EVERY).await;
            if !self.partitions.is_formed() {
                continue;
            }
            let began = Instant::now();
            let all = join_all(self.partitions.all().map(|it| self.catch_up(it)));
            let ((), outcomes) = tokio::join!(self.health.control.until_current(), all);

            let mut completeness = self.health.members.completeness.lock();
            let missing = self
                .partitions
                .all()
                .zip(&outcomes)
                .filter(|(_, it)| **it == Some(false));
            completeness.missing = missing.map(|(partition, _)| partition).collect();
            if outcomes.iter().all(|it| *it == Some(true)) {
                completeness.as_of = Some(began);
            } else if self.partitions.groups.partitions().len() < outcomes.len() {
                // A replica that it has dropped is complete as of no time.
                completeness.as_of = None;
            }
        }
    }

    /// Waits for everything that a partition has committed. Returns whether the local replica is then
    /// whole, or `None` if the partition does not answer.
    async fn catch_up(&self, partition: PartitionId) -> Option<bool> {
        let Some(group) = self.partitions.groups.partition(partition) else {
            return Some(false);
        };
        let index = self.partitions.read_indexes(partition).ask().await?;
        let applied = tokio::time::timeout(LAG_MAX, group.wait_applied(index)).await;
        if !matches!(applied, Ok(Ok(()))) {
            return Some(false);
        }
        // History that a restore has left in its backup is on no node.
        let holes = self.health.node.archives.holes(partition);
        let has_history = holes.is_some_and(|all| all.iter().all(|it| it.is_awaited));
        Some(has_history && group.payload_usage().1 == 0)
    }
}
