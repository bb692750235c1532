//! Detects replicas of a partition that have diverged through faulty memory or a bug, and would serve wrong data to clients.
//!
//! The leader has every replica compute a [digest](PartitionState::digest) of one part of its state at the same log index. Nodes exchange
//! the digests in ping replies, and each checks its own. A node that differs from the majority fences itself and stops, if the cluster can
//! spare it. Without a majority, as with two replicas, the node only raises an alarm: it is unknown which replica is right, and stopping
//! one of two would cost the partition its quorum for good.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use magpie_partitions::interface::group_ids::group_of;
use magpie_partitions::replica_task::propose;
use magpie_partitions::{ConsistencyCheck, Fatal, Partitions};
use magpie_raft::RaftGroup;
use magpie_state::partition::{Digest, PartitionCommand, PartitionState};
use magpie_state::{NodeId, PartitionId};
use magpie_task::OpaqueArc;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::group::ControlGroup;
use crate::members::Members;
use crate::this_node::ThisNode;

const LOG: &str = "magpie_cluster::control::consistency_check";

/// The interval between checks. It is short in debug builds, so that tests find divergence.
const EVERY: Duration = Duration::from_secs(if cfg!(debug_assertions) { 2 } else { 60 });
/// A check covers about this much of the state, so that applying is blocked for milliseconds at most.
const PART_BYTES: u64 = 1 << 20;
/// A replica that has not applied a check this long after another no longer counts as equal.
const BEHIND_MAX: Duration = Duration::from_secs(5);

/// The check results of the local replicas.
#[derive(Default)]
pub(crate) struct Comparisons(Mutex<BTreeMap<PartitionId, Known>>);

/// The check state of one replica.
#[derive(Default, Clone, Copy)]
struct Known {
    /// The replica's digest from the last check.
    digest: Option<Digest>,
    shown: Option<ConsistencyCheck>,
    /// The part that differed. A match of another part does not clear it.
    differing: Option<u32>,
    /// Since when the replica has differed from the majority.
    wrong_since: Option<Instant>,
    /// Since when another replica has had a newer digest.
    behind_since: Option<Instant>,
}

impl Comparisons {
    /// The result of a partition's last check. A match expires if the replica misses the next one.
    pub(crate) fn of(&self, partition: PartitionId) -> Option<ConsistencyCheck> {
        let known = self.known(partition);
        let is_current = known
            .behind_since
            .is_none_or(|since| since.elapsed() < BEHIND_MAX);
        known.shown.filter(|shown| is_current || !shown.equal)
    }

    /// The digests to send in ping replies.
    pub(crate) fn digests(&self) -> Vec<(PartitionId, Digest)> {
        let known = self.0.lock();
        let digests = known.iter();
        digests
            .filter_map(|(partition, known)| Some((*partition, known.digest?)))
            .collect()
    }

    fn known(&self, partition: PartitionId) -> Known {
        self.0.lock().get(&partition).copied().unwrap_or_default()
    }

    fn set(&self, partition: PartitionId, known: Known) {
        self.0.lock().insert(partition, known);
    }
}

/// The leader's record of the last check.
pub(crate) struct Last {
    at: Instant,
    index: u64,
    /// The next part to check; 0 after a complete pass.
    next: u32,
}

/// Compares the local replicas with those of other nodes.
#[derive(Clone)]
pub(crate) struct ConsistencyChecker {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) control: ControlGroup,
    pub(crate) members: Members,
    pub(crate) partitions: Partitions,
    pub(crate) compared: Arc<Comparisons>,
}

impl ConsistencyChecker {
    pub(crate) fn new(members: &Members, partitions: &Partitions) -> Self {
        Self {
            node: members.node.clone(),
            control: members.control.clone(),
            members: members.clone(),
            partitions: partitions.clone(),
            compared: Arc::default(),
        }
    }

    /// Proposes a check if one is due and the pass is incomplete or the log has advanced.
    pub(crate) async fn compare(&self, group: &RaftGroup<PartitionState>, last: &mut Option<Last>) {
        if group.members().voters.len() < 2 {
            return;
        }
        let is_due = last.as_ref().is_none_or(|last| {
            let has_news = last.next > 0 || group.applied() > last.index;
            has_news && last.at.elapsed() >= EVERY.max(self.node.config.heartbeat * 10)
        });
        if !is_due {
            return;
        }
        let bytes = group.with_state(|it| it.memory().total());
        let parts = u32::try_from(bytes / PART_BYTES + 1).unwrap_or(u32::MAX);
        let part = last.as_ref().map_or(0, |last| last.next) % parts;
        let compare = PartitionCommand::ComputeDigest { part, parts };
        // Selecting a part visits the keys of some tables, so large partitions take turns.
        let proposed = match parts {
            1 => propose(group, &compare).await,
            _ => self.partitions.bulk.run(propose(group, &compare)).await,
        };
        if let Some(index) = proposed {
            *last = Some(Last {
                at: Instant::now(),
                index,
                next: (part + 1) % parts,
            });
        }
    }

