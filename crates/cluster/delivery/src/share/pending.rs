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
/// The most bytes of messages in one fetch.
const FETCH_BYTES: usize = 256 << 10;

/// The unassigned messages of one group.
pub(super) struct Pending {
    pub(super) group: ShareGroupId,
    /// The filter, without its `$share/NAME/` prefix.
    pub(super) filter: TopicFilter,
    pub(super) is_in_order: bool,
    ready: VecDeque<Ready>,
    /// The length of the topics in `ready`.
    topic_bytes: usize,
    /// The mean size of the records in the last fetch.
    record_bytes: usize,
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

impl Ready {
    fn topic_bytes(&self) -> usize {
        self.topic.as_ref().map_or(0, |it| it.as_str().len())
    }
}

/// A read through the topic index that refills a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Refill {
    pub(super) after: Position,
    /// The bytes of records to read.
    pub(super) bytes: usize,
    /// The most messages that the queue should have afterwards.
    pub(super) length: usize,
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
            topic_bytes: 0,
            record_bytes: FETCH_BYTES,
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
        self.push(position, qos, topic);
        self.upto = position;
    }

    fn push(&mut self, position: Position, qos: QoS, topic: &TopicName) {
        let ready = Ready {
            position,
            qos,
            // A slice would pin the whole log entry.
            topic: self.is_in_order.then(|| topic.compact()),
        };
        self.topic_bytes += ready.topic_bytes();
        self.ready.push_back(ready);
    }

    /// The fetch that is due, if the queue may take `part_bytes` and the members can take `capacity` messages at once.
    pub(super) fn refill(&self, part_bytes: usize, capacity: usize) -> Option<Refill> {
        let entry_bytes = size_of::<Ready>() + self.topic_bytes / self.ready.len().max(1);
        let length = (part_bytes / entry_bytes).max(capacity);
        let is_low = self.ready.len() < READY_LOW.min(length.div_ceil(2));
        (!self.is_live && is_low).then(|| Refill {
            after: self.upto,
            bytes: FETCH_BYTES.min(length.saturating_mul(self.record_bytes)),
            length,
        })
    }

    /// Notes the size of a fetch, so that the next one reads no more than the queue keeps.
    pub(super) fn note_fetch(&mut self, messages: usize, bytes: usize) {
        if messages > 0 {
            self.record_bytes = bytes.div_ceil(messages);
        }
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
                self.push(position, qos, topic);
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
        self.topic_bytes = 0;
        self.upto = next;
        self.is_live = false;
    }

    /// The number of queued messages.
    pub(super) fn ready(&self) -> usize {
        self.ready.len()
    }

    /// The queued messages, oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Ready> {
        self.ready.iter()
    }

    /// The memory of the queue.
    pub(super) fn bytes(&self) -> usize {
        self.ready.capacity() * size_of::<Ready>() + self.topic_bytes
    }

    /// Reduces the [memory](Self::bytes) to at most `bytes_max`.
    pub(super) fn cut_to_bytes(&mut self, bytes_max: usize) {
        if self.bytes() <= bytes_max {
            return;
        }
        let mut bytes = 0;
        let fitting = self.ready.iter().take_while(|it| {
            bytes += size_of::<Ready>() + it.topic_bytes();
            bytes <= bytes_max
        });
        self.cut(fitting.count());
        self.ready.shrink_to_fit();
    }

    /// Keeps only the oldest `count` messages. The others must be fetched again.
    pub(super) fn cut(&mut self, count: usize) {
        let Some(first_cut) = self.ready.get(count) else {
            return;
        };
        self.upto = Position(first_cut.position.0 - 1);
        self.is_live = false;
        let cut = self.ready.drain(count..);
        self.topic_bytes -= cut.map(|it| it.topic_bytes()).sum::<usize>();
    }

    /// Removes the queued messages up to `next`, which the state has recorded as assigned or behind.
    pub(super) fn remove_assigned(&mut self, next: Position) {
        while let Some(assigned) = self.ready.pop_front_if(|it| it.position <= next) {
            self.topic_bytes -= assigned.topic_bytes();
        }
        self.upto = self.upto.max(next);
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
            // An ordered group assigns here only what it had first assigned before it became ordered.
            let ready = self.ready.front().filter(|_| !self.is_in_order);
            let ready = || ready.map(|it| (it.position, it.qos));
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
        assert_eq!(pending.refill(usize::MAX, 1), None);
        let assignments = pending
            .assign(
                vec![],
                &mut members(&[READY_MAX]),
                READY_MAX,
                Position(99_999),
            )
            .unwrap();
        assert_eq!(assignments.upto, Position(last));
        let refill = pending.refill(usize::MAX, 1);
        assert_eq!(refill.map(|it| it.after), Some(Position(last)));
        let topic = topic();
        let more = [last, last + 1, last + 2].map(|it| (Position(it), AT_LEAST_ONCE, &topic));
        pending.handle_fetched(more.into_iter(), Position(last + 2), Position(99_999));
        assert_eq!((pending.ready(), pending.is_live), (2, false));
    }
}
