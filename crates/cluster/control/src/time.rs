//! Keeps this node's cluster time: exchanges the clocks in pings, sets the readings of the node's
//! [`Clock`], and saves the second reading for the next start. `magpie_clock` has the rules.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use magpie_clock::{Clock, Keeper, Report, Round, Sample, Saved, Standing};
use magpie_rpc::NodeTls;
use magpie_state::{NodeId, Version};
use magpie_task::OpaqueArc;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::group::ControlGroup;
use crate::proto;
use crate::this_node::ThisNode;

const LOG: &str = "magpie_cluster::control::time";

/// The longest interval between reviews while a starting node waits for an agreed time.
const STARTING_REVIEW_EVERY: Duration = Duration::from_millis(50);
const SAVE_EVERY: Duration = Duration::from_secs(60);
/// A starting node waits for an agreed time for so many times `quorum_lost_after`.
const GRACE: u32 = 2;

/// Agrees on the time with the other nodes. Cheap to clone.
#[derive(Clone)]
pub struct Timekeeper {
    node: OpaqueArc<ThisNode>,
    control: ControlGroup,
    clock: Clock,
    tls: Option<Arc<NodeTls>>,
    known: Arc<Mutex<Known>>,
    /// Notified at the first agreement, and when a hold begins or ends.
    changed: Arc<Notify>,
}

struct Known {
    keeper: Keeper,
    /// When this incarnation first had a quorum. The grace begins then.
    quorum_at: Option<Instant>,
}

/// Why a starting node is not ready, although it may have a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimeObjection {
    /// The clocks of a majority have not agreed yet.
    Waiting,
    /// By its own clock, the node's certificate is invalid. It cannot ask other nodes for the time.
    OutsideCertificate,
}

impl Timekeeper {
    /// The clock for a starting node. It is the system clock until the timekeeper is opened.
    pub fn new_clock() -> Clock {
        Clock::counting_sleep(magpie_platform::time::since_boot)
    }

    /// Reads the saved time. From now on, `clock` has no agreed time until [`run`](Self::run) finds one.
    pub(crate) async fn open(control: &ControlGroup, tls: Option<Arc<NodeTls>>) -> Self {
        let node = control.node.clone();
        let clock = node.groups.clock().clone();
        let dir = Arc::clone(node.file.dir());
        let saved = magpie_task::spawn_blocking(move || dir.saved_time()).await;
        let saved = saved.ok().flatten();
        let saved = saved.map(|(second_ms, is_held)| Saved { second_ms, is_held });
        let now_us = clock.monotonic_us();
        let keeper = Keeper::new(node.id().0, saved, clock.system_offset(), now_us);
        node.groups.set_time_pending(true);
        clock.set(keeper.readings());
        Self {
            node,
            control: control.clone(),
            clock,
            tls,
            known: Arc::new(Mutex::new(Known {
                keeper,
                quorum_at: None,
            })),
            changed: Arc::default(),
        }
    }

    /// Reviews the time after each round of pings, and saves it, until the node stops.
    pub(crate) async fn run(self) {
        let reviews = async {
            loop {
                self.review();
                let mut pause = self.node.config.heartbeat * 2;
                if self.objection().is_some() {
                    pause = pause.min(STARTING_REVIEW_EVERY);
                }
                magpie_task::tick(pause).await;
            }
        };
        let both = futures::future::join(reviews, self.keep_saving());
        self.node.stop.run_until_cancelled(both).await;
    }

    fn review(&self) {
        let config = &self.node.config;
        // Whether a stop was a jump depends on the cluster's `clock_hold`, and not on the file's.
        let control = self.node.groups.control();
        let control = control.filter(|_| !config.settings.get().is_provisional);
        let voters = control.map(|it| it.members().voters);
        let voters = Vec::from_iter(voters.into_iter().flatten().map(|node| node.0));
        // Below the floor, no settings are in effect, so the clocks cannot agree yet.
        let has_quorum = self.node.has_control() && self.control.allows(Version::FLOOR);
        let members: BTreeSet<NodeId> = self
            .control
            .state(|it| it.members().keys().copied().collect());
        let mut known = self.known.lock();
        if !members.is_empty() {
            known.keeper.retain(|node| members.contains(&NodeId(node)));
        }
        if has_quorum {
            known.quorum_at.get_or_insert_with(Instant::now);
        }
        let before = known.keeper.standing();
        known.keeper.review(&Round {
            now_us: self.clock.monotonic_us(),
            system: self.clock.system_offset(),
            voters: &voters,
            sample_age_max: config.quorum_lost_after,
            patience: config.election_timeout,
            hold: self.hold(),
        });
        self.clock.set(known.keeper.readings());
        let now = known.keeper.standing();
        drop(known);
        self.node.groups.set_time_pending(self.standing().is_none());
        log_changes(before, now);
        magpie_failpoint::case!("a start begins a hold", !before.is_agreed && now.is_held());
        if (before.is_agreed, before.is_held()) != (now.is_agreed, now.is_held()) {
            self.changed.notify_one();
        }
    }

