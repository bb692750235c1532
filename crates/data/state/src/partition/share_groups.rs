//! The share groups whose filter can match a topic of this partition: their members, their progress and their assignments.
//!
//! ```text
//!              assign                done: acknowledged or rejected
//!   in the log ─────► assigned ─────────────────────────────────► (forgotten)
//!       ▲ next           │   ▲   the member's session ends, QoS 2 ────┘
//!                        ▼   │ assign
//!                     returned: the member left or disconnected
//! ```
//! In an ordered group, the messages of a departed member go back to the log instead; see [`order`].
//! A message that members keep failing on, or refuse, becomes a dead letter; see [`failures`].
//!
//! A group begins with its first member and ends with its last. Messages up to `next` have been assigned, and are `open` until they are
//! done. Later messages stay in the log, so a group without a connected member takes the same space however many are queued.
//!
//! The partition's leader [assigns](super::PartitionCommand::Assign) messages. Nodes read the assignments from the state of any replica.

mod batches;
mod derived;
mod failures;
mod group;
mod journal;
mod letters;
mod open;
mod order;
mod pause;
mod restore;
mod row;
mod too_large;
mod unfinished;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Bound;

use bytes::Bytes;
use magpie_codec::{QoS, TopicFilter, TopicName};

pub use self::derived::{ASSIGNMENT_BYTES, Assigned};
use self::derived::{Derived, group_memory, member_memory};
pub use self::failures::LETTERS_IN_A_ROW_MAX;
use self::group::Fate;
pub use self::group::{ShareGroup, ShareMember};
use self::journal::Journal;
use self::letters::Letters;
pub use self::letters::{DeadLetter, DeadLetters, LetterCommand};
pub(super) use self::too_large::TooLarge;
use self::unfinished::EndedGroups;
pub use self::unfinished::Unfinished;
use super::limits::weights::Extras;
use super::{Changed, GroupAssignments, MemoryWeights, OrderedAssignments};
use crate::record::ShareSession;
use crate::{
    ClientId, DecodeError, Epoch, JoinId, LostTopic, NodeIncarnation, Position, ShareGroupId,
};

/// Identifies a connection in the cluster, for its share groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShareMemberId {
    /// The node incarnation that holds the connection.
    pub stream: NodeIncarnation,
    /// The connection's number on that node.
    pub member: u64,
}

#[derive(Debug)]
pub(super) struct Joining {
    pub(super) at: ShareMemberId,
    pub(super) qos: QoS,
    pub(super) session: Option<ShareSession>,
    /// Whether the member asks for the messages of each topic in order.
    pub(super) in_order: bool,
}

impl Joining {
    /// The member that this join repeats or replaces.
    fn find_in<'a>(&self, group: &'a ShareGroup, derived: &Derived) -> Option<&'a ShareMember> {
        derived.member_in(group, self.at, self.session.as_ref())
    }
}

/// The share groups of one partition.
#[derive(Debug, Default)]
pub struct ShareGroups {
    /// The number of records and assignments that this replica has applied to them.
    pub(super) steps: u64,
    groups: BTreeMap<ShareGroupId, ShareGroup>,
    derived: Derived,
    journal: Journal,
    letters: Letters,
    ended: EndedGroups,
}

/// The messages of a member that may have been sent at QoS 2.
enum Sent {
    Anything,
    These(HashSet<Position, foldhash::fast::FixedState>),
}

impl Sent {
    fn of(member: JoinId, sent: Option<&[(JoinId, Position)]>) -> Self {
        let Some(sent) = sent else {
            return Self::Anything;
        };
        let its = sent.iter().filter(|(of, _)| *of == member);
        Self::These(its.map(|(_, position)| *position).collect())
    }

    fn contains(&self, position: Position) -> bool {
        match self {
            Self::Anything => true,
            Self::These(positions) => positions.contains(&position),
        }
    }
}

impl ShareGroups {
    /// A counter that changes whenever a share group or its members change; 0 until the first group exists. It is not comparable between
    /// replicas.
    pub const fn generation(&self) -> u64 {
        self.journal.generation()
    }

    /// The groups that have begun, ended or changed their members after a [generation](Self::generation), possibly with duplicates.
    /// Returns `None` if that is too long ago.
    pub fn changed_since(&self, generation: u64) -> Option<impl Iterator<Item = ShareGroupId>> {
        self.journal.since(generation)
    }

