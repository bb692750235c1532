//! One share group: its members, and the assignment and return of its messages.

use std::collections::{BTreeMap, BTreeSet};

use magpie_codec::{QoS, TopicFilter};

use super::batches::Batches;
use super::derived::{Counted, Derived};
use super::failures::Failures;
use super::open::{Open, OpenMessages};
use super::order::TopicOrder;
use super::{ShareMemberId, row};
use crate::partition::{Changed, GroupAssignments};
use crate::record::ShareSession;
use crate::{JoinId, Position, ShareGroupId};

/// A share group in one partition.
#[derive(Debug)]
pub struct ShareGroup {
    pub(super) id: ShareGroupId,
    /// `$share/{name}/{filter}`.
    pub(super) filter: TopicFilter,
    /// All messages up to here were assigned, except in topics that are [behind](Self::behind).
    pub(super) next: Position,
    pub(super) members: BTreeMap<JoinId, ShareMember>,
    /// The messages that were assigned and are not done.
    pub(super) open: OpenMessages,
    /// The open messages without an owner. Derived from `open`.
    pub(super) returned: BTreeSet<Position>,
    /// Set if the group keeps the messages of each topic in order.
    pub(super) order: Option<Box<TopicOrder>>,
    pub(super) failures: Failures,
    /// The group's number in the index of filters. It is local to this replica.
    pub(super) number: u32,
    /// Its part of the totals in [`Derived`].
    pub(super) counted: Counted,
}

/// A member of a share group.
#[derive(Debug)]
pub struct ShareMember {
    pub(super) id: JoinId,
    pub(super) qos: QoS,
    pub(super) session: Option<ShareSession>,
    /// The connection that receives its messages; `None` while it is offline.
    pub(super) at: Option<ShareMemberId>,
    /// Its open messages. Derived from the group's `open`.
    pub(super) has: Batches,
    /// The Maximum Packet Size of its latest connection, once that has declined a message.
    pub(super) packet_bytes_max: Option<u32>,
    /// Whether its latest connection is stalled.
    pub(super) is_paused: bool,
}

/// The fate of a message whose owner leaves, disconnects or pauses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    /// It stays assigned to its owner.
    Stays,
    /// It returns to the group for reassignment.
    Returns,
    /// It is discarded.
    Ends,
}

impl ShareGroup {
    pub(super) fn new(id: ShareGroupId, filter: TopicFilter, next: Position) -> Self {
        Self {
            id,
            filter,
            next,
            members: BTreeMap::new(),
            open: OpenMessages::new(id),
            returned: BTreeSet::new(),
            order: None,
            failures: Failures::default(),
            number: 0,
            counted: Counted::default(),
        }
    }

    /// The group's id, which differs from that of an earlier or later group of the same name.
    pub const fn id(&self) -> ShareGroupId {
        self.id
    }

    /// `$share/{name}/{filter}`.
    pub const fn filter(&self) -> &TopicFilter {
        &self.filter
    }

    /// The position up to which all messages were assigned, except in topics that are [behind](Self::behind). Later ones are in the log.
    pub const fn next(&self) -> Position {
        self.next
    }

    /// The members, in the order in which they joined.
    pub fn members(&self) -> impl ExactSizeIterator<Item = &ShareMember> {
        self.members.values()
    }

    /// Whether any member has a persistent session.
    pub fn has_persistent_member(&self) -> bool {
        self.members().any(|it| it.session.is_some())
    }

    /// The number of [returned](Self::returned) messages.
    pub fn returned_count(&self) -> usize {
        self.returned.len()
    }

