//! Data format versions: which format this node may write, and how the cluster upgrades ("raises") it.
//!
//! `magpie_state::control::raise` has the rules and the safety argument. Here, each member keeps its data directory in step with the state
//! ([`keep_format`](Formats::keep_format)), any node may begin an upgrade ([`upgrade`](Formats::upgrade)), and the control group's
//! leader completes it. [`floor`] has the rules for a cluster whose format is too old to serve.

mod floor;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use magpie_failpoint::fail_point;
use magpie_partitions::{Error, Fatal, Upgrade, UpgradeBlocker};
use magpie_state::control::{ControlAnswer, ControlCommand, MemberState, Raise};
use magpie_state::{NodeId, Version};
use magpie_task::{Backoff, Live, OpaqueArc};
use tokio::time::Instant;

use crate::access::Access;
use crate::group::ControlGroup;
use crate::identity_file::draw;
use crate::members::Members;
use crate::members::load::Loads;
use crate::members::peers::SupportedVersions;
use crate::this_node::ThisNode;

const LOG: &str = "magpie_cluster::control::versions";

/// The interval at which the preparation is proposed again, in case a member that could confirm has missed it.
const REPEAT_EVERY: Duration = Duration::from_secs(2);
/// How long an operator's request waits for the upgrade to complete.
const RAISED_WITHIN: Duration = Duration::from_secs(8);

/// Upgrades the cluster's data format. Cheap to clone.
#[derive(Clone)]
pub struct Formats {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) control: ControlGroup,
    pub(crate) members: Members,
    pub(crate) access: Access,
    pub(crate) loads: Loads,
    /// The upgrade attempt that this node has confirmed; 0 for none.
    confirmed: Arc<AtomicU64>,
    /// The members that run an older release, while this node is below the floor.
    older: Arc<Live<Vec<NodeId>>>,
}

impl Formats {
    pub(crate) fn new(access: &Access, loads: &Loads) -> Self {
        Self {
            node: access.node.clone(),
            control: access.control.clone(),
            members: access.members.clone(),
            access: access.clone(),
            loads: loads.clone(),
            confirmed: Arc::default(),
            older: Arc::default(),
        }
    }

    /// The versions that this node reports.
    pub(crate) fn supported_versions(&self) -> SupportedVersions {
        SupportedVersions {
            newest: self.node.newest(),
            confirmed: self.confirmed.load(Ordering::Relaxed),
            release: String::from(env!("CARGO_PKG_VERSION")),
            fits_budget: match self.control.allows(Version::FLOOR) {
                true => None,
                // The cluster has a ceiling already, so the upgrade refuses nothing new.
                false if self.control.state(|it| it.has_memory_ceiling()) => Some(true),
                false => self.access.budget.fits_data(),
            },
        }
    }

    /// The versions that each member last reported; `None` if it has not responded since this node started.
    pub(crate) fn member_versions(&self) -> Vec<(NodeId, Option<SupportedVersions>)> {
        let members: Vec<NodeId> = self
            .control
            .state(|state| state.members().keys().copied().collect());
        let supported_versions = |node| match node == self.node.id() {
            true => Some(self.supported_versions()),
            false => self.members.peers.supported_versions(node),
        };
        let members = members.into_iter();
        members
            .map(|node| (node, supported_versions(node)))
            .collect()
    }

    /// Keeps the data directory's format mark in step with the cluster's, until the node stops.
    pub(crate) async fn keep_format(self) {
        let mut applied = self.control.applied();
        loop {
            applied.mark_unchanged();
            let is_done = self.match_format().await;
            let again = async {
                match is_done {
                    true => std::future::pending().await,
                    false => Backoff::Slow.pause().await,
                }
            };
            tokio::select! {
                () = self.node.stop.cancelled() => return,
                _ = applied.changed() => {}
                () = again => {}
            }
        }
    }