    /// The members without a connection, each with its group, in the order in which they joined. They begin after the member `after`,
    /// and wrap around.
    pub fn offline_after(
        &self,
        after: JoinId,
    ) -> impl Iterator<Item = (&ShareGroup, &ShareMember)> {
        let offline = &self.derived.offline;
        let later = offline.range((Bound::Excluded(after), Bound::Unbounded));
        later
            .chain(offline.range(..=after))
            .filter_map(|it| self.member(*it))
    }

    /// Looks up a member, with its group.
    pub fn member(&self, member: JoinId) -> Option<(&ShareGroup, &ShareMember)> {
        let group = self.groups.get(self.derived.by_join.get(&member)?)?;
        Some((group, group.members.get(&member)?))
    }

    /// The number of messages in all groups that were assigned and are not done.
    pub const fn open_count(&self) -> u64 {
        self.derived.open_count()
    }

    /// The estimated memory of the messages that connected members have, with the topics that ordered groups remember.
    pub fn assigned_memory(&self) -> u64 {
        self.derived.assigned_memory()
    }

    /// One member's part of an amount that is divided equally among the connections, and then among the members of each.
    pub fn part_of(&self, amount: u64, at: ShareMemberId) -> u64 {
        let connections = &self.derived.by_connection;
        let joins = connections.get(&at).map_or(1, Vec::len);
        amount / (connections.len().max(1) * joins) as u64
    }

    /// The share groups whose filter can match a topic of this partition.
    pub fn iter(&self) -> impl Iterator<Item = &ShareGroup> {
        self.groups.values()
    }

    /// The share groups whose filter matches a topic.
    pub fn matching(&self, topic: &TopicName) -> Vec<&ShareGroup> {
        let mut groups = Vec::new();
        self.derived
            .for_each_match(topic, |id| groups.extend(self.groups.get(&id)));
        groups
    }

    /// Looks up a share group. Returns `None` once its last member has left.
    pub fn get(&self, group: ShareGroupId) -> Option<&ShareGroup> {
        self.groups.get(&group)
    }

    /// Looks up the group of a shared subscription.
    pub fn named(&self, filter: &TopicFilter) -> Option<&ShareGroup> {
        self.groups.get(self.derived.by_filter.get(filter)?)
    }

    /// The share groups that have returned messages to reassign, or topics that are [behind](ShareGroup::behind).
    pub fn with_returned(&self) -> impl Iterator<Item = &ShareGroup> {
        let groups = self.derived.with_returned.iter();
        groups.filter_map(|group| self.groups.get(group))
    }

    /// Lists the unfinished assignments that entries after `after` made to connections of `stream`, in assignment order. Stops at the end of
    /// the entry that reaches `limit`.
    ///
    /// Also returns the index of the last entry included (`after` if there is none), and whether more assignments follow.
    pub fn assigned_to(
        &self,
        stream: NodeIncarnation,
        after: u64,
        limit: usize,
    ) -> (Vec<Assigned>, u64, bool) {
        self.derived.assigned_to(&self.groups, stream, after, limit)
    }

    /// The number of share groups.
    pub fn count(&self) -> usize {
        self.groups.len()
    }

    /// The number of a group's members that are connected.
    pub fn online_count(&self, group: ShareGroupId) -> usize {
        self.derived.online.get(&group).copied().unwrap_or(0)
    }

    /// The position above which a share group has yet to assign messages to `topic`; `None` if no group needs any.
    pub fn needed_above(&self, topic: &TopicName) -> Option<Position> {
        let mut lowest: Option<Position> = None;
        self.derived.for_each_match(topic, |group| {
            if let Some(group) = self.groups.get(&group) {
                let above = group.needs_above(topic);
                lowest = Some(lowest.map_or(above, |lowest| lowest.min(above)));
            }
        });
        lowest
    }

    /// The persistent sessions, with their incarnations, whose groups have not finished all of
    /// these messages.
    pub(super) fn sessions_that_need(&self, topics: &[LostTopic]) -> BTreeSet<(ClientId, Epoch)> {
        let mut groups = BTreeMap::new();
        for lost in topics {
            self.derived.for_each_match(&lost.topic, |id| {
                if let Some(group) = self.groups.get(&id)
                    && (group.needs_above(&lost.topic) < lost.last
                        || group.open.has_any(lost.first, lost.last))
                {
                    groups.insert(id, group);
                }
            });
        }
        let members = groups.into_values().flat_map(ShareGroup::members);
        let sessions = members.filter_map(|it| it.session.as_ref());
        sessions.map(|it| (it.client.clone(), it.session)).collect()
    }

    /// A counter that rises whenever the groups may need other messages. It is not comparable between replicas.
    pub const fn needs_revision(&self) -> u64 {
        self.generation() + self.steps
    }

