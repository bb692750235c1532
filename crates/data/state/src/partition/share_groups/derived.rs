//! The indexes that are derived from the share groups.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;

use magpie_codec::{QoS, TopicFilter, TopicName};

use super::order::TopicOrder;
use super::{ShareGroup, ShareMember, ShareMemberId};
use crate::partition::limits::weights::{Extras, MemoryWeights};
use crate::partition::sessions::interest::Interest;
use crate::{ClientId, JoinId, NodeIncarnation, Position, ShareGroupId, ShareSession};

// The bytes that each part takes besides its names. All replicas must use the same values.
const GROUP_BYTES: u64 = 2048;
const MEMBER_BYTES: u64 = 320;
const FAILURES_BYTES: u64 = 32;
/// The memory of a message that is assigned to a connected member.
pub const ASSIGNMENT_BYTES: u64 = 160;

/// A message of a share group that is assigned to a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assigned {
    /// The connection's number on its node.
    pub member: u64,
    /// The join through which the connection receives the message.
    pub join_id: JoinId,
    /// `$share/{name}/{filter}`.
    pub filter: TopicFilter,
    /// The message's position in this partition's log.
    pub position: Position,
    /// The QoS of the delivery.
    pub qos: QoS,
    /// The index of the log entry that assigned it.
    pub index: u64,
    /// The number of connections that have ended while they had it.
    pub failures: u8,
}

#[derive(Debug, Default)]
pub(super) struct Derived {
    pub(super) by_filter: BTreeMap<TopicFilter, ShareGroupId>,
    pub(super) by_join: HashMap<JoinId, ShareGroupId, foldhash::fast::FixedState>,
    /// The joins of each connection.
    pub(super) by_connection: BTreeMap<ShareMemberId, Vec<JoinId>>,
    /// The joins of each client's persistent session.
    pub(super) by_client: HashMap<ClientId, Vec<JoinId>, foldhash::fast::FixedState>,
    /// The members without a connection.
    pub(super) offline: BTreeSet<JoinId>,
    /// The number of connected members of each group that has any.
    pub(super) online: BTreeMap<ShareGroupId, usize>,
    /// The groups that have returned messages, or topics that are behind.
    pub(super) with_returned: BTreeSet<ShareGroupId>,
    /// The groups that have counted the failures of a message.
    pub(super) with_failures: BTreeSet<ShareGroupId>,
    /// The groups that have open messages.
    pub(super) with_open: BTreeSet<ShareGroupId>,
    /// The [batches](super::batches) of connected members, by node and then by log index.
    batches: BTreeSet<(NodeIncarnation, u64, JoinId)>,
    /// The number of messages in those batches.
    assigned: usize,
    /// The number of batches, including those of offline members.
    batch_count: u64,
    by_topic: Interest,
    numbers: HashMap<u32, ShareGroupId, foldhash::fast::FixedState>,
    last_number: u32,
    /// The memory of the groups and their members.
    row_bytes: u64,
    /// The sum of what each group has [counted](Self::recount).
    counted: Counted,
}

/// The amounts of a group that change with its messages.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counted {
    open: u64,
    /// The messages with a count of failures.
    failed: u64,
    /// The open messages whose rows no checkpoint has yet.
    unstored: usize,
    topics: Extras,
}

/// The memory of a group without members. Its filter is in three indexes.
pub(super) fn group_memory(filter: &TopicFilter) -> u64 {
    GROUP_BYTES + 3 * filter.as_str().len() as u64
}

pub(super) fn member_memory(session: Option<&ShareSession>) -> u64 {
    MEMBER_BYTES + session.map_or(0, |it| 2 * it.client.0.len() as u64)
}

impl Derived {
    pub(super) fn memory(&self, weights: &MemoryWeights) -> u64 {
        let assigned = self.assigned as u64;
        let rows = Extras {
            groups: self.numbers.len() as u64,
            members: self.by_join.len() as u64,
            batches: self.batch_count,
            unassigned: self.counted.open.saturating_sub(assigned),
            ..Extras::default()
        };
        let filters = self.by_topic.extras;
        // The dispatcher has an index of the filters too.
        let extras = filters + filters + self.counted.topics + rows;
        let failures = self.counted.failed * FAILURES_BYTES;
        self.row_bytes + assigned * ASSIGNMENT_BYTES + failures + weights.of(extras)
    }

