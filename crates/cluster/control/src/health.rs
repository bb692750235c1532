//! Decides whether this node may accept clients. Only recently confirmed leaders count, and
//! a partition that is marked as [unavailable](outages) needs none.

pub(crate) mod drain;
pub(crate) mod lease;
mod outage;
pub(crate) mod outages;
pub(crate) mod restart_safety;
mod withdrawal;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use magpie_partitions::interface::group_ids::{CONTROL, group_of};
use magpie_partitions::{Event, Readiness};
use magpie_raft::GroupId;
use magpie_state::PartitionId;
use magpie_storage::Space;
use magpie_task::{Live, OpaqueArc};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use self::lease::Lease;
use self::outage::{Contact, Outage};
use crate::access::Access;
use crate::disk::Disk;
use crate::formation::announce::Announcer;
use crate::formation::foreign_seeds::SeedCheck;
use crate::group::ControlGroup;
use crate::members::Members;
use crate::this_node::ThisNode;
use crate::throttled_log::ThrottledLog;
use crate::time::{TimeObjection, Timekeeper};

const LOG: &str = "magpie_cluster::control::readiness";

/// The rest of a lease then outlasts an election.
const RENEWALS_PER_LEASE: u32 = 5;

const READY_LOOK_EVERY: Duration = Duration::from_millis(200);

pub(crate) const DRAINING: &str = "the node is draining";
const STANDBY: &str = "the node is a standby";
/// The beginning of every reason that a lost majority can cause.
const NO_QUORUM: &str = "no quorum";
/// After so many times `down_after` without a quorum, the reason names the runbook.
const ADVISE_AFTER: u32 = 3;
const ADVICE: &str =
    "Start the missing nodes; if their data is lost, follow docs/guides/recovery.md";

/// The inputs of the readiness decision.
pub(crate) struct Facts<'a> {
    /// Why the node has no cluster yet, if it has none.
    pub(crate) waiting: Option<String>,
    /// The cluster's number of partitions, once it is formed.
    pub(crate) partitions: Option<u16>,
    /// Whether this incarnation is committed to the control state and applied locally.
    pub(crate) is_announced: bool,
    pub(crate) is_draining: bool,
    pub(crate) is_set_aside: bool,
    pub(crate) has_lease: bool,
    pub(crate) is_rolled_back: bool,
    /// Why the data format is too old to serve clients.
    pub(crate) floor_objection: Option<String>,
    /// Why the seeds keep a cluster of one from being ready.
    pub(crate) seeds_objection: Option<String>,
    /// Why the node cannot serve with the cluster-wide settings.
    pub(crate) settings_objection: Option<String>,
    pub(crate) time_objection: Option<TimeObjection>,
    /// Whether even the reserve of the disk is nearly used up.
    pub(crate) is_disk_full: bool,
    pub(crate) has_unsaved_files: bool,
    /// The unreachable members, by name and address.
    pub(crate) missing: &'a dyn Fn() -> String,
    /// Whether the leader of a group was confirmed recently.
    pub(crate) is_confirmed: &'a dyn Fn(GroupId) -> bool,
}

