//! Tracks the messages that share groups have assigned to one connection.
//!
//! ```text
//!  assigned ──► Queued ──► Sent ──► Done ──► (forgotten once the group and the session's partition have recorded it)
//!    │            ▲
//!    │ queue full │ read
//!    └──────► Deferred
//! ```
//! Lanes and cursors do not cover these messages: the group keeps the position of each until it is done.
//!
//! All unacknowledged messages fail together when a client crashes. So a message that keeps failing
//! travels with ever fewer others, until a crash can be blamed on it alone (ADR 106).

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet, VecDeque};

use magpie_codec::{QoS, TopicFilter};
use magpie_state::partition::Assigned;
use magpie_state::{JoinId, PartitionId, Position};

use crate::origin::AssignmentId;

/// The most departed members to remember. Assignments that a group made before it learned of a departure arrive soon after it.
const ENDED_MAX: usize = 4096;

/// By the [suspicion](Known::suspicion) of a message: the most messages that may be unacknowledged
/// while it is, including itself.
const COMPANY_MAX: [u32; 3] = [u32::MAX, 16, 1];

#[derive(Debug, Default)]
pub(crate) struct Assignments {
    known: HashMap<AssignmentId, Known, foldhash::fast::RandomState>,
    /// The assignments that an earlier connection sent. Their groups assign them again when this
    /// connection joins, and that can arrive at any time, also after they are settled.
    inherited: HashSet<AssignmentId, foldhash::fast::RandomState>,
    /// The assignments that did not fit into the queue, oldest first. The next read removes stale entries.
    deferred: VecDeque<AssignmentId>,
    /// The members for which this connection has received an assignment.
    members: Members,
    /// The members that have left, oldest first.
    ended: VecDeque<MemberKey>,
    /// The number of QoS 1 and 2 assignments that were finished.
    acknowledged: u64,
    /// The number of messages that are `Sent`, by their suspicion.
    sent: [u32; 3],
    /// Whether the next message waits for an acknowledgement, because of [`COMPANY_MAX`].
    is_held_back: bool,
}

type MemberKey = (PartitionId, JoinId);
type Members = HashMap<MemberKey, Member, foldhash::fast::RandomState>;

#[derive(Debug)]
struct Member {
    filter: TopicFilter,
    /// Its subscription has ended, and the group will take back any later assignment. Subscribing again creates a new member.
    has_left: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Known {
    qos: QoS,
    stage: Stage,
    /// The connections that have ended while they had the message.
    failures: u8,
}

impl Known {
    fn suspicion(self) -> usize {
        usize::from(self.failures.clamp(1, 3) - 1)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Deferred,
    Queued,
    Sent,
    Done,
}

/// An assignment whose message must be read from the log.
#[derive(Debug, Clone)]
pub(crate) struct Deferred {
    pub(crate) id: AssignmentId,
    pub(crate) qos: QoS,
    pub(crate) filter: TopicFilter,
}

impl Deferred {
    pub(crate) const fn position(&self) -> Position {
        self.id.2
    }
}

impl Assignments {
    /// Restores a QoS 2 assignment that an earlier connection sent. `is_done` means that its PUBCOMP was received.
    pub(crate) fn restore(&mut self, id: AssignmentId, is_done: bool) {
        let stage = if is_done { Stage::Done } else { Stage::Sent };
        let qos = QoS::ExactlyOnce;
        self.known.insert(
            id,
            Known {
                qos,
                stage,
                failures: 0,
            },
        );
        self.sent[0] += u32::from(!is_done);
        self.inherited.insert(id);
    }

    /// Whether an earlier connection sent this assignment, and it has been settled since.
    pub(crate) fn is_settled(&self, id: AssignmentId) -> bool {
        self.inherited.contains(&id) && !self.known.contains_key(&id)
    }

