//! Messages that exceed a member's Maximum Packet Size go to another member of the group.
//!
//! The group learns a member's limit when that member first declines a message. A declined message only moves to a member whose limit is
//! higher or unknown, so it cannot circulate.

use super::{ShareGroups, ShareMemberId, row};
use crate::partition::Changed;
use crate::{JoinId, Position};

/// An offline member is assigned a declined message only while it has fewer open ones than this. All replicas must use the same value.
const OFFLINE_OPEN_MAX: usize = 1024;

/// A connection's report that it cannot take a message.
#[derive(Debug)]
pub(in crate::partition) struct TooLarge {
    pub(in crate::partition) at: ShareMemberId,
    pub(in crate::partition) join_id: JoinId,
    pub(in crate::partition) position: Position,
    pub(in crate::partition) packet_bytes_max: u32,
}

impl ShareGroups {
    /// Assigns a declined message to another member, by the entry at `index`. Returns true if it is discarded instead [MQTT-3.1.2-25].
    pub(in crate::partition) fn reassign(
        &mut self,
        index: u64,
        report: &TooLarge,
        changed: &mut Changed,
    ) -> bool {
        let TooLarge {
            at,
            join_id,
            position,
            packet_bytes_max,
        } = *report;
        let group = self.derived.by_join.get(&join_id);
        let Some(group) = group.and_then(|group| self.groups.get_mut(group)) else {
            return false;
        };
        let member = group.members.get_mut(&join_id);
        let Some(member) = member.filter(|it| it.at == Some(at) && it.has.contains(&position))
        else {
            // The member has moved to another connection, or no longer has the message.
            return false;
        };
        member.packet_bytes_max = Some(packet_bytes_max);
        changed.insert(row::member_key(group.id, join_id));
        // In an ordered group, the member may already have later messages of the topic, so no other member may get this one.
        let others = group.members.values().filter(|it| {
            group.order.is_none()
                && it.packet_bytes_max.is_none_or(|max| max > packet_bytes_max)
                && (it.at.is_some() || it.has.len() < OFFLINE_OPEN_MAX)
        });
        let next = others.min_by_key(|it| (it.at.is_none(), it.is_paused, it.has.len()));
        let next = next.map(|it| it.id);
        let next = next.and_then(|next| group.members.get_mut(&next));
        let (Some(next), Some(open)) = (next, group.open.get_mut(&position)) else {
            group.done(join_id, position, &mut self.derived, changed);
            return true;
        };
        self.derived.take(at, open.assigned, position, join_id);
        (open.owner, open.qos, open.assigned) =
            (Some(next.id), open.published.min(next.qos), index);
        next.has.insert(position);
        if let Some(at) = next.at {
            self.derived.put(at, index, position, next.id);
        }
        if let Some(member) = group.members.get_mut(&join_id) {
            member.has.remove(&position);
        }
        changed.insert(row::open_key(group.id, position));
        false
    }
}