    /// Compares the local replica's digest with those of the other voters. Fences and stops the node if it differs from the majority.
    pub(crate) fn check_replica(&self, partition: PartitionId, group: &RaftGroup<PartitionState>) {
        let before = self.compared.known(partition);
        let mut known = before;
        known.digest = digest(group);
        let Some(own) = known.digest else {
            return self.compared.set(partition, known);
        };
        let peers = &self.members.peers;
        let is_behind = peers.has_digest_after(group_of(partition), own.index);
        known.behind_since = is_behind.then(|| before.behind_since.unwrap_or_else(Instant::now));
        self.compared.set(partition, known);
        if known.shown.is_some_and(|shown| shown.index == own.index) && known.wrong_since.is_none()
        {
            return;
        }
        let voters = group.members().voters;
        let build = &self.node.config.build;
        let others = peers.digests(group_of(partition), own.index, build);
        let Some(verdict) = judge(own.value, self.node.id(), &voters, &others) else {
            return;
        };
        known.differing = match verdict {
            Verdict::Equal => known.differing.filter(|part| *part != own.part),
            Verdict::Differs | Verdict::IsWrong => Some(own.part),
        };
        let shown = ConsistencyCheck {
            index: own.index,
            equal: known.differing.is_none(),
        };
        if verdict != Verdict::Equal && known.shown != Some(shown) {
            tracing::error!(target: LOG, %partition, index = own.index, "the local replica differs from another replica");
        }
        known.shown = Some(shown);
        known.wrong_since = match verdict {
            Verdict::IsWrong => known.wrong_since.or_else(|| Some(Instant::now())),
            Verdict::Equal | Verdict::Differs => None,
        };
        self.compared.set(partition, known);
        if known
            .wrong_since
            .is_some_and(|since| self.can_be_spared(since))
        {
            let why = format!(
                "its copy of partition {partition} differs from those of the other nodes at log index {}. Test the memory and the disk of this machine, unless another node's disk was rolled back: then this copy may be the intact one",
                own.index
            );
            let why = self.node.file.fence(&why);
            self.node.fatal.trip(Fatal::Fenced(why));
        }
    }

    /// Whether all other members are reachable or emptied. If several nodes have diverged, they take turns by id, so that a later one sees that an
    /// earlier one has stopped.
    fn can_be_spared(&self, since: Instant) -> bool {
        let age = self.node.config.quorum_lost_after;
        let members: BTreeSet<NodeId> = self
            .control
            .state(|state| state.counted_members().map(|it| it.id).collect());
        let before = members.iter().take_while(|node| **node != self.node.id());
        let turn = u32::try_from(before.count()).unwrap_or(u32::MAX);
        let mut others = members.iter().filter(|node| **node != self.node.id());
        since.elapsed() >= age.saturating_mul(turn.saturating_mul(2))
            && others.all(|node| self.members.peers.hears(*node, age))
    }
}

/// The local replica's digest from the last check.
fn digest(group: &RaftGroup<PartitionState>) -> Option<Digest> {
    let mut digest = group.with_state(PartitionState::digest)?;
    if magpie_failpoint::lies("digest") {
        digest.value += 1;
    }
    Some(digest)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Equal,
    /// The replica differs from another one, and no digest has a majority.
    Differs,
    /// A majority agrees on a different digest.
    IsWrong,
}

/// Returns `None` if this node is not a voter, or too few voters have reported.
fn judge(
    own: u64,
    this: NodeId,
    voters: &BTreeSet<NodeId>,
    others: &BTreeMap<NodeId, u64>,
) -> Option<Verdict> {
    if !voters.contains(&this) {
        // A learner is still being copied. It is checked once it votes.
        return None;
    }
    let is_majority = |count: usize| count > voters.len() / 2;
    let told = voters.iter().filter(|node| **node != this);
    let told: Vec<u64> = told.filter_map(|node| others.get(node).copied()).collect();
    let count = |value: u64| told.iter().filter(|of| **of == value).count();
    if is_majority(count(own) + 1) {
        return Some(Verdict::Equal);
    }
    if told.iter().any(|value| is_majority(count(*value))) {
        return Some(Verdict::IsWrong);
    }
    (told.len() + 1 == voters.len()).then_some(Verdict::Differs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(voters: u64, others: &[(u64, u64)]) -> Option<Verdict> {
        let voters = (1..=voters).map(NodeId).collect();
        let others = others.iter().map(|(node, value)| (NodeId(*node), *value));
        judge(7, NodeId(1), &voters, &others.collect())
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_match_expires_when_a_replica_stops_applying() {
        let partition = PartitionId(0);
        let compared = Comparisons::default();
        for equal in [true, false] {
            let known = Known {
                shown: Some(ConsistencyCheck { index: 7, equal }),
                behind_since: Some(Instant::now()),
                ..Known::default()
            };
            compared.set(partition, known);
            assert!(compared.of(partition).is_some());
            tokio::time::advance(BEHIND_MAX).await;
            assert_eq!(compared.of(partition).is_none(), equal);
        }
    }

    #[test]
    fn most_replicas_are_right() {
        use Verdict::{Differs, Equal, IsWrong};
        for (voters, others, expected) in [
            (2, &[][..], None),
            (2, &[(2, 7)], Some(Equal)),
            (2, &[(2, 8)], Some(Differs)),
            (3, &[], None),
            (3, &[(2, 7)], Some(Equal)),
            (3, &[(2, 8)], None),
            (3, &[(2, 8), (3, 8)], Some(IsWrong)),
            (3, &[(2, 8), (3, 7)], Some(Equal)),
            (3, &[(2, 8), (3, 9)], Some(Differs)),
            // One that is no member does not count.
            (3, &[(2, 8), (4, 8)], None),
            (5, &[(2, 8), (3, 8), (4, 8)], Some(IsWrong)),
            (5, &[(2, 8), (3, 8), (4, 7), (5, 9)], Some(Differs)),
        ] {
            assert_eq!(verdict(voters, others), expected, "{voters} {others:?}");
        }
    }
}
