//! Derives the QoS, RETAIN flag, Subscription Identifiers and expiry of a delivery from the matching subscriptions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use magpie_codec::{Message, QoS};
use magpie_session::{Delivery, PublishTime, SubscriptionState};
use magpie_state::{LogMessage, StoredSubscription};
use smallvec::SmallVec;

use crate::origin::Origin;
use crate::overlap;

/// The matching subscriptions of one client, merged. A message is queued once; [`Inbox::copies_of`](crate::Inbox::copies_of) may split it when it is sent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Grant {
    /// The highest among the subscriptions.
    pub qos: QoS,
    /// Whether any of them keeps the publisher's RETAIN flag.
    pub retain_as_published: bool,
    /// The Subscription Identifiers of those that have one.
    pub ids: SmallVec<[u32; 1]>,
    /// The subscriptions themselves, one per identifier, if several have one.
    pub overlapping: Option<Arc<Vec<SubscriptionState>>>,
}

impl Grant {
    /// Merges subscriptions; `None` if there are none.
    pub fn of(subscriptions: impl IntoIterator<Item = SubscriptionState>) -> Option<Self> {
        let mut merged: Option<Self> = None;
        let subscriptions: SmallVec<[_; 4]> = subscriptions.into_iter().collect();
        for &SubscriptionState { options, id } in &subscriptions {
            let grant = merged.get_or_insert_default();
            // [MQTT-3.3.4-2], [MQTT-3.3.4-3], [MQTT-3.3.4-4], [MQTT-3.3.5-1 v3.1.1]
            grant.qos = grant.qos.max(options.qos);
            grant.retain_as_published |= options.retain_as_published;
            grant.ids.extend(id);
        }
        let mut merged = merged?;
        if merged.ids.len() > 1 {
            merged.overlapping = overlap::by_identifier(&subscriptions);
        }
        Some(merged)
    }

    /// The delivery of a stored message. `qos` is not always the grant's: a share group or an earlier connection may have fixed it.
    pub fn delivery(self, item: &LogMessage, qos: QoS, origin: Origin, now: Now) -> Delivery {
        // [MQTT-3.3.1-8 v3.1.1]
        let is_retained = matches!(origin, Origin::Retained(..));
        Delivery {
            message: Arc::clone(&item.message),
            qos,
            // [MQTT-3.3.1-12], [MQTT-3.3.1-13]
            retain: is_retained || (item.retain && self.retain_as_published),
            subscription_ids: self.ids,
            overlapping: self.overlapping,
            token: origin.into(),
            expires_at: now.expiry_of(&item.message, item.published_ms),
            published: PublishTime::from_ms(item.published_ms),
        }
    }
}

/// One moment on both clocks of the node.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// The monotonic clock, which the session uses.
    pub instant: Instant,
    /// The later reading of cluster time, in Unix milliseconds, by which messages expire.
    pub wall_ms: u64,
}

impl Now {
    /// When a message that was accepted at `published_ms` expires, if ever. One with an interval of 0 has a second to reach the clients that are
    /// connected.
    pub fn expiry_of(self, message: &Message, published_ms: u64) -> Option<Instant> {
        let seconds = message.properties.as_ref()?.expiry_interval_s?;
        let expires_ms = published_ms.saturating_add(u64::from(seconds.max(1)) * 1000);
        let left = Duration::from_millis(expires_ms.saturating_sub(self.wall_ms));
        self.instant.checked_add(left)
    }
}

pub(crate) const fn state_of(stored: &StoredSubscription) -> SubscriptionState {
    SubscriptionState {
        options: stored.options,
        id: stored.id,
    }
}
