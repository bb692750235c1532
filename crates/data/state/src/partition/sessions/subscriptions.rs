//! Adds, replaces and removes the subscriptions of persistent sessions.

use magpie_codec::TopicFilter;

use super::super::Changed;
use super::session::Subscription;
use super::{Sessions, Superseded, key};
use crate::partition::limits::memory::Headroom;
use crate::{ClientId, Epoch, Inflight, StoredSubscription, Version};

/// The reason why not all subscriptions of a record were stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum SubscribeError {
    /// The client has a newer connection. Nothing has changed.
    Superseded,
    /// The new filters exceed the ceiling of memory, and none of them is stored. The others are replaced.
    MemoryFull,
}

impl From<Superseded> for SubscribeError {
    fn from(_: Superseded) -> Self {
        Self::Superseded
    }
}

/// Whether the client's session is this incarnation, and has a subscription with this filter.
pub fn is_subscribed(sessions: &Sessions, client: &str, session: Epoch, filter: &str) -> bool {
    let known = sessions.table.get(client);
    known.is_some_and(|it| it.incarnation == session && it.position_of(filter).is_ok())
}

impl Sessions {
    pub(in super::super) fn subscribe(
        &mut self,
        client: &ClientId,
        epoch: Epoch,
        subscriptions: &[StoredSubscription],
        headroom: Headroom,
        changed: &mut Changed,
    ) -> Result<(), SubscribeError> {
        let number = self.table.find_attached(client, epoch)?;
        self.add_subscriptions(number, subscriptions, headroom, changed)
    }

    /// Changes the subscriptions of an offline session. Fails if a connection is attached, or the session has another incarnation.
    pub(in super::super) fn subscribe_offline(
        &mut self,
        client: &ClientId,
        incarnation: Epoch,
        subscriptions: &[StoredSubscription],
        ended: &[TopicFilter],
        headroom: Headroom,
        changed: &mut Changed,
    ) -> Result<(), SubscribeError> {
        let number = self.table.find(&client.0).ok_or(Superseded)?;
        let session = self.table.at(number);
        if session.attachment.is_some() || session.incarnation != incarnation {
            return Err(SubscribeError::Superseded);
        }
        let added = self.add_subscriptions(number, subscriptions, headroom, changed);
        self.end_subscriptions(number, ended, changed);
        added
    }

    /// Stores subscriptions of the client or the HTTP API.
    fn add_subscriptions(
        &mut self,
        number: u32,
        sent: &[StoredSubscription],
        headroom: Headroom,
        changed: &mut Changed,
    ) -> Result<(), SubscribeError> {
        let session = self.table.at(number);
        let accepted = sent.iter().filter_map(|sent| {
            Some(StoredSubscription {
                basis: session.basis_for(sent)?,
                ..sent.clone()
            })
        });
        let mut accepted: Vec<_> = accepted.collect();
        let is_known = |it: &StoredSubscription| session.position_of(it.filter.as_str()).is_ok();
        let new = accepted.iter().filter(|it| !is_known(it));
        let more = new.map(|it| {
            Subscription::memory_of_new(it.filter.as_str(), it.since.len(), &self.weights)
        });
        let fits = !session.is_persistent || headroom.admits(more.sum());
        accepted.retain(|it| fits || is_known(it));
        self.put_subscriptions(number, &accepted, headroom, changed);
        fits.then_some(()).ok_or(SubscribeError::MemoryFull)
    }

    pub(super) fn put_subscriptions(
        &mut self,
        number: u32,
        subscriptions: &[StoredSubscription],
        headroom: Headroom,
        changed: &mut Changed,
    ) {
        let session = self.table.at_mut(number);
        if !session.is_persistent || subscriptions.is_empty() {
            return;
        }
        changed.insert(key(&session.client));
        let mut room = if self.version >= Version::EARLIER_SUBSCRIPTIONS {
            session.room_for_earlier(headroom)
        } else {
            0
        };
        let mut all = std::mem::take(&mut session.subscriptions).into_vec();
        for stored in subscriptions {
            let mut new = Subscription::new(stored);
            let at = all.binary_search_by(|it| it.filter.cmp(&new.filter));
            if let Ok(at) = at {
                new.earlier = all[at].take_earlier(stored, &mut room);
            }
            if let Ok(at) = at
                && (all[at].options.qos > magpie_codec::QoS::AtMostOnce
                    || !new.earlier.is_empty()
                    || new.options.qos == magpie_codec::QoS::AtMostOnce)
            {
                // [MQTT-3.8.4-4], [MQTT-3.8.4-3 v3.1.1]: a replacement loses no message. At QoS 0, none was queued.
                new.since = std::mem::take(&mut all[at].since);
            }
            if new.holds_messages() {
                self.interest.add(&stored.filter, number);
            } else {
                self.interest.remove(&stored.filter, number);
            }
            match at {
                // [MQTT-3.8.4-3]
                Ok(at) => all[at] = new,
                Err(at) => all.insert(at, new),
            }
        }
        session.subscriptions = all.into();
    }

    pub(in super::super) fn unsubscribe(
        &mut self,
        client: &ClientId,
        epoch: Epoch,
        filters: &[TopicFilter],
        inflight: &[Inflight],
        changed: &mut Changed,
    ) -> Result<(), Superseded> {
        let number = self.table.find_attached(client, epoch)?;
        if self.table.at(number).is_persistent && !inflight.is_empty() {
            changed.insert(key(&client.0));
            self.enter_inflight(number, inflight);
        }
        self.end_subscriptions(number, filters, changed);
        Ok(())
    }

    /// Ends subscriptions for the client or the HTTP API. Those of topic memberships stay.
    fn end_subscriptions(&mut self, number: u32, filters: &[TopicFilter], changed: &mut Changed) {
        let session = self.table.at(number);
        let mut filters = filters.to_vec();
        filters.retain(|filter| {
            let known = session.subscription(filter.as_str());
            known.is_some_and(|it| !it.basis.is_membership())
        });
        self.remove_subscriptions(number, &filters, changed);
    }

    pub(super) fn remove_subscriptions(
        &mut self,
        number: u32,
        filters: &[TopicFilter],
        changed: &mut Changed,
    ) {
        let session = self.table.at_mut(number);
        let mut all = std::mem::take(&mut session.subscriptions).into_vec();
        for filter in filters {
            if let Ok(at) = all.binary_search_by(|it| (*it.filter).cmp(filter.as_str())) {
                all.remove(at);
                self.interest.remove(filter, number);
                changed.insert(key(&session.client));
            }
        }
        session.subscriptions = all.into();
        session.forget_ended_replays();
    }
}
