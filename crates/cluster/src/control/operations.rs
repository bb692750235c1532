//! Operations of the control plane: status reports, the inputs of readiness, member removal, and leadership transfer before shutdown.
//!
//! Operators reach them through [`Cluster`](crate::Cluster). This module knows nothing of HTTP or the command line.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use magpie_raft::{GroupId, RaftGroup};
use magpie_state::control::{ControlCommand, MemberState};
use magpie_state::{NodeId, PartitionId, StateMachine};
use magpie_storage::Space;

use tokio::sync::mpsc;

use super::ControlPlane;
use super::peers::CLOCK_DIFFERENCE_MAX;
use super::readiness::Facts;
use super::versions::SupportedVersions;
use crate::interface::group_ids::{CONTROL, group_of};
use magpie_codec::ClusterMark;

use crate::{
    Error, Event, GroupStatus, LogStatus, MemberStatus, PartitionContents, Readiness, Status,
};

/// The timeout of a leader's report on its history.
const HISTORY_STATUS_WITHIN: Duration = Duration::from_secs(2);

impl ControlPlane {
    /// The part of a message id that identifies this cluster.
    pub(crate) fn mark(&self) -> ClusterMark {
        if let Some(mark) = self.inner.mark.get() {
            return *mark;
        }
        let mark = ClusterMark::new(self.inner.file.cluster().unwrap_or_default().0);
        let Some(splits) = self.state(|state| state.cluster().map(|_| state.splits())) else {
            return mark;
        };
        // The few splits never change while a cluster runs. Leaking them once keeps the mark `Copy`.
        *self
            .inner
            .mark
            .get_or_init(|| mark.with_splits(splits.leak()))
    }

    /// This node's status, without the tail positions, which the caller adds.
    pub(crate) fn status(&self) -> Status {
        let control = self.inner.groups.control();
        let voters = control
            .map(|group| group.members().voters)
            .unwrap_or_default();
        let member_versions: HashMap<NodeId, SupportedVersions> = self
            .member_versions()
            .into_iter()
            .filter_map(|(node, supported_versions)| Some((node, supported_versions?)))
            .collect();
        let zones = self.reported_zones();
        let (members, routes) = self.state(|state| {
            let members = state.members().values().map(|member| MemberStatus {
                cluster_secret: self.secrets_of(member.id).0,
                has_second_secret: self.secrets_of(member.id).1,
                version: member_versions.get(&member.id).map(|it| it.release.clone()),
                newest_format: member_versions.get(&member.id).map(|it| it.newest.0),
                id: member.id.to_string(),
                name: member.name.clone(),
                state: String::from(match member.state {
                    MemberState::Up => "up",
                    MemberState::Down => "down",
                }),
                reachable: member.id == self.node() || self.hears(member.id),
                relay: self
                    .inner
                    .relays
                    .of(member.id)
                    .and_then(|relay| Some(state.members().get(&relay)?.name.clone())),
                draining: match member.id == self.node() {
                    true => self.is_draining(),
                    false => self
                        .inner
                        .peers
                        .is_draining(member.id, self.inner.config.quorum_lost_after),
                },
                incarnation: member.incarnation.to_string(),
                cluster_addr: member.cluster_addr.clone(),
                mqtt_addr: member.mqtt_addr.clone(),
                http_addr: member.http_addr.clone(),
                zone: zones.of(member.id).map(str::to_owned),
                voter: voters.contains(&member.id),
                this: member.id == self.node(),
            });
            (members.collect(), state.routes().len())
        });
        let mut partitions = self.inner.groups.partitions();
        partitions.sort_by_key(|(partition, _)| *partition);
        let partitions = partitions.iter().map(|(partition, group)| GroupStatus {
            holds: Some(group.with_state(PartitionContents::of)),
            compared: self.inner.compared.of(*partition),
            ..group_status(self, partition.to_string(), group)
        });
        let control = control.map(|group| group_status(self, String::from("control"), group));
        Status {
            cluster_id: self.inner.file.cluster().map(|cluster| cluster.to_string()),
            node_id: self.node().to_string(),
            node_name: self.inner.config.node_name.clone(),
            not_ready: match &*self.inner.readiness.borrow() {
                Readiness::Ready => String::new(),
                Readiness::NotReady(why) => why.clone(),
            },
            members,
            groups: control.into_iter().chain(partitions).collect(),
            routes,
            foreign_seeds: self.foreign_seeds(),
            secret_refusals: self.secret_refusals(),
            under_replicated: self.under_replicated(),
            zones: self.zone_status(&zones),
            log: LogStatus::of(&self.inner.log),
        }
    }

