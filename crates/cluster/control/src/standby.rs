//! A standby node: it stays out of service, and measures how complete its copy of the cluster is (ADR 105).
//!
//! It is a drained node that never returns, and it votes like one. Its ping replies tell the other
//! nodes of its role, so the role is in no stored state, and a restore does not inherit it.

use std::time::Duration;

use futures::future::join_all;
use magpie_partitions::{Partitions, StandbyStatus};
use magpie_state::{NodeId, PartitionId};
use tokio::time::Instant;

use crate::health::Health;
use crate::members::Members;
use crate::proto;

const LOG: &str = "magpie_cluster::control::standby";
const MEASURE_EVERY: Duration = Duration::from_secs(1);
/// A standby is behind from this lag on, or if its lag is unknown for as long.
const LAG_MAX: Duration = Duration::from_secs(30);
/// After this time, a transfer of leaderships begins again, with the groups that it leads by then.
const HAND_OVER_WITHIN: Duration = Duration::from_secs(3);

/// What a standby has found out about its own copy.
#[derive(Default)]
pub(crate) struct Completeness {
    /// It has everything that was committed before this time.
    as_of: Option<Instant>,
    /// The partitions that kept its last measurement from raising that time.
    missing: Vec<PartitionId>,
}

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

impl Members {
    /// Whether a member is a standby, as far as this node has heard since its start.
    pub fn is_standby(&self, node: NodeId) -> bool {
        if node == self.node.id() {
            return self.node.config.is_standby;
        }
        self.peers.standby_report(node).is_some()
    }

    /// The report for this node's ping replies, if it is a standby.
    pub(crate) fn standby_report(&self) -> Option<proto::StandbyReport> {
        self.node.config.is_standby.then(|| {
            let completeness = self.completeness.lock();
            let since = completeness.as_of.unwrap_or(self.node.started);
            proto::StandbyReport {
                age_ms: since.elapsed().as_millis() as u64,
                has_been_complete: completeness.as_of.is_some(),
                missing_partitions: completeness.missing.iter().map(|it| it.0.into()).collect(),
            }
        })
    }

    /// The lag of a member, if it is a standby.
    pub(crate) fn standby_status(&self, node: NodeId) -> Option<StandbyStatus> {
        let (report, report_age) = if node == self.node.id() {
            (self.standby_report()?, Duration::ZERO)
        } else {
            self.peers.standby_report(node)?
        };
        let age_ms = report.age_ms.saturating_add(report_age.as_millis() as u64);
        let missing = report.missing_partitions.iter();
        Some(StandbyStatus {
            lag_ms: report.has_been_complete.then_some(age_ms),
            behind: Duration::from_millis(age_ms) >= LAG_MAX,
            missing_partitions: missing.filter_map(|it| (*it).try_into().ok()).collect(),
        })
    }
}