    /// Never returns. A hung disk holds up only this loop.
    async fn keep_saving(&self) {
        loop {
            let _ = tokio::time::timeout(SAVE_EVERY, self.changed.notified()).await;
            let saved = self.known.lock().keeper.to_save(self.clock.monotonic_us());
            if let Some(Saved { second_ms, is_held }) = saved {
                let dir = Arc::clone(self.node.file.dir());
                // It fails only if it panics, which ends the process.
                let _ =
                    magpie_task::spawn_blocking(move || dir.save_time(second_ms, is_held)).await;
            }
        }
    }

    /// Takes a sample from a reply that has just arrived.
    pub(crate) fn learn(&self, node: NodeId, round_trip: Duration, reply: &proto::PingReply) {
        let clocks = reply.clocks.unwrap_or_default();
        let report = Report {
            system_ms: clocks.system_ms,
            first_ms: reply.wall_ms,
            second_ms: clocks.second_ms,
            held: clocks.held_ms.map(Duration::from_millis),
            is_resumed: clocks.is_resumed,
            is_agreed: clocks.is_agreed,
        };
        let sample = Sample::new(report, round_trip, self.clock.monotonic_us());
        self.known.lock().keeper.learn(node.0, sample);
    }

    /// The first reading and the other clocks, for the reply to a ping.
    pub(crate) fn report(&self) -> (u64, proto::Clocks) {
        let known = self.known.lock();
        let report = (known.keeper).report(self.clock.system_offset(), self.clock.monotonic_us());
        let held_ms = |held: Duration| u64::try_from(held.as_millis()).unwrap_or(u64::MAX);
        let clocks = proto::Clocks {
            system_ms: report.system_ms,
            second_ms: report.second_ms,
            held_ms: report.held.map(held_ms),
            is_resumed: report.is_resumed,
            is_agreed: report.is_agreed,
        };
        (report.first_ms, clocks)
    }

    /// The state of this node's time; `None` while a starting node still waits for an agreement.
    pub fn standing(&self) -> Option<Standing> {
        let known = self.known.lock();
        let standing = known.keeper.standing();
        let grace = self.node.config.quorum_lost_after * GRACE;
        let has_waited = known.quorum_at.is_some_and(|at| at.elapsed() >= grace);
        (standing.is_agreed || has_waited).then_some(standing)
    }

    /// The setting `cluster.clock_hold`.
    pub fn hold(&self) -> Duration {
        self.node.config.settings.get().clock_hold
    }

    pub(crate) fn objection(&self) -> Option<TimeObjection> {
        if self.standing().is_some() {
            None
        } else if self.tls.as_ref().is_some_and(|it| !it.is_valid_now()) {
            Some(TimeObjection::OutsideCertificate)
        } else {
            Some(TimeObjection::Waiting)
        }
    }
}

fn log_changes(before: Standing, now: Standing) {
    match (before.is_clock_wrong(), now.is_clock_wrong()) {
        (false, true) => {
            tracing::warn!(target: LOG, ahead_ms = now.system_ahead_ms, "the system clock is wrong; the node uses cluster time");
        }
        (true, false) => {
            tracing::info!(target: LOG, "the system clock agrees with cluster time again")
        }
        _ => {}
    }
    match (before.is_held(), now.is_held()) {
        (false, true) => {
            tracing::warn!(target: LOG, jump_ms = now.held_jump_ms, "cluster time has jumped; expired messages are hidden, and are deleted after cluster.clock_hold");
        }
        (true, false) => tracing::info!(target: LOG, "the hold of cluster time has ended"),
        _ => {}
    }
}