    /// Records a new assignment. Returns false if it is already known or inherited, or if its member has left.
    pub(crate) fn offer(&mut self, id: AssignmentId, assigned: &Assigned) -> bool {
        let member = self.members.entry(member_key(id));
        let member = member.or_insert_with(|| Member {
            filter: assigned.filter.clone(),
            has_left: false,
        });
        if member.has_left {
            return false;
        }
        let new = Known {
            qos: assigned.qos,
            stage: Stage::Queued,
            failures: assigned.failures,
        };
        // Below QoS 2, a finished message comes again as a retried dead letter.
        let may_be_retry = assigned.qos < QoS::ExactlyOnce;
        match self.known.entry(id) {
            Entry::Vacant(entry) if may_be_retry || !self.inherited.contains(&id) => {
                _ = entry.insert(new)
            }
            Entry::Occupied(mut entry) if may_be_retry && entry.get().stage == Stage::Done => {
                _ = entry.insert(new)
            }
            _ => return false,
        }
        true
    }

    pub(crate) fn defer(&mut self, id: AssignmentId) {
        if let Some(known) = self.known.get_mut(&id) {
            debug_assert!(
                known.stage == Stage::Queued,
                "only a new assignment is deferred"
            );
            known.stage = Stage::Deferred;
            self.deferred.push_back(id);
        }
    }

    pub(crate) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// The next deferred messages of one partition, in log order. Skips those for which the session has no subscription.
    pub(crate) fn next_to_read(
        &mut self,
        count_max: usize,
        is_subscribed: impl Fn(&TopicFilter) -> bool,
    ) -> Option<(PartitionId, Vec<Deferred>)> {
        let known = &self.known;
        let members = &self.members;
        let is_deferred = |known: &Known| known.stage == Stage::Deferred;
        self.deferred
            .retain(|id| known.get(id).is_some_and(is_deferred));
        let wanted = self.deferred.iter().filter_map(|id| {
            let filter = &members.get(&member_key(*id))?.filter;
            is_subscribed(filter).then(|| Deferred {
                id: *id,
                qos: known[id].qos,
                filter: filter.clone(),
            })
        });
        let mut wanted = wanted.peekable();
        let (partition, ..) = wanted.peek()?.id;
        let of_partition = wanted.filter(|wanted| wanted.id.0 == partition);
        let mut wanted: Vec<_> = of_partition.take(count_max).collect();
        wanted.sort_unstable_by_key(Deferred::position);
        Some((partition, wanted))
    }

    /// Marks a deferred assignment as queued after its read. Returns false if it is no longer deferred.
    pub(crate) fn queue(&mut self, id: AssignmentId) -> bool {
        let known = self.known.get_mut(&id);
        let Some(known) = known.filter(|known| known.stage == Stage::Deferred) else {
            return false;
        };
        known.stage = Stage::Queued;
        true
    }

    /// Records that the message is passed to the session. Returns false if it must wait until others
    /// are acknowledged.
    pub(crate) fn try_send(&mut self, id: AssignmentId) -> bool {
        let Some(known) = self.known.get_mut(&id).filter(|it| it.stage != Stage::Sent) else {
            return true;
        };
        let own = known.suspicion();
        let highest = self.sent.iter().rposition(|count| *count > 0).unwrap_or(0);
        self.is_held_back = self.sent.iter().sum::<u32>() >= COMPANY_MAX[own.max(highest)];
        if self.is_held_back {
            return false;
        }
        known.stage = Stage::Sent;
        self.sent[own] += 1;
        true
    }

    pub(crate) fn failures_of(&self, id: AssignmentId) -> u8 {
        self.known.get(&id).map_or(0, |it| it.failures)
    }

    pub(crate) const fn is_held_back(&self) -> bool {
        self.is_held_back
    }

    /// Removes an assignment, whatever its stage.
    pub(crate) fn forget(&mut self, id: AssignmentId) {
        self.remove(id);
    }

    fn remove(&mut self, id: AssignmentId) -> Option<Known> {
        let known = self.known.remove(&id)?;
        if known.stage == Stage::Sent {
            self.sent[known.suspicion()] -= 1;
            self.is_held_back = false;
        }
        Some(known)
    }

    /// Completes an assignment. One that is bound to a packet id (`is_bound`) is remembered until it is [settled](Self::settled). Returns `None` if
    /// it is unknown, so that there is nothing to report.
    pub(crate) fn finish(&mut self, id: AssignmentId, is_bound: bool) -> Option<ShareDone> {
        let known = self.remove(id)?;
        debug_assert!(
            known.stage != Stage::Done || known.qos == QoS::ExactlyOnce,
            "only QoS 2 awaits its settlement"
        );
        self.acknowledged += u64::from(known.qos > QoS::AtMostOnce);
        if is_bound && known.qos == QoS::ExactlyOnce {
            let stage = Stage::Done;
            self.known.insert(id, Known { stage, ..known });
            return Some(ShareDone::Bound(id));
        }
        Some(ShareDone::Unbound(id))
    }

