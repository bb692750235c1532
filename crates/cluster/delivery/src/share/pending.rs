//! The dispatcher's queue of unassigned messages for one share group, and their round-robin assignment.
//!
//! The queue holds positions, not payloads, and is rebuilt from the log by each new leader. For an ordered group, [`ordered`](super::ordered)
//! chooses the members instead.

use std::collections::VecDeque;

use magpie_codec::{QoS, TopicFilter, TopicName};
use magpie_state::partition::{Assignment, GroupAssignments};
use magpie_state::{JoinId, Position, ShareGroupId};

/// The most unassigned messages that are queued from the live log. Further messages are fetched later.
const READY_MAX: usize = 8192;
/// A group that is not live fetches more messages when its queue is shorter than this.
const READY_LOW: usize = 512;

/// The unassigned messages of one group.
pub(super) struct Pending {
    pub(super) group: ShareGroupId,
    /// The filter, without its `$share/NAME/` prefix.
    pub(super) filter: TopicFilter,
    pub(super) is_in_order: bool,
    pub(super) ready: VecDeque<Ready>,
    /// `ready` has every unassigned message of the group up to this position.
    pub(super) upto: Position,
    /// Whether messages are queued as the dispatcher reads the log. Otherwise they are fetched through the topic index.
    pub(super) is_live: bool,
    /// The index of the next member in the round robin.
    pub(super) turn: usize,
}

/// A message that is ready to be assigned.
#[derive(Debug, Clone)]
pub(super) struct Ready {
    pub(super) position: Position,
    pub(super) qos: QoS,
    /// Set only for an ordered group.
    pub(super) topic: Option<TopicName>,
}

/// A member that can be assigned messages.
#[derive(Debug, Clone, Copy)]
pub(super) struct AvailableMember {
    pub(super) member: JoinId,
    /// The number of messages that it can still be assigned.
    pub(super) capacity: usize,
}

impl Pending {
    /// Creates the empty queue of a group whose messages up to `next` are assigned.
    pub(super) const fn new(
        group: ShareGroupId,
        filter: TopicFilter,
        next: Position,
        is_in_order: bool,
    ) -> Self {
        Self {
            group,
            filter,
            is_in_order,
            ready: VecDeque::new(),
            upto: next,
            is_live: false,
            turn: 0,
        }
    }

    /// Queues a matching message that the dispatcher has read from the log, if the group is live.
    pub(super) fn handle_message(&mut self, position: Position, qos: QoS, topic: &TopicName) {
        if !self.is_live || position <= self.upto {
            return;
        }
        if self.ready.len() >= READY_MAX {
            // All earlier messages have been queued.
            self.upto = Position(position.0 - 1);
            self.is_live = false;
            return;
        }
        let ready = self.entry(position, qos, topic);
        self.ready.push_back(ready);
        self.upto = position;
    }

    fn entry(&self, position: Position, qos: QoS, topic: &TopicName) -> Ready {
        Ready {
            position,
            qos,
            // A slice would pin the whole log entry.
            topic: self.is_in_order.then(|| topic.compact()),
        }
    }

    /// The position after which messages should be fetched, or `None` if no fetch is needed.
    pub(super) fn fetch_after(&self) -> Option<Position> {
        (!self.is_live && self.ready.len() < READY_LOW).then_some(self.upto)
    }

    /// Queues fetched messages, which are complete up to `upto`. The dispatcher has read the log up to `read`.
    pub(super) fn handle_fetched<'a>(
        &mut self,
        messages: impl Iterator<Item = (Position, QoS, &'a TopicName)>,
        upto: Position,
        read: Position,
    ) {
        for (position, qos, topic) in messages {
            if position > self.upto {
                let ready = self.entry(position, qos, topic);
                self.ready.push_back(ready);
            }
        }
        self.upto = self.upto.max(upto);
        self.is_live = self.upto >= read;
    }

    /// Records that the dispatcher skipped log entries after `read`, so their messages must be fetched.
    pub(super) fn handle_gap(&mut self, read: Position) {
        if self.is_live {
            self.is_live = false;
            self.upto = self.upto.max(read);
        }
    }

    /// Frees the queue of a group without connected members. Its messages after `next` stay in the log.
    pub(super) fn suspend(&mut self, next: Position) {
        self.ready = VecDeque::new();
        self.upto = next;
        self.is_live = false;
    }

    /// The number of queued messages.
    pub(super) fn ready(&self) -> usize {
        self.ready.len()
    }

    /// Assigns up to `limit` messages round robin: first the `returned` ones, then the queued ones. The dispatcher has read the log up to `read`.
    /// Returns `None` if nothing can be assigned.
    pub(super) fn assign(
        &mut self,
        returned: Vec<(Position, QoS)>,
        members: &mut [AvailableMember],
        mut limit: usize,
        read: Position,
    ) -> Option<GroupAssignments> {
        let mut assignments = Vec::new();
        let mut assigned_upto = Position::START;
        let mut returned = returned.into_iter().peekable();
        while limit > 0 {
            let next = returned.peek().copied();
            let ready = || self.ready.front().map(|it| (it.position, it.qos));
            let Some((position, qos)) = next.or_else(ready) else {
                break;
            };
            let Some(member) = self.next_member(members) else {
                break;
            };
            if returned.next().is_none() {
                self.ready.pop_front();
                assigned_upto = position;
            }
            limit -= 1;
            assignments.push(Assignment {
                position,
                member,
                qos,
            });
        }
        let upto = match self.ready.front() {
            Some(_) => assigned_upto,
            None if self.is_live => self.upto.max(read),
            None => self.upto,
        };
        (!assignments.is_empty()).then_some(GroupAssignments {
            group: self.group,
            upto,
            assignments,
        })
    }

