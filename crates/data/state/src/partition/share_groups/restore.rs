//! The share groups' part of a [restore](crate::partition::Restore), and of a [`Split`].

use magpie_codec::QoS;

use super::group::Fate;
use super::{Joining, ShareGroup, ShareGroups, ShareMemberId, row};
use crate::partition::{Changed, Split};
use crate::{Epoch, NodeIncarnation, PartitionId, Position, ShareSession, StoredSubscription};

impl ShareGroups {
    /// Returns every assigned message to its group, also at QoS 2: its member has forgotten the Packet Identifier.
    ///
    /// A member may belong to a later session than the restored one, and would then refuse that session's joins. So each counts as the oldest
    /// until a subscription [claims](Self::restore_member) it.
    pub(in crate::partition) fn restore(&mut self, changed: &mut Changed) {
        for group in self.groups.values_mut() {
            for it in group.members.values_mut().flat_map(|it| &mut it.session) {
                (it.session, it.epoch) = (Epoch::default(), Epoch::default());
            }
            for member in Vec::from_iter(group.members.keys().copied()) {
                group.take_messages(member, &mut self.derived, changed, |_, _| Fate::Returns);
            }
        }
    }

    /// The keys of the rows that a new partition inherits: the groups that match its topics, with their members and its messages.
    pub(in crate::partition) fn keys_for(&self, child: PartitionId, split: &Split) -> Vec<Vec<u8>> {
        let is_inherited = |position: &Position| split.holder(child, *position) == Some(child);
        let mut keys = self.letters.keys(|it| is_inherited(&it));
        for group in self
            .groups
            .values()
            .filter(|it| split.matches(&it.filter, child))
        {
            // Every field is named, so that a new one needs a decision.
            let ShareGroup {
                id,
                members,
                open,
                // These are in the rows, or derived from them.
                failures: _,
                order: _,
                filter: _,
                next: _,
                returned: _,
                number: _,
                counted: _,
            } = group;
            keys.push(row::group_key(*id));
            keys.extend(members.keys().map(|member| row::member_key(*id, *member)));
            keys.extend(row::keys_of_failures(group, is_inherited));
            let open = open.positions().filter(is_inherited);
            keys.extend(open.map(|position| row::open_key(*id, position)));
            let behind = group
                .all_behind()
                .filter(|(it, _)| split.child(child, it.as_str()) == child);
            keys.extend(behind.map(|(topic, _)| row::behind_key(*id, topic)));
        }
        keys
    }

    /// Makes a session an offline member. If the group has a member for any session of that client, this session takes it over. Otherwise a
    /// new member joins at `place`.
    pub(in crate::partition) fn restore_member(
        &mut self,
        place: Position,
        session: &ShareSession,
        subscription: &StoredSubscription,
        changed: &mut Changed,
    ) {
        let group = self.derived.by_filter.get(&subscription.filter);
        if let Some(group) = group.and_then(|id| self.groups.get_mut(id)) {
            let mut of_client = self
                .derived
                .by_client
                .get(&session.client)
                .into_iter()
                .flatten();
            let known = of_client.find(|id| group.members.contains_key(id));
            if let Some(member) = known.and_then(|id| group.members.get_mut(id)) {
                member.session = Some(session.clone());
                return;
            }
        }
        if subscription.options.qos == QoS::AtMostOnce {
            // It may be suspended, and nothing is queued for it anyway.
            return;
        }
        let at = ShareMemberId {
            stream: NodeIncarnation::default(),
            member: 0,
        };
        let joining = Joining {
            at,
            qos: subscription.options.qos,
            session: Some(session.clone()),
            in_order: subscription.options.in_order,
        };
        self.join(place, &subscription.filter, joining, changed);
        self.part(at, None, changed);
    }
}
