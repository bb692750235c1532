//! Keeps the subscriptions of persistent sessions in step with their user's topic memberships.
//!
//! A session receives every change that commits after its connection has registered it, in order, through the outbox of the user's partition. Its connection
//! adds the older memberships at CONNECT. Changes that were still in that outbox then are applied on top, and end in the same state.

use magpie_codec::{QoS, RetainHandling, SubscriptionOptions, Text, TopicFilter};

use super::super::Changed;
use super::session::{Session, Subscription};
use super::{Sessions, Superseded, key};
use crate::partition::limits::memory::Headroom;
use crate::{
    Basis, ClientId, Epoch, MembershipChange, PartitionId, Position, StoredSubscription,
    TopicMembership, any_covering, partitions_of,
};

impl Sessions {
    /// The owners of the persistent ones among `limit` sessions, and the `from` for the next call.
    pub fn persistent_owners(&self, from: u32, limit: usize) -> (Vec<Text>, Option<u32>) {
        let mut sessions = self.table.iter_from(from);
        let persistent = sessions
            .by_ref()
            .take(limit)
            .filter(|(_, it)| it.is_persistent);
        let owners = persistent.filter_map(|(_, it)| it.owner()).collect();
        (owners, sessions.next().map(|(number, _)| number))
    }

    /// Applies a change to all persistent sessions of its user, attached or not.
    pub(in super::super) fn membership_changed(
        &mut self,
        change: &MembershipChange,
        since: &[(PartitionId, Position)],
        revision: Position,
        changed: &mut Changed,
    ) {
        let filter = &change.filter;
        for number in self.owners.persistent_sessions(&change.user) {
            let session = self.table.at_mut(number);
            if let Some(attachment) = &mut session.attachment {
                attachment.membership_revision = revision;
                changed.insert(key(&session.client));
            }
            let known = session.subscription(filter.as_str());
            magpie_failpoint::case!(
                "a join reaches an offline session",
                session.attachment.is_none() && known.is_none() && change.options.is_some()
            );
            match change.options.map(|options| options.qos) {
                // Repeating a join also reactivates a subscription that was suspended.
                Some(qos) if known.is_some_and(|it| it.is_active_membership(qos)) => {}
                Some(qos) => {
                    let new = member_subscription(known, filter, qos, since.to_vec());
                    self.put_subscriptions(number, &[new], Headroom::UNLIMITED, changed);
                }
                None if known.is_some_and(|it| it.basis.is_membership()) => {
                    self.remove_subscriptions(number, std::slice::from_ref(filter), changed);
                    self.remove_uncovered(number, changed);
                }
                None => {}
            }
        }
    }

    /// Adds a membership to those persistent sessions of its user that lack it after a restore.
    pub(in super::super) fn restore_membership(
        &mut self,
        membership: &TopicMembership,
        changed: &mut Changed,
    ) {
        let filter = &membership.filter;
        let qos = membership.options.qos;
        for number in self.owners.persistent_sessions(&membership.user) {
            let known = self.table.at(number).subscription(filter.as_str());
            if known.is_none_or(|it| !it.basis.is_membership()) {
                let new = member_subscription(known, filter, qos, membership.start.since.to_vec());
                self.put_subscriptions(number, &[new], Headroom::UNLIMITED, changed);
            }
        }
    }

    /// The number of a connection's session; `None` if that has received a change above `revision`.
    pub(in super::super) fn synchronizable(
        &self,
        client: &ClientId,
        epoch: Epoch,
        revision: Position,
    ) -> Result<Option<u32>, Superseded> {
        let number = self.table.find_attached(client, epoch)?;
        let attachment = self.table.at(number).attachment.as_ref();
        let is_current = attachment.is_some_and(|it| it.membership_revision <= revision);
        Ok(is_current.then_some(number))
    }