    /// Picks the next member with capacity, and uses one unit of it.
    fn next_member(&mut self, members: &mut [AvailableMember]) -> Option<JoinId> {
        for _ in 0..members.len() {
            let at = self.turn % members.len();
            self.turn = at + 1;
            let candidate = &mut members[at];
            if candidate.capacity > 0 {
                candidate.capacity -= 1;
                return Some(candidate.member);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    const AT_LEAST_ONCE: QoS = QoS::AtLeastOnce;

    fn pending() -> Pending {
        let filter = TopicFilter::from_static("a/+");
        Pending::new(ShareGroupId(Position(1)), filter, Position(10), false)
    }

    fn topic() -> TopicName {
        TopicName::from_static("a/b")
    }

    fn members(capacities: &[usize]) -> Vec<AvailableMember> {
        let ids = (1..).map(|number| JoinId(Position(number)));
        let members = ids.zip(capacities);
        members
            .map(|(member, capacity)| AvailableMember {
                member,
                capacity: *capacity,
            })
            .collect()
    }

    fn assigned(assignments: &GroupAssignments) -> Vec<(u64, u64)> {
        let assignments = assignments.assignments.iter();
        assignments
            .map(|assignment| (assignment.position.0, assignment.member.0.0))
            .collect()
    }

    fn ready(pending: &mut Pending, positions: &[u64]) {
        let last = Position(*positions.last().unwrap());
        let topic = topic();
        let messages = positions.iter();
        let messages = messages.map(|it| (Position(*it), AT_LEAST_ONCE, &topic));
        pending.handle_fetched(messages, last, last);
    }

    #[test]
    fn round_robin_skips_members_without_capacity() {
        let mut pending = pending();
        ready(&mut pending, &[11, 12, 13, 14, 15, 16]);
        let assignments = pending
            .assign(vec![], &mut members(&[2, 1, 9]), 99, Position(20))
            .unwrap();
        assert_eq!(
            assigned(&assignments),
            [(11, 1), (12, 2), (13, 3), (14, 1), (15, 3), (16, 3)]
        );
        assert_eq!(assignments.upto, Position(20));
    }

    #[test]
    fn round_robin_continues_across_rounds() {
        let mut pending = pending();
        for position in 11..15 {
            ready(&mut pending, &[position]);
            let assignments = pending.assign(vec![], &mut members(&[9, 9]), 99, Position(20));
            assert_eq!(
                assigned(&assignments.unwrap()),
                [(position, 2 - position % 2)]
            );
        }
    }

    #[test]
    fn returned_messages_come_first_and_the_excess_stays_queued() {
        let mut pending = pending();
        ready(&mut pending, &[11, 12, 13]);
        let returned = vec![(Position(3), AT_LEAST_ONCE), (Position(5), AT_LEAST_ONCE)];
        let assignments = pending
            .assign(returned.clone(), &mut members(&[1]), 99, Position(20))
            .unwrap();
        assert_eq!(
            (assigned(&assignments), assignments.upto),
            (vec![(3, 1)], Position::START)
        );
        let assignments = pending
            .assign(returned, &mut members(&[3]), 99, Position(20))
            .unwrap();
        assert_eq!(
            (assigned(&assignments), assignments.upto),
            (vec![(3, 1), (5, 1), (11, 1)], Position(11))
        );
        assert!(
            pending
                .assign(vec![], &mut members(&[0]), 99, Position(20))
                .is_none()
        );
        assert_eq!(pending.ready(), 2);
    }

    #[test]
    fn messages_beyond_the_queue_limit_stay_in_the_log() {
        let mut pending = pending();
        pending.handle_fetched(std::iter::empty(), Position(20), Position(20));
        let last = 20 + READY_MAX as u64;
        for position in 15..=last + 2 {
            pending.handle_message(Position(position), AT_LEAST_ONCE, &topic());
        }
        assert_eq!((pending.ready(), pending.is_live), (READY_MAX, false));
        assert_eq!(pending.fetch_after(), None);
        let assignments = pending
            .assign(
                vec![],
                &mut members(&[READY_MAX]),
                READY_MAX,
                Position(99_999),
            )
            .unwrap();
        assert_eq!(assignments.upto, Position(last));
        assert_eq!(pending.fetch_after(), Some(Position(last)));
        let topic = topic();
        let more = [last, last + 1, last + 2].map(|it| (Position(it), AT_LEAST_ONCE, &topic));
        pending.handle_fetched(more.into_iter(), Position(last + 2), Position(99_999));
        assert_eq!((pending.ready(), pending.is_live), (2, false));
    }
}
