//! Decides how much each member of a share group may be assigned.
//!
//! An assignment takes memory on every replica, and is never refused. A client can join many groups, and each has a window in every
//! partition. So once the assignments of a partition take a part of its memory, its connections divide that part equally. A member can
//! always have one message.

use magpie_codec::QoS;
use magpie_state::partition::{
    ASSIGNMENT_BYTES, Assigned, PartitionState, ShareGroup, ShareGroups, ShareMember,
};

/// A partition's equal share of memory divided by this is the memory from which windows shrink. Assignments take at most about twice that.
const SHARE_DIVISOR: u64 = 8;

/// The windows of one round.
pub(super) struct Windows<'a> {
    groups: &'a ShareGroups,
    /// The setting `share_window`.
    window: usize,
    /// The bytes that the connections divide; `None` while memory is ample.
    scarce_bytes: Option<u64>,
}

impl<'a> Windows<'a> {
    pub(super) fn new(state: &'a PartitionState, window: usize) -> Self {
        let groups = state.share_groups();
        let bytes_max = state.limits().memory.map(|it| it.equal / SHARE_DIVISOR);
        Self {
            groups,
            window,
            scarce_bytes: bytes_max.filter(|it| groups.assigned_memory() > *it),
        }
    }

    /// The members that can be assigned messages, each with its remaining capacity.
    pub(super) fn with_capacity(
        &self,
        group: &'a ShareGroup,
    ) -> impl Iterator<Item = (&'a ShareMember, usize)> {
        // A declined message is reassigned regardless of the window. To bound that, members that decline get nothing while a connected one has
        // twice its window.
        let is_overloaded =
            |it: &ShareMember| it.at().is_some() && it.open_count() / 2 >= self.window;
        let holds_back = group.members().any(is_overloaded);
        let eligible = group
            .members()
            .filter(move |it| !(it.is_paused() || holds_back && it.has_declined()));
        let capacities =
            eligible.map(|it| (it, self.window_of(it).saturating_sub(it.open_count())));
        capacities.filter(|(_, capacity)| *capacity > 0)
    }

    /// The bytes of topics that an ordered group may add to its open messages. The last topic may exceed them.
    pub(super) fn topic_bytes(&self, group: &ShareGroup) -> usize {
        if self.scarce_bytes.is_none() || !group.is_in_order() {
            return usize::MAX;
        }
        let parts: u64 = group.members().filter_map(|it| self.part_of(it)).sum();
        let free = parts.saturating_sub(group.open_topic_bytes()) as usize;
        // The topics that stalled members hold must not stop an idle one.
        let is_idle = |(it, _): (&ShareMember, _)| it.at().is_some() && it.open_count() == 0;
        free.max(usize::from(self.with_capacity(group).any(is_idle)))
    }

    /// Whether later assignments may wait for the completion of this one, which must then be reported at once.
    pub(super) fn awaits(&self, assigned: &Assigned) -> bool {
        let joined = self.groups.member(assigned.join_id);
        assigned.qos == QoS::ExactlyOnce
            || joined.is_none_or(|(group, member)| {
                group.is_in_order() || member.open_count() * 2 >= self.window_of(member)
            })
    }

    fn window_of(&self, member: &ShareMember) -> usize {
        let fitting = self
            .part_of(member)
            .map(|it| (it / ASSIGNMENT_BYTES) as usize);
        fitting.map_or(self.window, |it| it.max(1).min(self.window))
    }

    fn part_of(&self, member: &ShareMember) -> Option<u64> {
        Some(self.groups.part_of(self.scarce_bytes?, member.at()?))
    }
}

#[cfg(test)]
mod tests {
    use magpie_state::Position;
    use magpie_state::partition::{
        Assignment, GroupAssignments, MemoryShare, PartitionCommand, PartitionLimits,
    };

    use super::*;
    use crate::share::kit::{Replica, join};

    const WINDOW: usize = 10;

    #[test]
    fn the_connection_with_many_groups_gets_smaller_windows() {
        let mut replica = Replica::new();
        replica.send((0..50).map(|it| join(1, &format!("$share/{it}/#"), false, false)));
        replica.send([join(2, "$share/light/#", false, false)]);
        replica.apply(&PartitionCommand::SetLimits(PartitionLimits {
            memory: Some(MemoryShare::equal(40 * ASSIGNMENT_BYTES * SHARE_DIVISOR)),
            ..PartitionLimits::default()
        }));
        for id in Vec::from_iter(replica.groups().iter().map(ShareGroup::id)) {
            let windows = Windows::new(&replica.state, WINDOW);
            let group = replica.groups().get(id).expect("it was listed");
            let (member, capacity) = windows.with_capacity(group).next().expect("it is idle");
            let upto = Position::end_of(9);
            let assignments = (0..capacity as u32).map(|it| Assignment {
                position: Position::at(9, it),
                member: member.id(),
                qos: QoS::AtLeastOnce,
            });
            let assignments = vec![GroupAssignments {
                group: id,
                upto,
                assignments: assignments.collect(),
            }];
            replica.apply(&PartitionCommand::Assign { assignments });
        }
        let open = Vec::from_iter(replica.groups().iter().map(ShareGroup::open_count));
        assert_eq!(open, [&[WINDOW; 5][..], &[1; 45], &[WINDOW]].concat());
    }
}