    pub(super) const fn open_count(&self) -> u64 {
        self.counted.open
    }

    pub(super) const fn unstored(&self) -> usize {
        self.counted.unstored
    }

    pub(super) const fn assigned_memory(&self) -> u64 {
        self.assigned as u64 * ASSIGNMENT_BYTES + self.counted.topics.text_bytes
    }

    /// Updates all that is derived from a group's open messages and topics, after they have changed.
    pub(super) fn recount(&mut self, group: &mut ShareGroup) {
        let order = group.order.as_deref();
        if group.returned.is_empty() && order.is_none_or(|it| it.behind.is_empty()) {
            self.with_returned.remove(&group.id);
        } else {
            self.with_returned.insert(group.id);
        }
        let new = Counted {
            open: group.open.len() as u64,
            failed: group.failures.counts.len() as u64,
            unstored: group.open.unstored(),
            topics: order.map(TopicOrder::extras).unwrap_or_default(),
        };
        for (groups, counts) in [
            (&mut self.with_open, (group.counted.open, new.open)),
            (&mut self.with_failures, (group.counted.failed, new.failed)),
        ] {
            match counts {
                (0, 1..) => drop(groups.insert(group.id)),
                (1.., 0) => drop(groups.remove(&group.id)),
                _ => {}
            }
        }
        self.uncount(std::mem::replace(&mut group.counted, new));
        self.counted.open += new.open;
        self.counted.failed += new.failed;
        self.counted.unstored += new.unstored;
        self.counted.topics += new.topics;
    }

    fn uncount(&mut self, old: Counted) {
        self.counted.open -= old.open;
        self.counted.failed -= old.failed;
        self.counted.unstored -= old.unstored;
        self.counted.topics -= old.topics;
    }

