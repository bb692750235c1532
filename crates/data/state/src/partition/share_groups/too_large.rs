//! Messages that exceed a member's Maximum Packet Size go to another member of the group.
//!
//! The group learns a member's limit when that member first declines a message. A declined message only moves to a member whose limit is
//! higher or unknown, so it cannot circulate.

use super::open::Open;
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
    /// Assigns a declined message to another member, by the entry at `index`. Returns true if
    /// none can take it, so that the caller must take it from the group [MQTT-3.1.2-25].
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
        let member = member.filter(|it| it.at == Some(at));
        let open = group.open.get(position);
        let open = open.filter(|it| it.owner == Some(join_id));
        let (Some(member), Some(open)) = (member, open) else {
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
        let Some(next) = next else {
            return true;
        };
        let reassigned = Open {
            owner: Some(next.id),
            published: open.published,
            qos: open.published.min(next.qos),
            assigned: index,
        };
        group.open.insert(position, reassigned, changed);
        self.derived.put(next, index, position);
        if let Some(member) = group.members.get_mut(&join_id) {
            self.derived.take(member, open.assigned, position);
        }
        false
    }
}
