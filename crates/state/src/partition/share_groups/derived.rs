//! The indexes that are derived from the share groups.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;

use magpie_codec::{QoS, TopicFilter, TopicName};

use super::{ShareGroup, ShareMember, ShareMemberId};
use crate::partition::sessions::interest::Interest;
use crate::{ClientId, JoinId, NodeIncarnation, Position, ShareGroupId, ShareSession};

// The bytes that each part takes besides its names. All replicas must use the same values.
const GROUP_BYTES: u64 = 2048;
pub(super) const MEMBER_BYTES: u64 = 320;
const ASSIGNMENT_BYTES: u64 = 160;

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
}

#[derive(Debug, Default)]
pub(super) struct Derived {
    pub(super) by_filter: BTreeMap<TopicFilter, ShareGroupId>,
    pub(super) by_join: HashMap<JoinId, ShareGroupId, foldhash::fast::FixedState>,
    /// The joins of each connection.
    pub(super) by_connection: BTreeMap<ShareMemberId, Vec<JoinId>>,
    /// The joins of each client's persistent session.
    pub(super) by_client: HashMap<ClientId, Vec<JoinId>, foldhash::fast::FixedState>,
    /// The groups that have returned messages, or topics that are behind.
    pub(super) with_returned: BTreeSet<ShareGroupId>,
    /// The assignments of connected members, by node and then by the log index that made them.
    assigned: BTreeSet<(NodeIncarnation, u64, Position, JoinId)>,
    by_topic: Interest,
    numbers: HashMap<u32, ShareGroupId, foldhash::fast::FixedState>,
    last_number: u32,
    /// The memory of the groups and their members.
    row_bytes: u64,
}

/// The memory of a group without members. Its filter is in three indexes.
pub(super) fn group_memory(filter: &TopicFilter) -> u64 {
    GROUP_BYTES + 3 * filter.as_str().len() as u64
}

pub(super) fn member_memory(session: Option<&ShareSession>) -> u64 {
    MEMBER_BYTES + session.map_or(0, |it| 2 * it.client.0.len() as u64)
}

impl Derived {
    pub(super) fn memory(&self) -> u64 {
        self.row_bytes + self.assigned.len() as u64 * ASSIGNMENT_BYTES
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
        self.numbers.remove(&group.number);
        self.by_topic.remove(&group.filter.unshared(), group.number);
    }

    pub(super) fn add_member(&mut self, group: ShareGroupId, member: &ShareMember) {
        self.row_bytes += member_memory(member.session.as_ref());
        self.by_join.insert(member.id, group);
        self.move_member(member.id, None, member.at);
        if let Some(session) = &member.session {
            let client = ClientId(session.client.0.compact());
            self.by_client.entry(client).or_default().push(member.id);
        }
    }

    /// Removes a member, which must have no assigned messages.
    pub(super) fn remove_member(&mut self, member: &ShareMember) {
        self.row_bytes -= member_memory(member.session.as_ref());
        self.by_join.remove(&member.id);
        self.move_member(member.id, member.at, None);
        if let Some(session) = &member.session
            && let Some(join_ids) = self.by_client.get_mut(&session.client)
        {
            join_ids.retain(|of| *of != member.id);
            if join_ids.is_empty() {
                self.by_client.remove(&session.client);
            }
        }
    }

    pub(super) fn move_member(
        &mut self,
        member: JoinId,
        from: Option<ShareMemberId>,
        to: Option<ShareMemberId>,
    ) {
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
        }
    }

    /// Records that the log entry `assigned` assigned a message to a connection.
    pub(super) fn put(
        &mut self,
        at: ShareMemberId,
        assigned: u64,
        position: Position,
        member: JoinId,
    ) {
        self.assigned
            .insert((at.stream, assigned, position, member));
    }

    /// Undoes [`put`](Self::put).
    pub(super) fn take(
        &mut self,
        at: ShareMemberId,
        assigned: u64,
        position: Position,
        member: JoinId,
    ) {
        self.assigned
            .remove(&(at.stream, assigned, position, member));
    }

    pub(super) fn assigned_to(
        &self,
        groups: &BTreeMap<ShareGroupId, ShareGroup>,
        stream: NodeIncarnation,
        after: u64,
        limit: usize,
    ) -> (Vec<Assigned>, u64, bool) {
        let from = (stream, after, LAST, JoinId(LAST));
        let to = (stream, u64::MAX, LAST, JoinId(LAST));
        let mut found: Vec<Assigned> = Vec::new();
        let mut entry = after;
        for (_, assigned, position, member) in self
            .assigned
            .range((Bound::Excluded(from), Bound::Included(to)))
        {
            if *assigned != entry && found.len() >= limit {
                return (found, entry, true);
            }
            entry = *assigned;
            let group = self.by_join.get(member);
            let Some(group) = group.and_then(|group| groups.get(group)) else {
                continue;
            };
            if let (Some(open), Some(at)) = (group.open.get(position), group.members[member].at) {
                found.push(Assigned {
                    member: at.member,
                    join_id: *member,
                    filter: group.filter.clone(),
                    position: *position,
                    qos: open.qos,
                    index: entry,
                });
            }
        }
        (found, entry, false)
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