    /// Forgets an assignment once its group and the session's partition have recorded that it is done.
    pub(crate) fn settled(&mut self, id: AssignmentId) {
        // It may have come again meanwhile, as a retried dead letter.
        if self
            .known
            .get(&id)
            .is_some_and(|it| it.qos == QoS::ExactlyOnce)
        {
            self.remove(id);
        }
    }

    /// The QoS 2 assignments that are done, but not yet settled.
    pub(crate) fn unsettled(&self) -> Vec<AssignmentId> {
        self.of_qos_2(|_, stage| stage == Stage::Done)
    }

    /// The QoS 2 assignments that were passed to the session. Call it when the connection ends, so that no more can follow.
    pub(crate) fn sent(&self) -> Vec<AssignmentId> {
        self.of_qos_2(|_, stage| matches!(stage, Stage::Sent | Stage::Done))
    }

    /// Ends a shared subscription, and drops its deferred assignments. Returns its QoS 2 assignments that were passed to the session, or still will
    /// be.
    pub(crate) fn leave(&mut self, filter: &TopicFilter) -> Vec<AssignmentId> {
        let is_of = |member: &Member| member.filter == *filter;
        let members = &self.members;
        let member = |id: &AssignmentId| members.get(&member_key(*id));
        self.known
            .retain(|id, known| known.stage != Stage::Deferred || !member(id).is_some_and(is_of));
        // A restored assignment has no known filter, so it may belong to this one.
        let sent = self.of_qos_2(|id, _| member(id).is_none_or(is_of));
        for (key, member) in &mut self.members {
            if member.filter == *filter && !std::mem::replace(&mut member.has_left, true) {
                self.ended.push_back(*key);
            }
        }
        debug_assert!(
            self.ended.len() <= self.members.len(),
            "a member leaves once"
        );
        while self.ended.len() > ENDED_MAX {
            if let Some(oldest) = self.ended.pop_front() {
                self.members.remove(&oldest);
            }
        }
        sent
    }

    /// Forgets the assignments that were not sent, and returns the others.
    pub(crate) fn withdraw_unsent(&mut self) -> Vec<AssignmentId> {
        let members = &self.members;
        self.known
            .retain(|id, known| !is_unsent(members, *id, *known));
        self.deferred.clear();
        self.known.keys().copied().collect()
    }

    pub(crate) fn contains(&self, id: AssignmentId) -> bool {
        self.known.contains_key(&id)
    }

    pub(crate) fn progress(&self) -> ShareProgress {
        let known = || self.known.iter();
        ShareProgress {
            acknowledged: self.acknowledged,
            has_unacknowledged: known()
                .any(|(_, it)| it.stage == Stage::Sent && it.qos > QoS::AtMostOnce),
            has_unsent: known().any(|(id, it)| is_unsent(&self.members, *id, *it)),
        }
    }

    fn of_qos_2(&self, is_wanted: impl Fn(&AssignmentId, Stage) -> bool) -> Vec<AssignmentId> {
        let known = self.known.iter();
        let of_qos_2 = known.filter(|(_, known)| known.qos == QoS::ExactlyOnce);
        let wanted = of_qos_2.filter(|(id, known)| is_wanted(id, known.stage));
        wanted.map(|(id, _)| *id).collect()
    }
}

/// A completed assignment, and where its completion must be reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShareDone {
    /// Report it to its group only.
    Unbound(AssignmentId),
    /// It is bound to a packet id. Report it to its group, and then to the session's partition.
    Bound(AssignmentId),
}

/// A connection's progress with the messages of its share groups.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShareProgress {
    /// The number of messages that the client has acknowledged so far.
    pub acknowledged: u64,
    /// Whether a message awaits the client's acknowledgement.
    pub has_unacknowledged: bool,
    /// Whether a message is still to be sent, and its group could take it back.
    pub has_unsent: bool,
}

