//! All that this node has learned about the other members by itself, behind one lock. Failure
//! detection, placement and readiness read it.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use magpie_partitions::interface::group_ids::group_of;
use magpie_raft::{GroupId, Members};
use magpie_state::control::{Capacity, Slowness};
use magpie_state::{NodeId, NodeIncarnation, Version};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::addresses::KnownAddress;
use super::contacts::Contacts;
use super::history_copies::Holes;
use super::load::Load;
use super::restarts::Restarts;
use super::secrets::Comparison;
use crate::proto::{StandbyReport, Vitals};

/// This node's view of the other members. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Peers {
    pub(super) known: Arc<Mutex<Known>>,
}

pub(super) struct Known {
    pub(super) peers: BTreeMap<NodeId, Peer>,
    /// The first and the latest ping round since this node last stalled.
    rounds: Option<(Instant, Instant)>,
    reports: HashMap<GroupId, Report>,
    /// The seeds that refused the cluster secret in their last request.
    pub(super) refusing_seeds: BTreeSet<String>,
    contacts: Contacts,
    restarts: Restarts,
    /// The member that is slow now. Only the watchdog writes it.
    verdict: Option<(NodeId, Slowness)>,
}

/// One member.
#[derive(Default)]
pub(super) struct Peer {
    pub(super) address: Option<KnownAddress>,
    pub(super) secrets: Option<Comparison>,
    /// Whether a ping is outstanding.
    is_asked: bool,
    pub(super) answer: Option<Answer>,
    /// The incarnation that is down, and when this node learned of that.
    pub(super) down_since: Option<(NodeIncarnation, Instant)>,
    /// When a leader last reported that the member has left its group.
    pub(super) left_group_at: Option<Instant>,
}

impl Known {
    fn answer(&self, node: NodeId) -> Option<&Answer> {
        self.peers.get(&node)?.answer.as_ref()
    }

    fn answers(&self) -> impl Iterator<Item = &Answer> {
        self.peers.values().filter_map(|it| it.answer.as_ref())
    }
}

impl Peer {
    fn heard(&self, id: NodeIncarnation) -> Option<Instant> {
        let answer = self.answer.as_ref()?;
        if answer.id == id {
            return Some(answer.mutual);
        }
        let former = answer.former.filter(|(former, _)| *former == id);
        former.map(|(_, asked)| asked)
    }
}

/// A member's latest ping reply.
#[derive(Debug, Clone)]
pub(crate) struct Answer {
    /// When the ping was sent.
    pub(crate) asked: Instant,
    /// `asked`, or an earlier time if the member cannot call this node: when it last could.
    pub(crate) mutual: Instant,
    /// When the reply arrived.
    pub(crate) received: Instant,
    /// The incarnation that replied.
    pub(crate) id: NodeIncarnation,
    /// The groups that it has a replica of.
    pub(crate) hosted: HashSet<GroupId>,
    /// Whether it is draining or shutting down, and declines leadership.
    pub(crate) is_draining: bool,
    /// Whether it is draining only until it has caught up.
    pub(crate) is_returning: bool,
    /// Its reported load.
    pub(crate) load: Load,
    /// The data formats that it supports.
    pub(crate) supported_versions: SupportedVersions,
    /// The index and digest of each of its replicas at the last consistency check.
    pub(crate) digests: HashMap<GroupId, (u64, u64)>,
    /// Its build; empty if it does not report one.
    pub(crate) build: String,
    /// Its configured zone.
    pub(crate) zone: Option<String>,
    /// The results of its probes.
    pub(crate) vitals: Vitals,
    /// An index of the control log that it has applied.
    pub(crate) control_applied: u64,
    /// The partitions whose marks must wait for it.
    pub(crate) pending_partitions: Vec<u32>,
    /// Whether its control state has this node set aside.
    pub(crate) is_caller_set_aside: bool,
    /// Whether a replica may lack committed entries after a restart or a rollback.
    pub(crate) is_recovering: bool,
    /// The history that its replicas lack.
    pub(crate) holes: Holes,
    /// Its memory and disk, if it reports them.
    pub(crate) capacity: Option<Arc<Capacity>>,
    /// Whether its log and store may have remains of a replica that it has dropped.
    pub(crate) is_scrub_due: bool,
    /// Whether its disk is too full for new messages.
    pub(crate) is_disk_short: bool,
    /// Present if it is a standby.
    pub(crate) standby: Option<StandbyReport>,
    /// The previous incarnation, and the time of its last reply. Set by [`Peers::answered`].
    pub(crate) former: Option<(NodeIncarnation, Instant)>,
}