/// Ready, or the first reason why not.
fn readiness(facts: &Facts<'_>) -> Readiness {
    let not = |why: String| Readiness::NotReady(why);
    if facts.is_set_aside {
        return not(String::from(
            "the node is set aside because it is slow or keeps crashing: magpie ctl nodes shows the cause",
        ));
    }
    if facts.is_draining {
        return not(String::from(DRAINING));
    }
    if facts.time_objection == Some(TimeObjection::OutsideCertificate) {
        return not(String::from(
            "by this node's clock, the certificate of cluster_tls_cert has expired or is not valid yet: correct the clock, or renew the certificate",
        ));
    }
    if let Some(why) = &facts.waiting {
        return not(why.clone());
    }
    if let Some(why) = &facts.seeds_objection {
        return not(why.clone());
    }
    if facts.is_disk_full {
        return not(String::from(
            "the disk is full: free up space on the file system of the data directory",
        ));
    }
    if facts.has_unsaved_files {
        return not(String::from(
            "a deleted or truncated file cannot be saved: keep the node running, and see its log",
        ));
    }
    if facts.is_rolled_back {
        return not(String::from(
            "the disk was rolled back, and the node is copying what it has lost; if this lasts, see docs/guides/cluster.md",
        ));
    }
    if let Some(why) = &facts.floor_objection {
        return not(why.clone());
    }
    if !(facts.is_confirmed)(CONTROL) {
        let why = format!("{NO_QUORUM}: no leader of the control group answered lately");
        return not(match (facts.missing)() {
            missing if missing.is_empty() => why,
            missing => format!("{why}, nor did {missing}"),
        });
    }
    let Some(partitions) = facts.partitions else {
        return not(String::from(
            "the cluster is being formed; if this lasts, check that the other nodes can connect to the address in cluster_advertise",
        ));
    };
    if !facts.is_announced {
        return not(String::from(
            "the control group has not registered this start yet",
        ));
    }
    if let Some(why) = &facts.settings_objection {
        return not(why.clone());
    }
    let mut partitions = (0..partitions).map(PartitionId);
    if let Some(partition) = partitions.find(|number| !(facts.is_confirmed)(group_of(*number))) {
        return not(format!(
            "{NO_QUORUM}: no leader of partition {partition} answered lately"
        ));
    }
    if facts.time_objection.is_some() {
        return not(String::from(
            "the node is waiting for the clocks of a majority to agree",
        ));
    }
    if !facts.has_lease {
        return not(String::from(
            "the node is catching up with the control group; if this lasts, check its disk and its network",
        ));
    }
    Readiness::Ready
}

/// Whether this node may accept clients, and whether it may stop. Cheap to clone.
#[derive(Clone)]
pub struct Health {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) control: ControlGroup,
    pub(crate) members: Members,
    pub(crate) access: Access,
    pub(crate) disk: Disk,
    pub(crate) announcer: Announcer,
    pub(crate) seed_check: SeedCheck,
    /// The agreement on cluster time.
    pub time: Timekeeper,
    pub(crate) events: mpsc::Sender<Event>,
    pub(crate) readiness: watch::Sender<Readiness>,
    pub(crate) is_draining: Arc<AtomicBool>,
    /// Whether the drain ends as soon as the node has caught up.
    pub(crate) is_returning: Arc<AtomicBool>,
    /// Whether this incarnation has been seen to count towards all its majorities.
    pub(crate) has_synced: Arc<AtomicBool>,
    /// Whether this node's connections may be served.
    pub lease: Lease,
    /// The local control state has everything that was committed before this time.
    pub(crate) renewed: watch::Sender<Option<Instant>>,
    /// Whether other nodes may have stopped waiting for this one, and it has not rejoined since.
    pub(crate) is_out: watch::Sender<bool>,
    pub(crate) settings_objection: Arc<Live<Option<String>>>,
}

impl Health {
    pub(crate) fn new(
        access: &Access,
        disk: &Disk,
        announcer: Announcer,
        time: Timekeeper,
        events: mpsc::Sender<Event>,
    ) -> Self {
        Self {
            node: access.node.clone(),
            control: access.control.clone(),
            members: access.members.clone(),
            access: access.clone(),
            disk: disk.clone(),
            announcer,
            seed_check: SeedCheck::new(&access.members),
            time,
            events,
            readiness: watch::Sender::new(Readiness::NotReady(String::from("starting"))),
            is_draining: Arc::default(),
            is_returning: Arc::default(),
            has_synced: Arc::default(),
            lease: Lease::new(),
            renewed: watch::Sender::default(),
            is_out: watch::Sender::new(access.node.config.is_standby),
            settings_objection: Arc::default(),
        }
    }