    /// Updates the format mark. Returns false if a retry is needed.
    async fn match_format(&self) -> bool {
        // Read before the state, because the log replay may advance in between.
        let is_current = self.access.is_policy_current();
        let (is_formed, version, raise) = self.control.state(|state| {
            let is_formed = state.cluster().is_some();
            (is_formed, state.version(), state.raise())
        });
        if !is_formed {
            return true;
        }
        let wanted = raise.map_or(version, |raise| raise.to);
        if version > self.node.newest() {
            let why = version.refuses(self.node.newest());
            self.node.fatal.trip(Fatal::Newer(why));
            return true;
        }
        if wanted > self.node.newest() {
            // This node runs an older release than the prepared upgrade needs. The upgrade waits until it runs a newer one.
            return true;
        }
        let format = self.node.file.format();
        if format > wanted {
            // While the log is replayed after a start, the state is older than what this node has confirmed.
            if !is_current {
                return false;
            }
            // Withdraws the confirmation before the mark is lowered.
            self.confirmed.store(0, Ordering::Relaxed);
        }
        if format != wanted {
            let file = self.node.file.clone();
            let written = magpie_task::spawn_blocking(move || file.set_format(wanted)).await;
            if let Ok(Err(error)) = &written {
                tracing::warn!(target: LOG, %error, "cannot record the data format in the data directory");
            }
            if !matches!(written, Ok(Ok(()))) {
                return false;
            }
            tracing::info!(target: LOG, format = %wanted, "data format of the data directory changed");
            fail_point!("format.marked", [&self.node.config.node_name]);
        }
        let attempt = raise.map_or(0, |raise| raise.attempt);
        self.confirmed.store(attempt, Ordering::Relaxed);
        true
    }

    /// The cluster's data format, and what blocks the next upgrade.
    pub fn upgrade_status(&self) -> Upgrade {
        let (version, raise) = self.control.state(|state| (state.version(), state.raise()));
        let member_versions = self.member_versions();
        // The newest format that any member supports.
        let best = member_versions
            .iter()
            .flat_map(|(_, supported_versions)| supported_versions);
        let best = best
            .map(|supported_versions| supported_versions.newest)
            .max()
            .unwrap_or(version);
        let to = raise.map_or(best, |raise| raise.to);
        if to <= version {
            return Upgrade {
                format: version.0,
                ..Upgrade::default()
            };
        }
        let age = self.node.config.quorum_lost_after;
        let answers = |node| {
            self.members
                .peers
                .supported_versions_within(node, age)
                .is_some()
        };
        let waits_for = member_versions
            .into_iter()
            .filter_map(|(node, supported_versions)| {
                let why = match (&supported_versions, raise) {
                    _ if self.older.get().contains(&node) => String::from("runs an older release"),
                    (None, _) => String::from("has not answered"),
                    (Some(supported_versions), _) if supported_versions.newest < to => {
                        format!("runs magpie {}, which is older", supported_versions.release)
                    }
                    (Some(supported_versions), Some(raise))
                        if supported_versions.confirmed != raise.attempt =>
                    {
                        String::from("has not confirmed yet")
                    }
                    (Some(_), None) if node != self.node.id() && !answers(node) => {
                        String::from("does not answer")
                    }
                    _ => return None,
                };
                let (name, is_down) = self.control.state(|state| {
                    let member = state.members().get(&node);
                    member.map_or_else(Default::default, |member| {
                        (member.name.clone(), member.state == MemberState::Down)
                    })
                });
                let why = match is_down {
                    true => format!("is down, and {why}"),
                    false => why,
                };
                Some(UpgradeBlocker {
                    id: node.to_string(),
                    name,
                    why,
                })
            });
        Upgrade {
            format: version.0,
            to: Some(to.0),
            prepared: raise.is_some(),
            waits_for: waits_for.collect(),
        }
    }