/// The versions that a member reported.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SupportedVersions {
    /// The newest data format that it can read.
    pub(crate) newest: Version,
    /// The upgrade attempt that it has confirmed.
    pub(crate) confirmed: u64,
    /// The release that it runs.
    pub(crate) release: String,
    /// Below the floor, whether its data fits into its budget of memory; `None` until it is loaded.
    pub(crate) fits_budget: Option<bool>,
}

/// A leader's report of its group's members.
#[derive(Debug, Clone)]
pub(crate) struct Report {
    pub(crate) leader: NodeId,
    pub(crate) term: u64,
    /// When the ping was sent.
    pub(crate) asked: Instant,
    pub(crate) members: Members,
    /// The members that have not caught up with the leader's log.
    pub(crate) lagging: BTreeSet<NodeId>,
    /// Whether the group is a partition that has yet to be raised to the floor of the data format.
    pub(crate) is_below_floor: bool,
}

impl Peers {
    /// `ping_timeout` is the setting `quorum_lost_after`.
    pub(crate) fn new(ping_timeout: Duration) -> Self {
        let known = Known {
            peers: BTreeMap::new(),
            rounds: None,
            reports: HashMap::new(),
            refusing_seeds: BTreeSet::new(),
            contacts: Contacts::new(ping_timeout),
            restarts: Restarts::default(),
            verdict: None,
        };
        Self {
            known: Arc::new(Mutex::new(known)),
        }
    }

    /// Records the start of a ping round.
    pub(crate) fn begin_round(&self, pause_max: Duration) {
        let first = self.asks_since(pause_max);
        self.known.lock().rounds = Some((first, Instant::now()));
    }

    /// Since when this node has pinged without a gap longer than `pause_max`. A longer gap means that it stalled.
    pub(crate) fn asks_since(&self, pause_max: Duration) -> Instant {
        let (now, rounds) = (Instant::now(), self.known.lock().rounds);
        let first = rounds.filter(|(_, last)| now - *last <= pause_max);
        first.map_or(now, |(first, _)| first)
    }

    /// Begins a ping to `node`, or returns false if one is outstanding. [`answered`](Self::answered) ends it.
    pub(crate) fn begin(&self, node: NodeId) -> bool {
        let mut known = self.known.lock();
        !std::mem::replace(&mut known.peers.entry(node).or_default().is_asked, true)
    }

    /// Ends the outstanding ping to `node`, with or without a reply.
    pub(crate) fn answered(&self, node: NodeId, answer: Option<Answer>) {
        let mut known = self.known.lock();
        let Some(peer) = known.peers.get_mut(&node) else {
            return;
        };
        peer.is_asked = false;
        if let Some(mut answer) = answer {
            let mut before = peer.answer.take();
            // A replica reports nothing while it catches up after a restart.
            for (partition, earlier) in before.iter_mut().flat_map(|it| it.holes.drain()) {
                if answer.hosted.contains(&group_of(partition)) {
                    answer.holes.entry(partition).or_insert(earlier);
                }
            }
            if let Some(before) = before.as_ref().filter(|it| it.id == answer.id) {
                // A lease may have been granted on the strength of the earlier time.
                answer.mutual = answer.mutual.max(before.mutual);
            }
            answer.former = before.and_then(|before| match before.id == answer.id {
                true => before.former,
                false => Some((before.id, before.mutual)),
            });
            peer.answer = Some(answer);
        }
    }