    /// Keeps [`readiness`](Self::readiness) and the lease up to date. Disconnects all clients if
    /// the node is split off from its seeds, and before the cluster can declare it down.
    pub(crate) async fn watch_readiness(self) {
        let mut is_closed = false;
        let mut outage = Outage::default();
        let mut looked = Instant::now();
        let mut renewed = self.renewed.subscribe();
        let mut quorum_lost_at = None;
        let advised = ThrottledLog::default();
        loop {
            self.review_lease(
                &mut outage,
                std::mem::replace(&mut looked, Instant::now()).elapsed(),
            );
            let mut now = match self.node.config.is_standby {
                true => Readiness::NotReady(STANDBY.into()),
                false => readiness(
                    &self.facts(&|| self.members.missing_names(), &|it| self.has_quorum(it)),
                ),
            };
            match &mut now {
                Readiness::NotReady(why) if why.starts_with(NO_QUORUM) => {
                    let since = quorum_lost_at.get_or_insert_with(Instant::now);
                    if since.elapsed() > self.node.config.down_after * ADVISE_AFTER {
                        *why = format!("{why}. {ADVICE}");
                        advised.warn(why);
                    }
                }
                _ => quorum_lost_at = None,
            }
            let pause = match now {
                Readiness::NotReady(_) if !self.node.config.is_standby => self.look_every(),
                _ => READY_LOOK_EVERY.min(self.node.config.heartbeat),
            };
            self.set_readiness(now);
            let is_lasting = outage.is_lasting(&self.node.config);
            let why = match self.seed_check.is_split_off() {
                true => Some("a seed of this node belongs to another cluster"),
                false => is_lasting.then_some(
                    "this node has lost the majority of the cluster, or cannot keep up with it",
                ),
            };
            if let Some(why) = why.filter(|_| !is_closed) {
                is_closed = true;
                tracing::warn!(target: LOG, why, "closing all clients");
                let sent = self.events.send(Event::CloseAll { why });
                tokio::select! {
                    () = self.node.stop.cancelled() => return,
                    // Sending fails only if the broker has stopped, and then there are no clients.
                    _ = sent => {}
                }
            } else if why.is_none() {
                is_closed = false;
            }
            tokio::select! {
                () = self.node.stop.cancelled() => return,
                () = magpie_task::tick(pause) => {}
                _ = renewed.changed() => {}
            }
        }
    }

    /// Confirms periodically that the local control state is current, until the node stops.
    pub(crate) async fn renew_lease(self) {
        let renewals = async {
            // The sender is in `self`.
            let _ = self
                .announcer
                .announced
                .subscribe()
                .wait_for(Option::is_some)
                .await;
            loop {
                let began = Instant::now();
                let next = magpie_task::tick(self.node.config.lease() / RENEWALS_PER_LEASE);
                if !self.control.is_only_member() {
                    self.control.until_current().await;
                }
                self.renewed.send_replace(Some(began));
                self.control.reads.close_unused();
                next.await;
            }
        };
        self.node.stop.run_until_cancelled(renewals).await;
    }

    fn review_lease(&self, outage: &mut Outage, elapsed: Duration) {
        let config = &self.node.config;
        // This is read before the state, which is therefore at least as new.
        let Some(renewed) = *self.renewed.borrow() else {
            return;
        };
        if self.is_set_aside() || self.service().is_withdrawn {
            self.is_out.send_replace(true);
        }
        let contact = Contact {
            is_alone: self.members.is_alone(),
            reaches_majority: self.members.reaches_majority(),
            is_current: renewed.elapsed() < config.lease() && !self.members.has_hung_disk(),
        };
        let was_isolated = outage.is_isolated(config);
        outage.advance(elapsed, contact, config);
        let is_isolated = outage.is_isolated(config);
        let may_serve =
            !is_isolated && !self.is_out() && !self.control.has_ended(self.node.local());
        magpie_failpoint::case!("a paused node resumes", was_isolated && may_serve);
        let until = may_serve.then(|| (renewed + config.lease()).into_std());
        self.lease.set(until, is_isolated);
    }

    /// Whether this node may accept clients.
    pub fn readiness(&self) -> watch::Receiver<Readiness> {
        self.readiness.subscribe()
    }

    /// The readiness that a standby would have if it served clients; `None` on any other node.
    pub fn standby_readiness(&self) -> Option<Readiness> {
        self.node.config.is_standby.then(|| {
            let missing = || self.members.missing_names();
            let has_quorum = |group| self.has_quorum(group);
            readiness(&Facts {
                is_draining: false,
                has_lease: true,
                ..self.facts(&missing, &has_quorum)
            })
        })
    }

    fn has_quorum(&self, group: GroupId) -> bool {
        self.node.is_confirmed(group)
            || self.members.is_electing(group)
            || self.node.leaders.outages.contains_group(group)
    }

