//! Which members are standbys, and how far they lag. A standby reports both in its ping replies.
//! The control group records the role, so that all nodes know it while the standby is down.

use std::time::Duration;

use magpie_partitions::StandbyStatus;
use magpie_state::control::{ControlCommand, Member};
use magpie_state::{NodeId, PartitionId, Version};
use tokio::time::Instant;

use super::Members;
use crate::proto;

/// A standby is behind from this lag on, or if its lag is unknown for as long.
pub(crate) const LAG_MAX: Duration = Duration::from_secs(30);

/// A standby's knowledge of its own copy.
#[derive(Default)]
pub(crate) struct Completeness {
    /// It has everything that was committed before this time.
    pub(crate) as_of: Option<Instant>,
    /// The partitions that kept its last measurement from raising that time.
    pub(crate) missing: Vec<PartitionId>,
}

impl Members {
    /// Whether a member has reported to this node, since its start, that it is a standby.
    pub fn is_standby(&self, node: NodeId) -> bool {
        if node == self.node.id() {
            return self.node.config.is_standby;
        }
        self.peers.standby_report(node).is_some()
    }

    /// On the control group's leader: commits the roles that have changed.
    pub(crate) async fn record_standbys(&self) {
        if !self.control.allows(Version::STANDBYS) {
            return;
        }
        let recorded = self.control.state(|state| {
            let role = |it: &Member| (it.node_incarnation(), state.is_standby(it.id));
            Vec::from_iter(state.members().values().map(role))
        });
        for (id, was_standby) in recorded {
            let node = id.node;
            let is_standby = self.is_standby(node);
            if is_standby != was_standby && self.is_reachable(id) {
                // The next round retries on failure.
                let command = ControlCommand::SetStandby { node, is_standby };
                let _ = self.control.propose(command).await;
            }
        }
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

    /// The lag of a member, if it is a standby. `is_recorded` is its role in the control group.
    pub(crate) fn standby_status(&self, node: NodeId, is_recorded: bool) -> Option<StandbyStatus> {
        let (report, report_age) = if node == self.node.id() {
            (self.standby_report()?, Duration::ZERO)
        } else {
            // It has not responded since this node started.
            let unheard = is_recorded.then(|| (Default::default(), self.node.started.elapsed()));
            self.peers.standby_report(node).or(unheard)?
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