/// The queued messages of a member that has left do not count: their group expects them to be sent.
fn is_unsent(members: &Members, id: AssignmentId, known: Known) -> bool {
    matches!(known.stage, Stage::Deferred | Stage::Queued)
        && members.get(&member_key(id)).is_some_and(|it| !it.has_left)
}

const fn member_key((partition, join_id, _): AssignmentId) -> MemberKey {
    (partition, join_id)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    const HERE: PartitionId = PartitionId(3);

    fn assigned(join_id: u64, position: u64, qos: QoS) -> Assigned {
        Assigned {
            member: 1,
            join_id: JoinId(Position(join_id)),
            filter: TopicFilter::from_static("$share/g/a"),
            position: Position(position),
            qos,
            index: 0,
            failures: 0,
        }
    }

    fn id_of(join_id: u64, position: u64) -> AssignmentId {
        (HERE, JoinId(Position(join_id)), Position(position))
    }

    fn offer(shared: &mut Assignments, join_id: u64, position: u64, qos: QoS) -> bool {
        let assigned = assigned(join_id, position, qos);
        shared.offer(id_of(join_id, position), &assigned)
    }

    /// Sends messages with these counts of failures until one is held back. Returns how many went.
    fn sent_of(shared: &mut Assignments, failures: &[u8]) -> usize {
        for (position, &failures) in (1..).zip(failures) {
            let assigned = Assigned {
                failures,
                ..assigned(1, position, QoS::AtLeastOnce)
            };
            shared.offer(id_of(1, position), &assigned);
        }
        (1..=failures.len() as u64)
            .take_while(|it| shared.try_send(id_of(1, *it)))
            .count()
    }

    #[test]
    fn a_message_that_keeps_failing_has_ever_less_company() {
        let sent = |failures: &[u8]| sent_of(&mut Assignments::default(), failures);
        assert_eq!(sent(&[1; 40]), 40);
        assert_eq!(sent(&[&[2][..], &[0; 39]].concat()), 16);
        assert_eq!(sent(&[&[0; 20][..], &[2]].concat()), 20);
        assert_eq!(sent(&[4, 0]), 1);

        let mut shared = Assignments::default();
        assert_eq!(sent_of(&mut shared, &[0, 3, 0]), 1);
        assert!(shared.is_held_back());
        for position in 1..3 {
            assert!(!shared.try_send(id_of(1, position + 1)));
            shared.finish(id_of(1, position), false);
            assert!(shared.try_send(id_of(1, position + 1)));
        }
    }

    #[test]
    fn a_retried_dead_letter_is_taken_although_it_was_refused_at_qos_2() {
        for is_settled_first in [true, false] {
            let mut shared = Assignments::default();
            shared.restore(id_of(1, 9), false);
            shared.finish(id_of(1, 9), true);
            if is_settled_first {
                shared.settled(id_of(1, 9));
            }
            assert!(offer(&mut shared, 1, 9, QoS::AtLeastOnce));
            shared.settled(id_of(1, 9));
            assert_eq!(
                shared.finish(id_of(1, 9), true),
                Some(ShareDone::Unbound(id_of(1, 9)))
            );
        }
    }

    #[test]
    fn the_same_message_of_two_groups_is_two_deliveries() {
        let mut shared = Assignments::default();
        assert!(offer(&mut shared, 1, 9, QoS::AtLeastOnce));
        assert!(offer(&mut shared, 2, 9, QoS::AtLeastOnce));
        assert!(!offer(&mut shared, 1, 9, QoS::AtLeastOnce));
        shared.try_send(id_of(1, 9));
        assert_eq!(
            shared.finish(id_of(1, 9), true),
            Some(ShareDone::Unbound(id_of(1, 9)))
        );
        assert_eq!(shared.finish(id_of(1, 9), true), None);
        assert_eq!(
            shared.finish(id_of(2, 9), true),
            Some(ShareDone::Unbound(id_of(2, 9)))
        );
    }

    #[test]
    fn a_bound_assignment_is_known_until_it_is_settled() {
        let mut shared = Assignments::default();
        shared.restore(id_of(1, 9), false);
        shared.restore(id_of(1, 10), true);
        // The group redelivers the assignments that the session has stored.
        for position in [9, 10] {
            assert!(!offer(&mut shared, 1, position, QoS::ExactlyOnce));
        }
        assert_eq!(shared.unsettled(), [id_of(1, 10)]);
        let mut reported = shared.sent();
        reported.sort_unstable();
        assert_eq!(reported, [id_of(1, 9), id_of(1, 10)]);
        assert_eq!(
            shared.finish(id_of(1, 9), true),
            Some(ShareDone::Bound(id_of(1, 9)))
        );
        assert!(!offer(&mut shared, 1, 9, QoS::ExactlyOnce));
        shared.settled(id_of(1, 9));
        shared.settled(id_of(1, 10));
        assert_eq!(shared.unsettled().len() + shared.known.len(), 0);
    }

    #[test]
    fn deferred_messages_are_read_in_order_while_subscribed() {
        let mut shared = Assignments::default();
        for position in [12, 11, 13] {
            assert!(offer(&mut shared, 1, position, QoS::AtLeastOnce));
            shared.defer(id_of(1, position));
        }
        assert!(shared.next_to_read(2, |_| false).is_none());
        let (partition, wanted) = shared.next_to_read(2, |_| true).unwrap();
        let positions: Vec<_> = wanted.iter().map(|wanted| wanted.position().0).collect();
        assert_eq!((partition, &positions[..]), (HERE, &[11, 12][..]));
        assert!(wanted.iter().all(|wanted| shared.queue(wanted.id)));
        assert!(!shared.queue(wanted[0].id));
        assert_eq!(shared.leave(&wanted[0].filter), [], "of QoS 1");
        assert!(shared.next_to_read(2, |_| true).is_none());
        assert!(!shared.has_deferred());
        assert!(!offer(&mut shared, 1, 14, QoS::AtLeastOnce), "it has left");
        assert!(offer(&mut shared, 2, 14, QoS::AtLeastOnce));
    }

    /// Workers that pause leave their group, and return as new members.
    #[test]
    fn a_member_that_keeps_rejoining_keeps_getting_messages() {
        let mut shared = Assignments::default();
        let filter = assigned(1, 1, QoS::ExactlyOnce).filter;
        assert!(offer(&mut shared, 1, 1, QoS::ExactlyOnce));
        for join_id in 2..2 * ENDED_MAX as u64 {
            assert!(offer(&mut shared, join_id, join_id, QoS::AtLeastOnce));
            let finished = shared.finish(id_of(join_id, join_id), false);
            assert_eq!(finished, Some(ShareDone::Unbound(id_of(join_id, join_id))));
            if join_id % 64 == 0 {
                shared.leave(&filter);
                let late = offer(&mut shared, join_id, join_id + 1, QoS::AtLeastOnce);
                assert!(!late, "it has left");
            }
        }
        assert_eq!(shared.sent(), [], "the first one was not handed over");
        assert_eq!(shared.leave(&filter), [id_of(1, 1)]);
        assert_eq!(shared.members.len(), ENDED_MAX);
    }

    /// The other assignments return to the group.
    #[test]
    fn leaving_reports_only_messages_that_may_be_sent() {
        let mut shared = Assignments::default();
        for position in [1, 2, 3] {
            assert!(offer(&mut shared, 1, position, QoS::ExactlyOnce));
        }
        let sent = id_of(1, 1);
        let deferred = id_of(1, 3);
        shared.try_send(sent);
        shared.defer(deferred);
        // An earlier connection sent this one, so its filter is unknown.
        shared.restore(id_of(7, 9), false);
        let other = Assigned {
            filter: TopicFilter::from_static("$share/g/b"),
            ..assigned(5, 4, QoS::ExactlyOnce)
        };
        assert!(shared.offer(id_of(5, 4), &other));
        shared.try_send(id_of(5, 4));
        let mut reported = shared.leave(&TopicFilter::from_static("$share/g/a"));
        reported.sort_unstable();
        assert_eq!(reported, [id_of(1, 1), id_of(1, 2), id_of(7, 9)]);
        assert_eq!(shared.finish(deferred, true), None);
        // The connection ends before the queued one is handed over.
        let mut reported = shared.sent();
        reported.sort_unstable();
        assert_eq!(reported, [id_of(1, 1), id_of(5, 4), id_of(7, 9)]);
    }
}