    /// Collects the current inputs of the readiness decision.
    fn facts<'a>(
        &self,
        missing: &'a dyn Fn() -> String,
        is_confirmed: &'a dyn Fn(GroupId) -> bool,
    ) -> Facts<'a> {
        let has_cluster = self.node.groups.control().is_some();
        let waiting = (!has_cluster).then(|| {
            let waiting = self.announcer.waiting.last();
            waiting.unwrap_or_else(|| String::from("the node belongs to no cluster yet"))
        });
        Facts {
            waiting,
            partitions: self
                .control
                .settings()
                .borrow()
                .as_ref()
                .map(|settings| settings.partitions),
            is_announced: self.announcer.announced.borrow().is_some()
                && self.access.is_policy_current(),
            is_draining: self.is_draining(),
            is_set_aside: self.is_set_aside(),
            has_lease: self.lease.is_valid(Instant::now().into_std()),
            is_rolled_back: self.announcer.registry.is_rolled_back(),
            floor_objection: self.announcer.formats.floor_objection(),
            seeds_objection: self.seed_check.seeds_objection(),
            settings_objection: self.settings_objection(),
            time_objection: self.time.objection(),
            is_disk_full: self.disk.log.space() == Space::Hard,
            has_unsaved_files: self.disk.has_unsaved_files(),
            missing,
            is_confirmed,
        }
    }

    /// While there is a reason, the node is not ready.
    pub fn object_to_settings(&self, why: Option<String>) {
        self.settings_objection.set(why);
    }

    fn settings_objection(&self) -> Option<String> {
        // This is read first, because it ends after an objection is made.
        let is_waiting = self.node.config.settings.get().is_provisional;
        let waiting = is_waiting.then(|| "the node is waiting for the cluster's settings".into());
        Option::clone(&self.settings_objection.get()).or(waiting)
    }

    pub(crate) fn set_readiness(&self, now: Readiness) {
        self.readiness.send_if_modified(|then| {
            // A drain may have begun since the caller looked.
            let changed = *then != now && !(now == Readiness::Ready && self.is_draining());
            if changed {
                match &now {
                    Readiness::Ready => tracing::debug!(target: "magpie_cluster::control::operations", "ready"),
                    Readiness::NotReady(why) => tracing::debug!(target: "magpie_cluster::control::operations", why, "not ready"),
                }
                *then = now;
            }
            changed
        });
    }

    /// The interval between readiness checks while the node is not ready.
    fn look_every(&self) -> Duration {
        (self.node.config.heartbeat / 2).min(Duration::from_millis(50))
    }

    /// Whether this node is a cluster of one with a seed in another cluster. It must then refuse all clients and messages.
    pub fn is_split_off(&self) -> bool {
        self.seed_check.is_split_off()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(is_confirmed: &dyn Fn(GroupId) -> bool) -> Facts<'_> {
        Facts {
            waiting: None,
            settings_objection: None,
            partitions: Some(4),
            is_announced: true,
            is_draining: false,
            is_set_aside: false,
            has_lease: true,
            is_rolled_back: false,
            floor_objection: None,
            seeds_objection: None,
            time_objection: None,
            is_disk_full: false,
            has_unsaved_files: false,
            missing: &|| String::from("node2 (host2:7883)"),
            is_confirmed,
        }
    }

    fn why(facts: &Facts<'_>) -> String {
        match readiness(facts) {
            Readiness::Ready => String::new(),
            Readiness::NotReady(why) => why,
        }
    }

    #[test]
    fn every_group_has_to_be_confirmed() {
        assert_eq!(why(&facts(&|_| true)), "");
        assert!(
            why(&facts(&|group| group != CONTROL))
                .contains("control group answered lately, nor did node2 (host2:7883)")
        );
        let third = group_of(PartitionId(3));
        assert!(why(&facts(&|group| group != third)).contains("partition 3"));
    }

    #[test]
    fn a_missing_time_and_a_missing_announcement_are_reasons() {
        let confirmed = |_| true;
        let mut starting = facts(&confirmed);
        starting.time_objection = Some(TimeObjection::Waiting);
        assert!(why(&starting).contains("clocks of a majority"));
        let mut alone = facts(&|_| false);
        alone.time_objection = Some(TimeObjection::OutsideCertificate);
        assert!(why(&alone).contains("correct the clock"));
        let mut early = facts(&confirmed);
        early.is_announced = false;
        assert!(!why(&early).is_empty());
    }
}