    /// Positions of the open messages and of the dead letters, in no particular order and possibly
    /// with duplicates.
    pub fn held(&self) -> impl Iterator<Item = Position> + '_ {
        let groups = self.derived.with_open.iter();
        let open = groups.flat_map(|group| self.groups[group].open.positions());
        open.chain(self.letters.positions())
    }

    /// The topics that lag behind their [ordered](ShareGroup::is_in_order) share group, in no particular order. Each topic's messages after
    /// the given position are still to be assigned, including any that a departed member had.
    pub fn behind(&self) -> impl Iterator<Item = (&TopicName, Position)> {
        self.with_returned().flat_map(ShareGroup::all_behind)
    }

    /// The node incarnations that hold a member's connection.
    pub(super) fn holders(&self) -> impl Iterator<Item = NodeIncarnation> + '_ {
        let connections = &self.derived.by_connection;
        let firsts = std::iter::successors(connections.keys().next(), |at| {
            let last = ShareMemberId {
                member: u64::MAX,
                ..**at
            };
            let mut later = connections.range((Bound::Excluded(last), Bound::Unbounded));
            Some(later.next()?.0)
        });
        firsts.map(|at| at.stream)
    }

    pub(super) fn memory(&self, weights: &MemoryWeights) -> u64 {
        self.derived.memory(weights) + self.letters.memory()
    }

    /// The memory of a connection's members, each counted with its group.
    pub(super) fn memory_of(&self, at: ShareMemberId, weights: &MemoryWeights) -> u64 {
        let joins = self.derived.by_connection.get(&at).into_iter().flatten();
        let groups = joins.filter_map(|it| self.groups.get(self.derived.by_join.get(it)?));
        groups
            .map(|it| new_member_memory(None, weights) + new_group_memory(&it.filter, weights))
            .sum()
    }

    /// The memory that a join would add.
    pub(super) fn growth(
        &self,
        filter: &TopicFilter,
        joining: &Joining,
        weights: &MemoryWeights,
    ) -> u64 {
        let member = new_member_memory(joining.session.as_ref(), weights);
        match self
            .derived
            .by_filter
            .get(filter)
            .map(|id| &self.groups[id])
        {
            None => new_group_memory(filter, weights) + member,
            Some(group) => joining.find_in(group, &self.derived).map_or(member, |_| 0),
        }
    }

    /// Adds a connection to a group. If its session is a member already, that member moves to this connection.
    pub(super) fn join(
        &mut self,
        place: Position,
        filter: &TopicFilter,
        mut joining: Joining,
        changed: &mut Changed,
    ) {
        if let Some(session) = &mut joining.session {
            // A slice of the command would pin the whole batch.
            session.client = ClientId(session.client.0.compact());
        }
        let founded = ShareGroupId(place);
        let id = *self
            .derived
            .by_filter
            .entry(filter.compact())
            .or_insert(founded);
        self.journal.note(id);
        if id == founded {
            let mut group = ShareGroup::new(id, filter.compact(), place);
            self.derived.add_group(&mut group);
            self.groups.insert(id, group);
            self.letters.set_orphaned(filter, None, changed);
            changed.insert(row::group_key(id));
        }
        let Some(group) = self.groups.get_mut(&id) else {
            return;
        };
        if joining.in_order {
            group.keep_order(changed);
            self.derived.recount(group);
        }
        let known = joining.find_in(group, &self.derived);
        if let (Some(known), Some(new)) = (known, &joining.session)
            && let Some(old) = &known.session
        {
            if (new.session, new.epoch) < (old.session, old.epoch) {
                // The join is from a superseded connection or an ended session.
                return;
            }
            if new.session > old.session {
                let ended = known.id;
                self.end_member(ended, changed);
                return self.join(place, filter, joining, changed);
            }
        }
        match known.map(|known| known.id) {
            Some(member) => self.rejoin(id, member, joining, place, changed),
            None => {
                let Joining {
                    at, qos, session, ..
                } = joining;
                let member = ShareMember::new(JoinId(place), qos, session, Some(at));
                self.derived.add_member(id, &member);
                changed.insert(row::member_key(id, member.id));
                let group = self.groups.get_mut(&id).expect("found above");
                group.members.insert(member.id, member);
            }
        }
    }

    /// Updates a member that joins again. If its connection has changed, its QoS 2 messages move with it, and the others return to the
    /// group.
    fn rejoin(
        &mut self,
        id: ShareGroupId,
        member: JoinId,
        joining: Joining,
        place: Position,
        changed: &mut Changed,
    ) {
        let group = self.groups.get_mut(&id).expect("the caller found it");
        changed.insert(row::member_key(id, member));
        let known = group.members.get_mut(&member).expect("the caller found it");
        let has_moved = known.at != Some(joining.at);
        known.qos = joining.qos;
        known.session = joining.session;
        if !has_moved {
            return;
        }
        self.derived.move_member(known, Some(joining.at));
        known.packet_bytes_max = None;
        known.is_paused = false;
        group.take_messages(member, &mut self.derived, changed, |_, qos| match qos {
            QoS::ExactlyOnce => Fate::Stays,
            _ => Fate::Returns,
        });
        group.renew_assignments(member, place.index(), &mut self.derived, changed);
    }

    /// Removes a member whose subscription has ended.
    pub(super) fn leave(
        &mut self,
        filter: &TopicFilter,
        at: ShareMemberId,
        session: Option<&ShareSession>,
        sent: Option<&[(JoinId, Position)]>,
        changed: &mut Changed,
    ) {
        let Some(group) = self.derived.by_filter.get(filter) else {
            return;
        };
        let member = self.derived.member_in(&self.groups[group], at, session);
        let leaving = member.filter(|member| {
            let mut sessions = session.into_iter().zip(&member.session);
            sessions.all(|(leaving, known)| {
                leaving.session == known.session && leaving.epoch >= known.epoch
            })
        });
        if let Some(leaving) = leaving.map(|leaving| leaving.id) {
            let sent = Sent::of(leaving, sent);
            self.remove_member(leaving, changed, |position, qos| match qos {
                QoS::ExactlyOnce if sent.contains(position) => Fate::Ends,
                _ => Fate::Returns,
            });
        }
    }

    /// Handles the end of a connection. Members with a persistent session go offline, and the others are removed.
    pub(super) fn part(
        &mut self,
        at: ShareMemberId,
        sent: Option<&[(JoinId, Position)]>,
        changed: &mut Changed,
    ) {
        let parting = self
            .derived
            .by_connection
            .get(&at)
            .cloned()
            .unwrap_or_default();
        for member in parting {
            let sent = Sent::of(member, sent);
            let Some(group) = self.derived.by_join.get(&member) else {
                continue;
            };
            let group = self.groups.get_mut(group).expect("a member is of a group");
            let known = group.members.get_mut(&member).expect("indexed");
            if known.session.is_none() {
                // The session ends with its connection. A QoS 2 message that it may have received must not go to another member
                // [MQTT-4.8.2-5].
                self.remove_member(member, changed, |position, qos| match qos {
                    QoS::ExactlyOnce if sent.contains(position) => Fate::Ends,
                    _ => Fate::Returns,
                });
                continue;
            }
            self.journal.note(group.id);
            changed.insert(row::member_key(group.id, member));
            self.derived.move_member(known, None);
            group.take_messages(member, &mut self.derived, changed, |position, qos| {
                match qos {
                    // [MQTT-4.8.2-4]: the delivery is completed when the client reconnects.
                    QoS::ExactlyOnce if sent.contains(position) => Fate::Stays,
                    _ => Fate::Returns,
                }
            });
        }
    }

    /// Disconnects the members of an ended incarnation, and of older ones.
    pub(super) fn end_stream(&mut self, stream: NodeIncarnation, changed: &mut Changed) {
        let is_over = |of: NodeIncarnation| {
            of.node == stream.node && of.incarnation.counter <= stream.incarnation.counter
        };
        let places = self.derived.by_connection.keys().copied();
        let over: Vec<ShareMemberId> = places.filter(|at| is_over(at.stream)).collect();
        for at in over {
            self.part(at, None, changed);
        }
    }

    /// Removes the members of an ended session, and of the client's earlier sessions.
    pub(super) fn end_session(&mut self, client: &ClientId, session: Epoch, changed: &mut Changed) {
        let join_ids = self.derived.by_client.get(client).cloned();
        for member in join_ids.unwrap_or_default() {
            let of = self
                .member(member)
                .and_then(|(_, member)| member.session.as_ref());
            if of.is_some_and(|of| of.session <= session) {
                self.end_member(member, changed);
            }
        }
    }

    /// Removes orphaned members, unless they have joined again since the given epoch.
    pub(super) fn drop_offline(&mut self, join_ids: &[(JoinId, Epoch)], changed: &mut Changed) {
        for (member, epoch) in join_ids {
            let is_as_seen = self.member(*member).is_some_and(|(_, known)| {
                let session = known.session.as_ref();
                known.at.is_none() && session.is_some_and(|session| session.epoch == *epoch)
            });
            if is_as_seen {
                self.end_member(*member, changed);
            }
        }
    }

    /// Removes the assignments that a member has finished.
    pub(super) fn done(&mut self, member: JoinId, positions: &[Position], changed: &mut Changed) {
        let Some(group) = self.derived.by_join.get(&member) else {
            return;
        };
        let group = self.groups.get_mut(group).expect("a member is of a group");
        if group.remove_finished(member, positions, &mut self.derived, changed) {
            group.set_letters_in_a_row(0, changed);
        }
    }

    pub(super) fn assign(
        &mut self,
        index: u64,
        assignments: &GroupAssignments,
        changed: &mut Changed,
    ) {
        self.steps += 1;
        if let Some(group) = self.groups.get_mut(&assignments.group) {
            group.assign(index, assignments, &mut self.derived, changed);
        }
    }

    pub(super) fn assign_in_order(
        &mut self,
        index: u64,
        assignments: &OrderedAssignments,
        changed: &mut Changed,
    ) {
        self.steps += 1;
        if let Some(group) = self.groups.get_mut(&assignments.group) {
            group.assign_in_order(index, assignments, &mut self.derived, changed);
        }
    }

    /// Removes a member whose session has ended. Its QoS 2 messages must not go to another member [MQTT-4.8.2-5].
    fn end_member(&mut self, member: JoinId, changed: &mut Changed) {
        self.remove_member(member, changed, |_, qos| match qos {
            QoS::ExactlyOnce => Fate::Ends,
            _ => Fate::Returns,
        });
    }

    fn remove_member(
        &mut self,
        member: JoinId,
        changed: &mut Changed,
        fate: impl Fn(Position, QoS) -> Fate,
    ) {
        let Some(id) = self.derived.by_join.get(&member).copied() else {
            return;
        };
        self.journal.note(id);
        let group = self.groups.get_mut(&id).expect("a member is of a group");
        let open = group.members[&member].has.positions();
        let ends = |it: &Position| {
            let open = group.open.get(*it);
            open.is_some_and(|open| matches!(fate(*it, open.qos), Fate::Ends))
        };
        self.ended
            .note_unacknowledged(group, open.filter(ends).count());
        group.take_messages(member, &mut self.derived, changed, fate);
        let gone = group.members.remove(&member).expect("indexed");
        self.derived.remove_member(&gone);
        changed.insert(row::member_key(id, member));
        if group.members.is_empty() {
            // The group ends with its last member.
            if gone.qos > QoS::AtMostOnce {
                self.ended.note(group);
            }
            changed.insert(row::group_key(id));
            changed.extend(row::keys_of_failures(group, |_| true));
            group.open.clear(changed);
            let behind = group.order.iter().flat_map(|order| order.behind.keys());
            changed.extend(behind.map(|topic| row::behind_key(id, topic)));
            self.derived.remove_group(group);
            self.groups.remove(&id);
        }
    }

    /// The number of rows that [`mark_unstored`](Self::mark_unstored) would mark.
    pub(super) const fn unstored(&self) -> usize {
        self.derived.unstored()
    }

    /// Marks the rows of the open messages that no checkpoint has yet, for the one that begins.
    pub(super) fn mark_unstored(&mut self, changed: &mut Changed) {
        for id in self.derived.with_open.clone() {
            let group = self.groups.get_mut(&id).expect("indexed");
            group.open.mark_unstored(changed);
            self.derived.recount(group);
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        row::keys(&self.groups).chain(self.letters.keys(|_| true))
    }

    pub(super) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        if Letters::has_kind_of(key) {
            return self.letters.value(key);
        }
        row::value(&self.groups, key)
    }

    pub(super) fn load(&mut self, key: Bytes, value: Bytes) -> Result<(), DecodeError> {
        self.journal.note_any();
        if Letters::has_kind_of(&key) {
            return self.letters.load(key, value);
        }
        row::load(&mut self.groups, &mut self.derived, key, value)
    }
}

/// The most memory that a new group takes, without its members.
fn new_group_memory(filter: &TopicFilter, weights: &MemoryWeights) -> u64 {
    let levels = Extras::of_filter(filter.filter());
    let group = Extras {
        groups: 1,
        ..levels + levels
    };
    group_memory(filter) + weights.of(group)
}

fn new_member_memory(session: Option<&ShareSession>, weights: &MemoryWeights) -> u64 {
    let member = Extras {
        members: 1,
        ..Extras::default()
    };
    member_memory(session) + weights.of(member)
}
