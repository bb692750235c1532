//! The share groups' part of a [restore](crate::partition::Restore).

use magpie_codec::QoS;

use super::group::Fate;
use super::{Joining, ShareGroups, ShareMemberId};
use crate::partition::Changed;
use crate::{Epoch, NodeLife, Position, ShareSession, StoredSubscription};

impl ShareGroups {
    /// Returns every assigned message to its group, also at QoS 2: its member has forgotten the Packet Identifier.
    ///
    /// A member may belong to a later Session than the restored one, and would then refuse that Session's joins. So each counts as the oldest
    /// until a subscription [claims](Self::restore_member) it.
    pub(in crate::partition) fn restore(&mut self, changed: &mut Changed) {
        for group in self.groups.values_mut() {
            for it in group.members.values_mut().flat_map(|it| &mut it.session) {
                (it.session, it.epoch) = (Epoch::default(), Epoch::default());
            }
            let members: Vec<_> = group.members.values().map(|it| (it.id, it.at)).collect();
            for (member, at) in members {
                group.let_go(member, at, &mut self.derived, changed, |_, _| Fate::Returns);
            }
        }
    }

    /// Makes a Session an offline member. A membership that the group has for its client, of whichever Session, becomes this Session's;
    /// otherwise one begins at `place`.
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
            life: NodeLife::default(),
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