    /// Records the member list from a leader with a live quorum, unless a newer one is known.
    pub(crate) fn report(&self, group: GroupId, report: Report) {
        let mut known = self.known.lock();
        let newer = known
            .reports
            .get(&group)
            .is_none_or(|before| (before.term, before.asked) <= (report.term, report.asked));
        if !newer {
            return;
        }
        let Known { peers, reports, .. } = &mut *known;
        let before = reports
            .get(&group)
            .into_iter()
            .flat_map(|it| it.members.all());
        let Members {
            voters, learners, ..
        } = &report.members;
        for node in before.filter(|it| !voters.contains(it) && !learners.contains(it)) {
            if let Some(peer) = peers.get_mut(&node) {
                peer.left_group_at = Some(Instant::now());
            }
        }
        reports.insert(group, report);
    }

    /// The last report about a group.
    pub(crate) fn report_of(&self, group: GroupId) -> Option<Report> {
        self.known.lock().reports.get(&group).cloned()
    }

    /// Groups that a leader reported on within the last `age`.
    pub(crate) fn led_within(&self, age: Duration) -> HashSet<GroupId> {
        let known = self.known.lock();
        let fresh = known
            .reports
            .iter()
            .filter(|(_, report)| report.asked.elapsed() <= age);
        fresh.map(|(group, _)| *group).collect()
    }

    /// For each member that has answered a ping within the last `age`, whether its disk is too full
    /// for new messages.
    pub(crate) fn disk_shortages(&self, age: Duration) -> BTreeMap<NodeId, bool> {
        let known = self.known.lock();
        let recent = known.answers().filter(|it| it.asked.elapsed() <= age);
        recent.map(|it| (it.id.node, it.is_disk_short)).collect()
    }

    /// Reads a node's latest answer, if its ping was sent within the last `age`.
    fn recent<T>(&self, node: NodeId, age: Duration, read: impl FnOnce(&Answer) -> T) -> Option<T> {
        let known = self.known.lock();
        let answer = known.answer(node)?;
        (answer.asked.elapsed() <= age).then(|| read(answer))
    }

    /// Like [`recent`](Self::recent), if the node could also call this one within the last `age`.
    fn mutual<T>(&self, node: NodeId, age: Duration, read: impl FnOnce(&Answer) -> T) -> Option<T> {
        let known = self.known.lock();
        let answer = known.answer(node)?;
        (answer.mutual.elapsed() <= age).then(|| read(answer))
    }

    /// Whether calls to and from this incarnation of a node have worked within the last `age`.
    pub(crate) fn is_reachable(&self, id: NodeIncarnation, age: Duration) -> bool {
        self.mutual(id.node, age, |answer| answer.id) == Some(id)
    }

    /// Whether this incarnation of a node answered a ping sent within the last `age`.
    pub(crate) fn is_running(&self, id: NodeIncarnation, age: Duration) -> bool {
        self.recent(id.node, age, |answer| answer.id) == Some(id)
    }

    /// Whether `node` answered a ping sent within the last `age`.
    pub(crate) fn hears(&self, node: NodeId, age: Duration) -> bool {
        self.recent(node, age, |_| ()).is_some()
    }

    /// Whether the latest reply of `node` took no longer than `within`.
    pub(crate) fn was_prompt(&self, node: NodeId, within: Duration) -> bool {
        self.recent(node, Duration::MAX, |answer| {
            answer.received - answer.asked <= within
        }) == Some(true)
    }

    /// Whether a reply of `node` has arrived since `time`.
    pub(crate) fn answered_since(&self, node: NodeId, time: Instant) -> bool {
        self.recent(node, Duration::MAX, |answer| answer.received >= time) == Some(true)
    }

    /// Whether any node answered within the last `age`.
    pub(crate) fn hears_somebody(&self, age: Duration) -> bool {
        let known = self.known.lock();
        let mut answers = known.answers();
        answers.any(|answer| answer.asked.elapsed() <= age)
    }

    /// Whether `node` was reachable within the last `age` and accepts leadership.
    pub(crate) fn can_lead(&self, node: NodeId, age: Duration) -> bool {
        self.mutual(node, age, |answer| answer.is_draining) == Some(false)
    }

    /// Whether `node` was reachable within the last `age`, and is in service, is returning to it, or is a standby.
    pub(crate) fn will_serve(&self, node: NodeId, age: Duration) -> bool {
        self.mutual(node, age, |it| {
            !it.is_draining || it.is_returning || it.standby.is_some()
        }) == Some(true)
    }

