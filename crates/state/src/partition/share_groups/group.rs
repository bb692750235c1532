//! One share group: its members, and the assignment and return of its messages.

use std::collections::{BTreeMap, BTreeSet};

use magpie_codec::{QoS, TopicFilter};

use super::derived::Derived;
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
    pub(super) open: BTreeMap<Position, Open>,
    /// The open messages without an owner. Derived from `open`.
    pub(super) returned: BTreeSet<Position>,
    /// Set if the group keeps the messages of each topic in order.
    pub(super) order: Option<Box<TopicOrder>>,
    /// The group's number in the index of filters. It is local to this replica.
    pub(super) number: u32,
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
    pub(super) has: BTreeSet<Position>,
    /// The Maximum Packet Size of its latest connection, once that has declined a message. Since data format 4.
    pub(super) packet_bytes_max: Option<u32>,
    /// Whether its latest connection is stalled. Since data format 4.
    pub(super) is_paused: bool,
}

/// A message that was assigned and is not done.
#[derive(Debug)]
pub(super) struct Open {
    /// The member that has it; `None` if it was returned.
    pub(super) owner: Option<JoinId>,
    /// The QoS of the PUBLISH.
    pub(super) published: QoS,
    /// The QoS of the delivery to its owner.
    pub(super) qos: QoS,
    /// The index of the log entry that assigned it to its owner's connection.
    pub(super) assigned: u64,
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
            open: BTreeMap::new(),
            returned: BTreeSet::new(),
            order: None,
            number: 0,
        }
    }

    /// The group's id, which differs from that of an earlier or later group of the same name.
    #[must_use]
    pub const fn id(&self) -> ShareGroupId {
        self.id
    }

    /// `$share/{name}/{filter}`.
    #[must_use]
    pub const fn filter(&self) -> &TopicFilter {
        &self.filter
    }

    /// The position up to which all messages were assigned, except in topics that are [behind](Self::behind). Later ones are in the log.
    #[must_use]
    pub const fn next(&self) -> Position {
        self.next
    }

    /// The members, in the order in which they joined.
    pub fn members(&self) -> impl ExactSizeIterator<Item = &ShareMember> {
        self.members.values()
    }

    /// The messages that members have returned for reassignment, ascending, each with the QoS of its PUBLISH.
    pub fn returned(&self) -> impl Iterator<Item = (Position, QoS)> + '_ {
        let with_qos = |position: &Position| Some((*position, self.open.get(position)?.published));
        self.returned.iter().filter_map(with_qos)
    }

    /// The number of messages that were assigned and are not done, including returned ones.
    #[must_use]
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
            let is_new = match self.open.get(&assignment.position) {
                Some(open) if open.owner.is_some() => continue,
                Some(_) => false,
                // The assignment is stale: an earlier command has covered this position.
                None if assignment.position <= self.next => continue,
                None => true,
            };
            let member = self.members.get_mut(&assignment.member);
            let Some((at, member)) = member.and_then(|member| Some((member.at?, member))) else {
                if is_new {
                    // The member has left or disconnected since the proposal.
                    let open = Open {
                        owner: None,
                        published: assignment.qos,
                        qos: assignment.qos,
                        assigned: index,
                    };
                    self.open.insert(assignment.position, open);
                    self.returned.insert(assignment.position);
                    derived.with_returned.insert(self.id);
                    changed.insert(row::open_key(self.id, assignment.position));
                }
                continue;
            };
            member.has.insert(assignment.position);
            derived.put(at, index, assignment.position, member.id);
            let open = Open {
                owner: Some(member.id),
                published: assignment.qos,
                // [MQTT-4.8.2-3]: the QoS must not exceed that granted to the member's subscription.
                qos: assignment.qos.min(member.qos),
                assigned: index,
            };
            self.open.insert(assignment.position, open);
            if !is_new {
                self.returned.remove(&assignment.position);
            }
            changed.insert(row::open_key(self.id, assignment.position));
        }
        if assignments.upto > self.next {
            self.next = assignments.upto;
            changed.insert(row::group_key(self.id));
            self.next_round(changed);
        }
        self.note_returned(derived);
    }

    pub(super) fn done(
        &mut self,
        member: JoinId,
        position: Position,
        derived: &mut Derived,
        changed: &mut Changed,
    ) {
        let Some(open) = self.open.get(&position) else {
            return;
        };
        // A former owner may still finish a returned message. If it was reassigned meanwhile, the new owner receives it again.
        if open.owner.is_some_and(|owner| owner != member) {
            return;
        }
        if let Some(known) = self.members.get_mut(&member)
            && known.has.remove(&position)
            && let Some(at) = known.at
        {
            derived.take(at, open.assigned, position, member);
        }
        self.open.remove(&position);
        if let Some(order) = &mut self.order {
            order.release(position);
        }
        changed.insert(row::open_key(self.id, position));
        if self.returned.remove(&position) {
            self.note_returned(derived);
        }
    }

    /// Takes a member's messages from the connection `at`. Those of an ordered group go back to their topics; `fate` decides for the
    /// others.
    pub(super) fn take_messages(
        &mut self,
        member: JoinId,
        at: Option<ShareMemberId>,
        derived: &mut Derived,
        changed: &mut Changed,
        fate: impl Fn(Position, QoS) -> Fate,
    ) {
        let known = self.members.get_mut(&member).expect("the caller found it");
        let has = std::mem::take(&mut known.has);
        if !has.is_empty() {
            self.next_round(changed);
        }
        for position in has {
            let open = self
                .open
                .get_mut(&position)
                .expect("a member has what is open");
            if let Some(at) = at {
                derived.take(at, open.assigned, position, member);
            }
            if self.take_back(position, changed) {
                changed.insert(row::open_key(self.id, position));
                continue;
            }
            let open = self
                .open
                .get_mut(&position)
                .expect("a member has what is open");
            match fate(position, open.qos) {
                Fate::Stays => {
                    let known = self.members.get_mut(&member);
                    known.expect("found above").has.insert(position);
                    continue;
                }
                Fate::Returns => {
                    open.owner = None;
                    self.returned.insert(position);
                }
                Fate::Ends => {
                    self.open.remove(&position);
                }
            }
            changed.insert(row::open_key(self.id, position));
        }
        self.note_returned(derived);
    }

    /// Moves a member's assignments to its current connection.
    pub(super) fn move_assignments(
        &mut self,
        member: JoinId,
        was_at: Option<ShareMemberId>,
        index: u64,
        derived: &mut Derived,
        changed: &mut Changed,
    ) {
        let known = &self.members[&member];
        for position in &known.has {
            let open = self
                .open
                .get_mut(position)
                .expect("a member has what is open");
            if let Some(was_at) = was_at {
                derived.take(was_at, open.assigned, *position, member);
            }
            open.assigned = index;
            if let Some(at) = known.at {
                derived.put(at, index, *position, member);
            }
            changed.insert(row::open_key(self.id, *position));
        }
    }

    pub(super) fn note_returned(&self, derived: &mut Derived) {
        let is_behind = self.order.as_ref().is_some_and(|it| !it.behind.is_empty());
        if self.returned.is_empty() && !is_behind {
            derived.with_returned.remove(&self.id);
        } else {
            derived.with_returned.insert(self.id);
        }
    }
}

impl ShareMember {
    pub(super) const fn new(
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
            has: BTreeSet::new(),
            packet_bytes_max: None,
            is_paused: false,
        }
    }

    /// The position of the record with which this member joined.
    #[must_use]
    pub const fn id(&self) -> JoinId {
        self.id
    }

    /// The QoS granted to its subscription.
    #[must_use]
    pub const fn qos(&self) -> QoS {
        self.qos
    }

    /// The member's session, if that is persistent.
    #[must_use]
    pub const fn session(&self) -> Option<&ShareSession> {
        self.session.as_ref()
    }

    /// The connection that receives its messages; `None` while it is offline.
    #[must_use]
    pub const fn at(&self) -> Option<ShareMemberId> {
        self.at
    }

    /// Whether its connection has declined a message as too large.
    #[must_use]
    pub const fn has_declined(&self) -> bool {
        self.packet_bytes_max.is_some()
    }

    /// Whether its connection is stalled, and must not be assigned messages.
    #[must_use]
    pub const fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// The number of its assigned messages that are not done.
    #[must_use]
    pub fn open_count(&self) -> usize {
        self.has.len()
    }
}