    /// The member that a group has for the client of a persistent session, or else for a connection without one.
    pub(super) fn member_in<'a>(
        &self,
        group: &'a ShareGroup,
        at: ShareMemberId,
        session: Option<&ShareSession>,
    ) -> Option<&'a ShareMember> {
        let joins = match session {
            Some(session) => self.by_client.get(&session.client)?,
            None => self.by_connection.get(&at)?,
        };
        let mut members = joins.iter().filter_map(|it| group.members.get(it));
        members.find(|it| it.session.is_some() == session.is_some())
    }

    /// Adds a group, without its members.
    pub(super) fn add_group(&mut self, group: &mut ShareGroup) {
        self.row_bytes += group_memory(&group.filter);
        self.by_filter.insert(group.filter.clone(), group.id);
        while self.numbers.contains_key(&self.last_number) {
            self.last_number = self.last_number.wrapping_add(1);
        }
        group.number = self.last_number;
        self.numbers.insert(group.number, group.id);
        self.by_topic.add(&group.filter.unshared(), group.number);
    }

    pub(super) fn remove_group(&mut self, group: &ShareGroup) {
        self.row_bytes -= group_memory(&group.filter);
        self.by_filter.remove(&group.filter);
        self.with_returned.remove(&group.id);
        self.with_open.remove(&group.id);
        self.with_failures.remove(&group.id);
        self.uncount(group.counted);
        self.numbers.remove(&group.number);
        self.by_topic.remove(&group.filter.unshared(), group.number);
    }

    pub(super) fn add_member(&mut self, group: ShareGroupId, member: &ShareMember) {
        self.row_bytes += member_memory(member.session.as_ref());
        self.by_join.insert(member.id, group);
        self.move_join(member.id, None, member.at);
        if let Some(session) = &member.session {
            let client = ClientId(session.client.0.compact());
            self.by_client.entry(client).or_default().push(member.id);
        }
    }

    /// Removes a member, which must have no assigned messages.
    pub(super) fn remove_member(&mut self, member: &ShareMember) {
        self.row_bytes -= member_memory(member.session.as_ref());
        self.move_join(member.id, member.at, None);
        self.by_join.remove(&member.id);
        self.offline.remove(&member.id);
        if let Some(session) = &member.session
            && let Some(join_ids) = self.by_client.get_mut(&session.client)
        {
            join_ids.retain(|of| *of != member.id);
            if join_ids.is_empty() {
                self.by_client.remove(&session.client);
            }
        }
    }

    /// Moves a member, with its messages, to another connection; `None` makes it offline.
    pub(super) fn move_member(&mut self, member: &mut ShareMember, to: Option<ShareMemberId>) {
        self.move_join(member.id, member.at, to);
        if let Some(from) = member.at {
            self.assigned -= member.has.len();
            for index in member.has.indexes() {
                self.batches.remove(&(from.stream, index, member.id));
            }
        }
        if let Some(to) = to {
            self.assigned += member.has.len();
            for index in member.has.indexes() {
                self.batches.insert((to.stream, index, member.id));
            }
        }
        member.at = to;
    }

    fn move_join(
        &mut self,
        member: JoinId,
        from: Option<ShareMemberId>,
        to: Option<ShareMemberId>,
    ) {
        if let Some(&group) = self.by_join.get(&member) {
            let before = self.online.remove(&group).unwrap_or(0);
            let count = before + usize::from(to.is_some()) - usize::from(from.is_some());
            self.online.extend((count > 0).then_some((group, count)));
        }
        if let Some(from) = from
            && let Some(there) = self.by_connection.get_mut(&from)
        {
            there.retain(|of| *of != member);
            if there.is_empty() {
                self.by_connection.remove(&from);
            }
        }
        if let Some(to) = to {
            self.by_connection.entry(to).or_default().push(member);
            self.offline.remove(&member);
        } else {
            self.offline.insert(member);
        }
    }

    /// Gives a member a message that the log entry `index` has assigned to it.
    pub(super) fn put(&mut self, member: &mut ShareMember, index: u64, position: Position) {
        let begins_batch = member.has.insert(index, position);
        self.batch_count += u64::from(begins_batch);
        if let Some(at) = member.at {
            self.assigned += 1;
            if begins_batch {
                self.batches.insert((at.stream, index, member.id));
            }
        }
    }

    /// Undoes [`put`](Self::put).
    pub(super) fn take(&mut self, member: &mut ShareMember, index: u64, position: Position) {
        let ends_batch = member.has.remove(index, position);
        self.batch_count -= u64::from(ends_batch);
        if let Some(at) = member.at {
            self.assigned -= 1;
            if ends_batch {
                self.batches.remove(&(at.stream, index, member.id));
            }
        }
    }

    pub(super) fn assigned_to(
        &self,
        groups: &BTreeMap<ShareGroupId, ShareGroup>,
        stream: NodeIncarnation,
        after: u64,
        limit: usize,
    ) -> (Vec<Assigned>, u64, bool) {
        let from = Bound::Excluded((stream, after, JoinId(LAST)));
        let to = Bound::Included((stream, u64::MAX, JoinId(LAST)));
        let mut found: Vec<Assigned> = Vec::new();
        let mut upto = after;
        let mut has_more = false;
        for &(_, index, join_id) in self.batches.range((from, to)) {
            if index != upto && found.len() >= limit {
                has_more = true;
                break;
            }
            upto = index;
            let group = self.by_join.get(&join_id);
            let Some(group) = group.and_then(|group| groups.get(group)) else {
                continue;
            };
            let member = &group.members[&join_id];
            found.extend(member.has.batch(index).filter_map(|position| {
                Some(Assigned {
                    member: member.at?.member,
                    join_id,
                    filter: group.filter.clone(),
                    position,
                    qos: group.open.get(position)?.qos,
                    index,
                    failures: group.failures_of(position),
                })
            }));
        }
        // Readers of every release rely on this order, to recognize a repeated assignment.
        found.sort_by_key(|it| (it.index, it.position, it.join_id));
        (found, upto, has_more)
    }

    /// Calls `f` with every group whose filter matches.
    pub(super) fn for_each_match(&self, topic: &TopicName, mut f: impl FnMut(ShareGroupId)) {
        if !self.numbers.is_empty() {
            self.by_topic.for_each_match(topic, |_, number| {
                if let Some(group) = self.numbers.get(&number) {
                    f(*group);
                }
            });
        }
    }
}

/// An upper bound for all positions.
const LAST: Position = Position(u64::MAX);