    /// The messages that members have returned for reassignment, ascending, each with the QoS of its PUBLISH.
    pub fn returned(&self) -> impl Iterator<Item = (Position, QoS)> + '_ {
        let with_qos = |position: &Position| Some((*position, self.open.get(*position)?.published));
        self.returned.iter().filter_map(with_qos)
    }

    /// The number of messages that were assigned and are not done, including returned ones.
    pub fn open_count(&self) -> usize {
        self.open.len()
    }

    pub(super) fn assign(
        &mut self,
        index: u64,
        assignments: &GroupAssignments,
        derived: &mut Derived,
        changed: &mut Changed,
    ) {
        for assignment in &assignments.assignments {
            let is_new = match self.open.get(assignment.position) {
                Some(open) if open.owner.is_some() => continue,
                Some(_) => false,
                // The assignment is stale: an earlier command has covered this position.
                None if assignment.position <= self.next => continue,
                None => true,
            };
            let member = self.members.get_mut(&assignment.member);
            let Some(member) = member.filter(|member| member.at.is_some()) else {
                if is_new {
                    // The member has left or disconnected since the proposal.
                    let open = Open {
                        owner: None,
                        published: assignment.qos,
                        qos: assignment.qos,
                        assigned: index,
                    };
                    self.open.insert(assignment.position, open, changed);
                    self.returned.insert(assignment.position);
                }
                continue;
            };
            derived.put(member, index, assignment.position);
            let open = Open {
                owner: Some(member.id),
                published: assignment.qos,
                // [MQTT-4.8.2-3]: the QoS must not exceed that granted to the member's subscription.
                qos: assignment.qos.min(member.qos),
                assigned: index,
            };
            self.open.insert(assignment.position, open, changed);
            if !is_new {
                self.returned.remove(&assignment.position);
            }
        }
        if assignments.upto > self.next {
            self.next = assignments.upto;
            changed.insert(row::group_key(self.id));
            self.next_round(changed);
        }
        derived.recount(self);
    }

    /// Removes the messages that a member has finished. Returns whether any of them was open.
    pub(super) fn remove_finished(
        &mut self,
        member: JoinId,
        positions: &[Position],
        derived: &mut Derived,
        changed: &mut Changed,
    ) -> bool {
        let open_before = self.open.len();
        let known = self.members.get_mut(&member).expect("the caller found it");
        // A former owner may still finish a returned message. If it was reassigned meanwhile, the
        // new owner receives it again.
        let may_finish = |open: &Open| open.owner.is_none_or(|owner| owner == member);
        for &position in positions {
            let Some(open) = self.open.remove_if(position, changed, may_finish) else {
                continue;
            };
            if open.owner.is_some() {
                derived.take(known, open.assigned, position);
            } else {
                self.returned.remove(&position);
            }
            if let Some(order) = &mut self.order {
                order.release(position);
            }
            if self.failures.counts.remove(&position).is_some() {
                changed.insert(row::failures_key(self.id, position));
            }
        }
        derived.recount(self);
        self.open.len() < open_before
    }

    /// Takes all messages from a member; see [`take_listed`](Self::take_listed).
    pub(super) fn take_messages(
        &mut self,
        member: JoinId,
        derived: &mut Derived,
        changed: &mut Changed,
        fate: impl Fn(Position, QoS) -> Fate,
    ) {
        let positions = Vec::from_iter(self.members[&member].has.positions());
        self.take_listed(member, &positions, derived, changed, fate);
    }

    /// Takes messages from the member that has them. Those of an ordered group go back to their
    /// topics; `fate` decides for the others.
    pub(super) fn take_listed(
        &mut self,
        member: JoinId,
        positions: &[Position],
        derived: &mut Derived,
        changed: &mut Changed,
        fate: impl Fn(Position, QoS) -> Fate,
    ) {
        if !positions.is_empty() {
            self.next_round(changed);
        }
        for &position in positions {
            let mut open = self.open.get(position).expect("a member has what is open");
            if !self.take_back(position, changed) {
                match fate(position, open.qos) {
                    Fate::Stays => continue,
                    Fate::Returns => {
                        open.owner = None;
                        self.open.insert(position, open, changed);
                        self.returned.insert(position);
                    }
                    Fate::Ends => {
                        self.open.remove(position, changed);
                        self.forget_failures(position, changed);
                    }
                }
            }
            let known = self.members.get_mut(&member).expect("the caller found it");
            derived.take(known, open.assigned, position);
        }
        derived.recount(self);
    }

    /// Assigns a member's messages to it again, by the entry at `index`, so that its new connection
    /// receives them.
    pub(super) fn renew_assignments(
        &mut self,
        member: JoinId,
        index: u64,
        derived: &mut Derived,
        changed: &mut Changed,
    ) {
        let known = self.members.get_mut(&member).expect("the caller found it");
        for position in Vec::from_iter(known.has.positions()) {
            let mut open = self.open.get(position).expect("a member has what is open");
            derived.take(known, open.assigned, position);
            derived.put(known, index, position);
            open.assigned = index;
            self.open.insert(position, open, changed);
        }
    }
}

impl ShareMember {
    pub(super) fn new(
        id: JoinId,
        qos: QoS,
        session: Option<ShareSession>,
        at: Option<ShareMemberId>,
    ) -> Self {
        Self {
            id,
            qos,
            session,
            at,
            has: Batches::default(),
            packet_bytes_max: None,
            is_paused: false,
        }
    }

    /// The position of the record with which this member joined.
    pub const fn id(&self) -> JoinId {
        self.id
    }

    /// The QoS granted to its subscription.
    pub const fn qos(&self) -> QoS {
        self.qos
    }

    /// The member's session, if that is persistent.
    pub const fn session(&self) -> Option<&ShareSession> {
        self.session.as_ref()
    }

    /// The connection that receives its messages; `None` while it is offline.
    pub const fn at(&self) -> Option<ShareMemberId> {
        self.at
    }

    /// Whether its connection has declined a message as too large.
    pub const fn has_declined(&self) -> bool {
        self.packet_bytes_max.is_some()
    }

    /// Whether its connection is stalled, and must not be assigned messages.
    pub const fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// The number of its assigned messages that are not done.
    pub const fn open_count(&self) -> usize {
        self.has.len()
    }
}