    /// The partitions with fewer voting replicas than the replication factor and the members allow, by their leaders' last reports. A
    /// replica on a member that is down counts; one on a removed member, or one that is still being copied, does not. Nor does this node's
    /// while it lacks history, which it copies only after it has become a voter.
    fn under_replicated(&self) -> Vec<u16> {
        let groups = &self.inner.groups;
        let mut incomplete: Vec<_> = groups.partitions().into_iter().map(|it| it.0).collect();
        incomplete.retain(|it| groups.archive(*it).is_some_and(|it| it.has_holes()));
        self.state(|state| {
            let (members, settings) = (state.members(), state.settings());
            let wanted = members.len().min(settings.replication_factor.into());
            let is_short = |partition: &PartitionId| {
                let report = self.inner.peers.report_of(group_of(*partition));
                incomplete.contains(partition)
                    || report.is_some_and(|report| {
                        let voters = report.members.voters.iter();
                        voters.filter(|node| members.contains_key(node)).count() < wanted
                    })
            };
            let partitions = state.placement().keys().copied();
            partitions.filter(is_short).map(|it| it.0).collect()
        })
    }

    /// Collects the current inputs of the readiness decision.
    pub(crate) fn facts<'a>(
        &self,
        missing: &'a dyn Fn() -> String,
        is_confirmed: &'a dyn Fn(GroupId) -> bool,
    ) -> Facts<'a> {
        let age = self.inner.config.quorum_lost_after;
        let has_cluster = self.inner.groups.control().is_some();
        let waiting = (!has_cluster).then(|| {
            let waiting = self.inner.waiting.last();
            waiting.unwrap_or_else(|| String::from("the node belongs to no cluster yet"))
        });
        Facts {
            waiting,
            partitions: self
                .inner
                .settings
                .borrow()
                .as_ref()
                .map(|settings| settings.partitions),
            is_announced: self.inner.announced.borrow().is_some() && self.is_policy_current(),
            is_draining: self.is_draining(),
            seeds_objection: self.seeds_objection(),
            clock_off: self.inner.peers.clock_off(age),
            clock_off_max: CLOCK_DIFFERENCE_MAX,
            is_disk_full: self.inner.log.space() == Space::Hard,
            missing,
            is_confirmed,
        }
    }

    /// Whether this node's wall clock is so far from the others' that the node is not ready.
    pub(crate) fn has_wrong_clock(&self) -> bool {
        self.inner
            .peers
            .clock_off(self.inner.config.quorum_lost_after)
            > CLOCK_DIFFERENCE_MAX
    }

    pub(crate) fn store_usage(&self) -> magpie_storage::StoreUsage {
        self.inner.stores.rows.usage()
    }

    /// Whether the log or the store has stopped because the disk is full.
    pub(crate) fn has_found_no_room(&self) -> bool {
        let log = self.inner.log.stopped();
        log.is_some_and(|error| error.is_shortage()) || self.inner.stores.rows.has_found_no_room()
    }

    /// Whether the leader of `group` was confirmed recently.
    pub(crate) fn is_confirmed(&self, group: GroupId) -> bool {
        let age = self.inner.config.quorum_lost_after;
        self.inner.leaders.confirmed_within(group, age)
    }

    /// The time since a leader of the control group was last confirmed; `None` if none ever was.
    pub(crate) fn cut_off_for(&self) -> Option<Duration> {
        self.inner.leaders.confirmed_ago(CONTROL)
    }

    /// Whether neither a control group leader nor any other node has responded for `quorum_lost_after`.
    pub(crate) fn is_alone(&self) -> bool {
        let age = self.inner.config.quorum_lost_after;
        self.cut_off_for().is_some_and(|time| time > age) && !self.inner.peers.hears_somebody(age)
    }

    pub(crate) fn down_after(&self) -> Duration {
        self.inner.config.down_after
    }

    pub(crate) fn config(&self) -> &crate::Config {
        &self.inner.config
    }

    pub(crate) fn set_readiness(&self, now: Readiness) {
        self.inner.readiness.send_if_modified(|then| {
            // A drain may have begun since the caller looked.
            let changed = *then != now && !(now == Readiness::Ready && self.is_draining());
            if changed {
                match &now {
                    Readiness::Ready => tracing::debug!("ready"),
                    Readiness::NotReady(why) => tracing::debug!(why, "not ready"),
                }
                *then = now;
            }
            changed
        });
    }

    /// The interval between readiness checks while the node is not ready.
    pub(crate) fn look_every(&self) -> Duration {
        (self.inner.config.heartbeat / 2).min(Duration::from_millis(50))
    }

    pub(crate) fn events(&self) -> &mpsc::Sender<Event> {
        &self.inner.events
    }

    /// Resolves when the node stops.
    pub(crate) async fn stopped(&self) {
        self.inner.stop.cancelled().await;
    }

    /// Permanently removes a member that is down. Idempotent. With `force`, history that only this member has is given up.
    ///
    /// # Errors
    /// [`Error::Refused`] with the reason; those of [`propose`](Self::propose).
    pub(crate) async fn remove_member(&self, node: NodeId, force: bool) -> Result<(), Error> {
        if self.state(|state| state.is_former(node)) {
            return Ok(());
        }
        let name = self.state(|state| Some(state.members().get(&node)?.name.clone()));
        let name = name.ok_or_else(|| Error::Refused(format!("{node} is not a member")))?;
        if let Some(partition) = self.leaderless_partition_on(node) {
            return Err(Error::Refused(format!(
                "partition {partition} has no leader now and may need the copy on {name}: start {name} again, or the other nodes of that partition"
            )));
        }
        if !force && let Some(partition) = self.unreplicated_history_on(node).await {
            return Err(Error::Refused(format!(
                "{name} may have the only copy of some history or sink backlog of partition {partition}: start {name} again until the other replicas have copied it, or \
                 give it up with --force (API: force=true)"
            )));
        }
        self.execute(ControlCommand::Remove { node }).await
    }

    /// A leaderless partition that has a replica on `node`. Its quorum may need that replica, so removing the node could lose the data for
    /// good.
    pub(super) fn leaderless_partition_on(&self, node: NodeId) -> Option<PartitionId> {
        let mut partitions = self.partitions_on(node).into_iter();
        partitions.find(|partition| !self.is_confirmed(group_of(*partition)))
    }

    /// A partition that has a replica on `node`, and whose leader does not confirm that it has all history and sink backlogs. The leader fills
    /// its holes from any replica that responds, so what it still lacks may exist only on `node`.
    pub(super) async fn unreplicated_history_on(&self, node: NodeId) -> Option<PartitionId> {
        if self.state(|state| state.history().rules.is_empty() && state.sinks().sinks.is_empty()) {
            return None;
        }
        let is_at_risk = |partition: PartitionId| async move {
            let request = crate::proto::HistoryStatusRequest {
                partition: partition.0.into(),
            };
            let asking = self.asking();
            let status = asking
                .leader(partition, request, HISTORY_STATUS_WITHIN)
                .await;
            let is_complete = status.is_some_and(|it| it.usage.iter().all(|rule| rule.holes == 0));
            (!is_complete).then_some(partition)
        };
        let partitions = self.partitions_on(node).into_iter();
        let at_risk = futures::future::join_all(partitions.map(is_at_risk)).await;
        at_risk.into_iter().flatten().next()
    }

    /// The partitions that are placed on `node`, or still count it as a member.
    fn partitions_on(&self, node: NodeId) -> Vec<PartitionId> {
        let is_voter = |partition| {
            let report = self.inner.peers.report_of(group_of(partition));
            report.is_some_and(|report| report.members.all().any(|member| member == node))
        };
        self.state(|state| {
            let placement = state.placement().iter();
            let found = placement
                .filter(|(partition, placed)| placed.contains(&node) || is_voter(**partition));
            found.map(|(partition, _)| *partition).collect()
        })
    }

    /// Transfers all leaderships to other nodes, and declines transfers until [`undrain`](Self::undrain). Waits for at most `deadline`.
    pub(crate) async fn hand_over(&self, deadline: Duration) {
        self.inner.is_draining.store(true, Ordering::Relaxed);
        self.set_readiness(Readiness::NotReady(super::readiness::DRAINING.into()));
        let partitions = self.inner.groups.partitions();
        let moves =
            || futures::future::join_all(partitions.iter().map(|(_, group)| self.give_away(group)));
        let all = async {
            moves().await;
            if let Some(control) = self.inner.groups.control() {
                self.give_away(control).await;
            }
            // An election that had begun before the drain may have been won meanwhile.
            moves().await;
        };
        if tokio::time::timeout(deadline, all).await.is_err() {
            tracing::info!("not all leaderships were handed over in time");
        }
    }

    /// Undoes [`hand_over`](Self::hand_over). The leaders learn of it with their next ping, and return the partitions that prefer this node.
    pub(crate) fn undrain(&self) {
        self.inner.is_draining.store(false, Ordering::Relaxed);
    }

    async fn give_away<M: StateMachine>(&self, group: &RaftGroup<M>) {
        while group.is_leader() {
            let members = group.members();
            let metrics = group.metrics();
            let mut others = members.voters.iter().filter(|node| **node != self.node());
            if members.voters.len() < 2 {
                return;
            }
            if let Some(heir) = others.find(|node| self.can_take(&metrics, **node)) {
                let within = self.inner.config.election_timeout;
                if let Err(error) = group.transfer_leader(*heir, within).await {
                    tracing::debug!(group = %group.group(), %error, "leadership not handed over");
                }
            }
            if group.is_leader() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

fn group_status<M: StateMachine>(
    here: &ControlPlane,
    name: String,
    group: &RaftGroup<M>,
) -> GroupStatus {
    let metrics = group.metrics();
    GroupStatus {
        group: name,
        term: metrics.term,
        leader: metrics.leader.map(|leader| leader.to_string()),
        has_quorum: here.is_confirmed(group.group()),
        leading: group.is_leader(),
        voters: group
            .members()
            .voters
            .iter()
            .map(ToString::to_string)
            .collect(),
        last_log: metrics.last_log,
        committed: metrics.committed,
        applied: metrics.applied,
        tail: None,
        holds: None,
        compared: None,
    }
}