    /// The last report of `node` and its age, if that node is a standby.
    pub(crate) fn standby_report(&self, node: NodeId) -> Option<(StandbyReport, Duration)> {
        self.recent(node, Duration::MAX, |it| {
            Some((it.standby.clone()?, it.asked.elapsed()))
        })?
    }

    /// Whether `node` answered within the last `age` that it is draining.
    pub(crate) fn is_draining(&self, node: NodeId, age: Duration) -> bool {
        self.recent(node, age, |answer| answer.is_draining) == Some(true)
    }

    /// Whether `node` said within the last `age` that a replica may lack committed entries.
    pub(crate) fn is_recovering(&self, node: NodeId, age: Duration) -> bool {
        self.recent(node, age, |answer| answer.is_recovering) == Some(true)
    }

    /// Reads the holes that `node` reported within the last `age`.
    pub(crate) fn holes<T>(
        &self,
        node: NodeId,
        age: Duration,
        read: impl FnOnce(&Holes) -> T,
    ) -> Option<T> {
        self.recent(node, age, |answer| read(&answer.holes))
    }

    /// Whether `node` said that it has a replica of `group`.
    pub(crate) fn hosts(&self, node: NodeId, group: GroupId) -> bool {
        let known = self.known.lock();
        let answer = known.answer(node);
        answer.is_some_and(|answer| answer.hosted.contains(&group))
    }

    /// The send time of the last ping that this incarnation answered while it could call this node.
    pub(crate) fn heard(&self, id: NodeIncarnation) -> Option<Instant> {
        self.known.lock().peers.get(&id.node)?.heard(id)
    }

    /// The load of this incarnation, if it answered within the last `age`.
    pub(crate) fn load_of(&self, id: NodeIncarnation, age: Duration) -> Option<Load> {
        self.recent(id.node, age, |it| (it.id == id).then_some(it.load))?
    }

    /// The vitals of this incarnation, if it answered within the last `age`.
    pub(crate) fn vitals(&self, id: NodeIncarnation, age: Duration) -> Option<Vitals> {
        self.recent(id.node, age, |it| (it.id == id).then(|| it.vitals.clone()))?
    }

    /// An index of the control log that `node` is known to have applied.
    pub(crate) fn control_applied(&self, node: NodeId) -> u64 {
        self.recent(node, Duration::MAX, |it| it.control_applied)
            .unwrap_or(0)
    }

    /// The last reply of an incarnation: when its ping was sent, its applied control index, and its
    /// pending partitions.
    pub(crate) fn outage_report(&self, id: NodeIncarnation) -> Option<(Instant, u64, Vec<u32>)> {
        let known = self.known.lock();
        let answer = known.answer(id.node).filter(|it| it.id == id)?;
        let pending = answer.pending_partitions.clone();
        Some((answer.asked, answer.control_applied, pending))
    }

    /// Whether a control state that is newer than `index` has this node set aside.
    pub(crate) fn has_set_aside_after(&self, index: u64) -> bool {
        let known = self.known.lock();
        let mut answers = known.answers();
        answers.any(|it| it.is_caller_set_aside && it.control_applied > index)
    }

    /// The zone that `node` last reported, or `assumed` if it has never answered.
    pub(crate) fn zone_of(&self, node: NodeId, assumed: Option<&str>) -> Option<String> {
        let known = self.known.lock();
        let answer = known.answer(node);
        let zone = answer.map_or(assumed, |answer| answer.zone.as_deref());
        zone.map(str::to_owned)
    }

    /// The data formats that `node` last reported.
    pub(crate) fn supported_versions(&self, node: NodeId) -> Option<SupportedVersions> {
        self.supported_versions_within(node, Duration::MAX)
    }

    /// The data formats that `node` supports, if it answered within the last `age`.
    pub(crate) fn supported_versions_within(
        &self,
        node: NodeId,
        age: Duration,
    ) -> Option<SupportedVersions> {
        self.recent(node, age, |answer| answer.supported_versions.clone())
    }

    /// The digests of a group at `index` from nodes on the same build. Other builds may encode rows differently.
    pub(crate) fn digests(&self, group: GroupId, index: u64, build: &str) -> BTreeMap<NodeId, u64> {
        let known = self.known.lock();
        let alike = known.answers().filter(|it| it.build == build);
        let digests = alike.filter_map(|it| Some((it.id.node, it.digests.get(&group)?)));
        let digests = digests.filter(|(_, (of, _))| *of == index);
        digests.map(|(node, (_, value))| (node, *value)).collect()
    }