    /// Applies a [`Synchronize`](crate::TopicMembershipRecord::Synchronize) record.
    pub(in super::super) fn synchronize(
        &mut self,
        number: u32,
        memberships: &[(TopicFilter, QoS)],
        covered: &[TopicFilter],
        since: &[(PartitionId, Position)],
        changed: &mut Changed,
    ) {
        let partitions = self.partitions;
        let since_of = |filter: &TopicFilter| {
            let matched = partitions_of(filter, partitions);
            let found = matched.filter_map(|of| since.binary_search_by_key(&of, |it| it.0).ok());
            found.map(|at| since[at]).collect::<Vec<_>>()
        };
        let session = self.table.at_mut(number);
        changed.insert(key(&session.client));
        let mut left = Vec::new();
        for subscription in session.subscriptions.iter_mut() {
            let filter = subscription.topic_filter();
            if memberships
                .binary_search_by(|(it, _)| it.cmp(&filter))
                .is_ok()
            {
                continue;
            }
            match (subscription.basis, covered.binary_search(&filter).is_ok()) {
                (Basis::Membership(_), _) => left.push(filter),
                (Basis::Own, true) => {
                    // Its queued messages may be from before the user's membership.
                    for (partition, position) in since_of(&filter) {
                        subscription.start_after(partition, position);
                    }
                    subscription.basis = Basis::Covered;
                }
                (_, true) => {}
                (_, false) => subscription.basis = Basis::Own,
            }
        }
        let new = memberships.iter().filter_map(|(filter, qos)| {
            let known = session.subscription(filter.as_str());
            let is_current = known.is_some_and(|it| it.basis == Basis::Membership(*qos));
            let since = (!is_current).then(|| since_of(filter))?;
            // Positions are missing if the session was current when it was loaded. The change that makes it current again is in the outbox.
            let is_complete = since.len() == partitions_of(filter, partitions).count();
            is_complete.then(|| member_subscription(known, filter, *qos, since))
        });
        let new: Vec<_> = new.collect();
        self.put_subscriptions(number, &new, Headroom::UNLIMITED, changed);
        self.remove_subscriptions(number, &left, changed);
        self.remove_uncovered(number, changed);
    }

    /// Applies a [`Started`](crate::TopicMembershipRecord::Started) record.
    pub(in super::super) fn memberships_started(
        &mut self,
        client: &ClientId,
        epoch: Epoch,
        revision: Position,
        started: &[StoredSubscription],
        changed: &mut Changed,
    ) -> Result<(), Superseded> {
        if let Some(number) = self.synchronizable(client, epoch, revision)? {
            // The connection may have read a join that is still in the outbox.
            let session = self.table.at(number);
            let missing = started.iter().filter_map(|it| {
                let known = session.subscription(it.filter.as_str());
                let qos = it.options.qos;
                let is_stored = known.is_some_and(|known| known.is_active_membership(qos));
                (!is_stored).then(|| member_subscription(known, &it.filter, qos, it.since.clone()))
            });
            let missing: Vec<_> = missing.collect();
            self.put_subscriptions(number, &missing, Headroom::UNLIMITED, changed);
        }
        let number = self.table.find_attached(client, epoch)?;
        let session = self.table.at_mut(number);
        changed.insert(key(&session.client));
        for it in started {
            if let Ok(at) = session.position_of(it.filter.as_str()) {
                for (partition, position) in &it.since {
                    session.subscriptions[at].start_after(*partition, *position);
                }
            }
        }
        Ok(())
    }

    /// Removes the client's own subscriptions that no remaining membership allows.
    fn remove_uncovered(&mut self, number: u32, changed: &mut Changed) {
        let session = self.table.at(number);
        let all = session.subscriptions.iter();
        let uncovered = all.filter(|it| it.basis == Basis::Covered && !session.covers(&it.filter));
        let uncovered: Vec<_> = uncovered.map(Subscription::topic_filter).collect();
        self.remove_subscriptions(number, &uncovered, changed);
    }
}

impl Session {
    /// Whether one of the session's memberships matches all topics of `filter`.
    fn covers(&self, filter: &str) -> bool {
        let is_membership = |it: &Subscription| it.basis.is_membership();
        any_covering(&self.subscriptions, |it| &it.filter, filter, is_membership)
    }

    /// The basis with which to store a subscription that a connection or the HTTP API sends. Only a membership change makes or ends a
    /// [`Basis::Membership`]. Returns `None` if it relies on a membership that has ended meanwhile.
    pub(super) fn basis_for(&self, sent: &StoredSubscription) -> Option<Basis> {
        let filter = sent.filter.as_str();
        match (self.subscription(filter).map(|it| it.basis), sent.basis) {
            (Some(known @ Basis::Membership(_)), _) => Some(known),
            (_, Basis::Own) => Some(Basis::Own),
            _ => self.covers(filter).then_some(Basis::Covered),
        }
    }
}

impl Subscription {
    fn is_active_membership(&self, qos: QoS) -> bool {
        self.basis == Basis::Membership(qos) && self.stored().suspended_qos().is_none()
    }
}

/// The subscription for a membership. It keeps the other options of the one that it replaces, and asks for no retained messages.
fn member_subscription(
    known: Option<&Subscription>,
    filter: &TopicFilter,
    qos: QoS,
    since: Vec<(PartitionId, Position)>,
) -> StoredSubscription {
    let options = known.map(|it| it.options).unwrap_or_default();
    let keeps_queue = options.qos.min(qos) > QoS::AtMostOnce;
    StoredSubscription {
        filter: filter.clone(),
        options: SubscriptionOptions {
            qos,
            retain_handling: if known.is_some() && keeps_queue {
                options.retain_handling
            } else {
                RetainHandling::DoNotSend
            },
            ..options
        },
        id: known.and_then(|it| it.id),
        since,
        basis: Basis::Membership(qos),
    }
}