    /// Upgrades the cluster to the newest data format that every member can read. Returns when the upgrade has taken effect, or after a
    /// timeout.
    ///
    /// # Errors
    /// [`Error::Refused`] with what blocks the upgrade.
    pub fn upgrade(&self) -> BoxFuture<'_, Result<Upgrade, Error>> {
        Box::pin(async move {
            let status = self.upgrade_status();
            let Some(to) = status.to else {
                return Err(Error::Refused(format!(
                    "the cluster writes data format {}, and no node knows a newer one",
                    status.format
                )));
            };
            if !status.prepared {
                let Some(raise) = self.possible()? else {
                    let why = status.waits_for.iter();
                    let why: Vec<_> = why.map(UpgradeBlocker::to_string).collect();
                    return Err(Error::Refused(format!(
                        "data format {to} has to wait: {}",
                        why.join("; ")
                    )));
                };
                self.prepare(raise).await?;
            }
            let raised = async {
                let mut applied = self.control.applied();
                while self.control.state(|state| state.raise().is_some())
                    && applied.changed().await.is_ok()
                {}
            };
            let _ = tokio::time::timeout(RAISED_WITHIN, raised).await;
            Ok(self.upgrade_status())
        })
    }

    /// Cancels an [`upgrade`](Self::upgrade) that is prepared and has not taken effect.
    ///
    /// # Errors
    /// [`Error::Refused`] if there is no such upgrade.
    pub fn cancel_upgrade(&self) -> BoxFuture<'_, Result<Upgrade, Error>> {
        Box::pin(async move {
            let index = self.control.commit(ControlCommand::CancelRaise).await?;
            let within = self.node.config.publish_deadline;
            let _ = tokio::time::timeout(within, self.control.wait_applied(index)).await;
            Ok(self.upgrade_status())
        })
    }

    /// An upgrade to the newest format that every member has recently reported, or `None` if that is not newer than the current one.
    fn possible(&self) -> Result<Option<Raise>, Error> {
        let (version, members) = self.control.state(|state| {
            let members: Vec<NodeId> = state.members().keys().copied().collect();
            (state.version(), members)
        });
        let age = self.node.config.quorum_lost_after;
        let newest = |node: NodeId| match node == self.node.id() {
            true => self.node.newest(),
            false => {
                let supported_versions = self.members.peers.supported_versions_within(node, age);
                supported_versions.map_or(Version::FIRST, |supported_versions| {
                    supported_versions.newest
                })
            }
        };
        let to = members.into_iter().map(newest).min().unwrap_or(version);
        if to <= version {
            return Ok(None);
        }
        let attempt = draw().map_err(|error| Error::Refused(error.to_string()))?;
        Ok(Some(Raise {
            to,
            // 0 stands for none.
            attempt: attempt.max(1),
        }))
    }

    async fn prepare(&self, raise: Raise) -> Result<(), Error> {
        tracing::info!(target: LOG, format = %raise.to, "preparing a new data format");
        let command = ControlCommand::PrepareRaise(raise);
        self.control.execute(command).await?;
        fail_point!("format.prepared", [&self.node.config.node_name]);
        Ok(())
    }

    /// On the control group's leader: begins an upgrade to the floor as soon as it can, and any other once all members have supported it
    /// for `upgrade_after`. It completes one that all have confirmed.
    pub(crate) async fn lead_versions(&self, repeated: &mut Option<Instant>) {
        let Some(raise) = self.control.state(|state| state.raise()) else {
            let is_below_floor = self.control.state(|it| it.version()) < Version::FLOOR;
            let is_due = match is_below_floor {
                true => self.is_floor_due(),
                false => self.is_auto_upgrade_due(),
            };
            if is_due && let Ok(Some(mut raise)) = self.possible() {
                if is_below_floor {
                    // The operator can then still go back to the previous release.
                    raise.to = Version::FLOOR;
                }
                // The next round checks the outcome.
                let _ = self.prepare(raise).await;
            }
            return;
        };
        let member_versions = self.member_versions();
        let has_confirmed = |supported_versions: &Option<SupportedVersions>| {
            supported_versions
                .as_ref()
                .is_some_and(|it| it.confirmed == raise.attempt)
        };
        if member_versions
            .iter()
            .all(|(_, supported_versions)| has_confirmed(supported_versions))
        {
            fail_point!("format.confirmed", [&self.node.config.node_name]);
            let confirmed = member_versions.into_iter().map(|(node, _)| node).collect();
            let command = ControlCommand::CommitRaise { raise, confirmed };
            if let Ok((_, ControlAnswer::Done)) = self.control.propose(command).await {
                tracing::info!(target: LOG, format = %raise.to, "the cluster writes a new data format");
                fail_point!("format.raised", [&self.node.config.node_name]);
            }
            return;
        }
        // Does not repeat the preparation for an unreachable member: that could undo a cancellation just as it commits.
        let age = self.node.config.quorum_lost_after;
        let could = |node: NodeId| {
            let supported_versions = self.members.peers.supported_versions_within(node, age);
            node == self.node.id() || supported_versions.is_some_and(|it| it.newest >= raise.to)
        };
        let mut late = member_versions
            .iter()
            .filter(|(_, supported_versions)| !has_confirmed(supported_versions));
        let since = repeated.get_or_insert_with(Instant::now);
        if since.elapsed() > REPEAT_EVERY && late.any(|(node, _)| could(*node)) {
            *since = Instant::now();
            let _ = self
                .control
                .propose(ControlCommand::PrepareRaise(raise))
                .await;
        }
    }

    /// Whether this node supports a newer format, and every member has been up for `upgrade_after`.
    fn is_auto_upgrade_due(&self) -> bool {
        let newest = self.node.newest();
        if self.control.state(|state| state.version() >= newest) {
            return false;
        }
        let members: Vec<NodeId> = self
            .control
            .state(|state| state.members().keys().copied().collect());
        let wanted = self.node.config.upgrade_after.as_secs();
        let age = self.node.config.quorum_lost_after;
        members.into_iter().all(|node| {
            let uptime_s = match node == self.node.id() {
                true => Some(self.loads.own_load().uptime_s),
                false => self.members.peers.uptime_s(node, age),
            };
            uptime_s.is_some_and(|uptime_s| uptime_s >= wanted)
        })
    }
}
