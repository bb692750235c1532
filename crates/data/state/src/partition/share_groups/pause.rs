//! Pauses the share group members of a stalled connection, and returns their unsent messages to the groups.
//!
//! The connection's node detects the stall, because only it knows the inflight window, which all partitions and groups share. An assignment that
//! was proposed before the pause may still be applied after it; the node then repeats the pause.

use super::group::Fate;
use super::{Sent, ShareGroups, ShareMemberId, row};
use crate::partition::Changed;
use crate::{JoinId, Position};

impl ShareGroups {
    /// Pauses a connection, and takes back its messages except those that it has `sent`. In an ordered group, it keeps the topics of those.
    pub(in crate::partition) fn pause(
        &mut self,
        at: ShareMemberId,
        sent: &[(JoinId, Position)],
        changed: &mut Changed,
    ) {
        self.set_paused(at, true, changed);
        for id in self
            .derived
            .by_connection
            .get(&at)
            .cloned()
            .unwrap_or_default()
        {
            let group = self.groups.get_mut(&self.derived.by_join[&id]);
            let group = group.expect("a member is of a group");
            let sent = Sent::of(id, Some(sent));
            let assigned = group.members[&id].has.positions();
            let unsent = Vec::from_iter(assigned.filter(|position| !sent.contains(*position)));
            group.take_listed(id, &unsent, &mut self.derived, changed, |_, _| {
                Fate::Returns
            });
        }
    }

    /// Marks all members of a connection as paused or resumed.
    pub(in crate::partition) fn set_paused(
        &mut self,
        at: ShareMemberId,
        is_paused: bool,
        changed: &mut Changed,
    ) {
        for id in self.derived.by_connection.get(&at).into_iter().flatten() {
            let group = self.groups.get_mut(&self.derived.by_join[id]);
            let group = group.expect("a member is of a group");
            group.members.get_mut(id).expect("indexed").is_paused = is_paused;
            changed.insert(row::member_key(group.id, *id));
        }
    }
}