    /// Whether another node has reported a digest of a group at a later index than `index`.
    pub(crate) fn has_digest_after(&self, group: GroupId, index: u64) -> bool {
        let known = self.known.lock();
        let mut answers = known.answers();
        answers.any(|it| it.digests.get(&group).is_some_and(|(at, _)| *at > index))
    }

    /// For how long `node` has run, if it answered within the last `age`.
    pub(crate) fn uptime_s(&self, node: NodeId, age: Duration) -> Option<u64> {
        self.recent(node, age, |answer| answer.load.uptime_s)
    }

    /// Uses the detector of broken links. The closure must not call this type.
    pub(crate) fn with_contacts<T>(&self, using: impl FnOnce(&mut Contacts) -> T) -> T {
        using(&mut self.known.lock().contacts)
    }

    /// Uses the detector of crash loops. The closure must not call this type.
    pub(crate) fn with_restarts<T>(&self, using: impl FnOnce(&mut Restarts) -> T) -> T {
        using(&mut self.known.lock().restarts)
    }

    /// Passes a member's announced incarnation to the detector of crash loops.
    pub(crate) fn observe_incarnation(&self, id: NodeIncarnation) {
        let known = &mut *self.known.lock();
        let heard = |earlier| known.peers.get(&id.node)?.heard(earlier);
        known.restarts.observe(id, heard, Instant::now());
    }

    /// The member that is slow now, and the cause.
    pub(crate) fn verdict(&self) -> Option<(NodeId, Slowness)> {
        self.known.lock().verdict
    }

    pub(crate) fn set_verdict(&self, verdict: Option<(NodeId, Slowness)>) {
        self.known.lock().verdict = verdict;
    }

    /// Forgets nodes that are not members.
    pub(crate) fn retain(&self, members: &BTreeSet<NodeId>) {
        let mut known = self.known.lock();
        known.peers.retain(|node, _| members.contains(node));
        known.restarts.retain(members);
    }
}

#[cfg(test)]
mod tests {
    use magpie_state::Incarnation;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_node_that_stood_still_asks_anew() {
        let (peers, pause_max) = (Peers::new(Duration::ZERO), Duration::from_secs(2));
        let start = Instant::now();
        for _ in 0..3 {
            peers.begin_round(pause_max);
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(peers.asks_since(pause_max), start);
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(peers.asks_since(pause_max), Instant::now());
        peers.begin_round(pause_max);
        assert_eq!(peers.asks_since(pause_max), Instant::now());
    }

    /// A node that was restarted answers before it has announced itself. Its former life has been silent since its own last answer, and not for ever.
    #[tokio::test(start_paused = true)]
    async fn the_last_answer_of_a_former_life_is_remembered() {
        let id = |counter| NodeIncarnation {
            node: NodeId(7),
            incarnation: Incarnation { counter, nonce: 0 },
        };
        let peers = Peers::new(Duration::ZERO);
        let answer = |counter| Answer {
            asked: Instant::now(),
            mutual: Instant::now(),
            received: Instant::now(),
            id: id(counter),
            hosted: HashSet::new(),
            is_draining: false,
            standby: None,
            is_returning: false,
            load: Load::default(),
            supported_versions: SupportedVersions::default(),
            digests: HashMap::new(),
            build: String::new(),
            zone: None,
            vitals: Vitals::default(),
            control_applied: 0,
            pending_partitions: Vec::new(),
            is_caller_set_aside: false,
            is_recovering: false,
            holes: Holes::new(),
            capacity: None,
            is_scrub_due: false,
            is_disk_short: false,
            former: None,
        };
        let start = Instant::now();
        for counter in [1, 2, 2] {
            assert!(peers.begin(NodeId(7)));
            peers.answered(NodeId(7), Some(answer(counter)));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        let heard = [1, 2, 3].map(|counter| peers.heard(id(counter)));
        let last = start + Duration::from_secs(2);
        assert_eq!(heard, [Some(start), Some(last), None]);
    }
}
