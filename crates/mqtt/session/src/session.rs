//! The Session State, which can outlive a Network Connection.

use std::collections::HashMap;

use magpie_codec::{PacketId, QoS, SubscriptionOptions, TopicFilter};

use crate::inflight::{Inflight, Step};
use crate::packet_ids::PacketIds;
use crate::subscription_memory::subscription_bytes;
use crate::{Published, Token};

/// The state that the server keeps for one client between connections (section 4.1).
///
/// [`Answer::Attached`](crate::Answer::Attached) passes it to the connection, and [`Connection::into_session`](crate::Connection::into_session) returns
/// it. It does not contain queued messages: the node keeps those, and tracks their delivery by token. After the connection closes, the node must pass in
/// again each delivery that is neither in [`inflight`](Self::inflight) nor was reported as [`Delivered`](crate::Output::Delivered).
#[derive(Debug, Default)]
pub struct Session {
    /// Deliveries that the client has not acknowledged.
    pub(crate) inflight: Inflight,
    /// The ids of accepted QoS 2 PUBLISH packets that await PUBREL, as far as this session has seen them.
    pub(crate) received: PacketIds,
    pub(crate) subscriptions: HashMap<TopicFilter, SubscriptionState>,
    /// The estimated memory of `subscriptions` in all tables of a node.
    pub(crate) subscription_bytes: usize,
    pub(crate) expiry_s: u32,
}

/// A subscription that the node granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SubscriptionState {
    /// The subscription options, with the granted QoS.
    pub options: SubscriptionOptions,
    /// The MQTT 5 Subscription Identifier.
    pub id: Option<u32>,
}

/// A QoS 1 or 2 delivery from an earlier connection, which [`Session::restore`] resumes.
#[derive(Debug, Clone)]
pub struct Restored {
    /// The Packet Identifier under which it was sent. At QoS 2, it is durably bound to the message.
    pub packet_id: PacketId,
    /// The node's identifier for the message.
    pub token: Token,
    /// The progress of the delivery.
    pub stage: RestoredStage,
}

/// The progress of a [`Restored`] delivery.
#[derive(Debug, Clone)]
pub enum RestoredStage {
    /// The client may or may not have the message, so it is resent.
    Published(Published),
    /// The client's PUBREC is stored durably (QoS 2 only), so PUBREL is resent.
    Released,
}

/// A QoS 1 or 2 delivery that the client has not fully acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unacknowledged {
    /// The id under which it was sent.
    pub packet_id: PacketId,
    /// The token of the delivery.
    pub token: Token,
    /// The QoS of the delivery: 1 or 2.
    pub qos: QoS,
    /// The progress of the delivery.
    pub stage: Stage,
}

/// The progress of an [`Unacknowledged`] delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The PUBLISH was sent, but the client may not have received it.
    Published,
    /// The node has stored the client's PUBREC (QoS 2 only), so only PUBREL must be resent.
    Released,
}

impl Session {
    /// Rebuilds the Session State of a client whose last connection may have been on another node.
    ///
    /// `inflight` is in the order of first transmission. Packet Identifiers must be unique; if one occurs twice, the first delivery wins. The client's
    /// accepted but unreleased QoS 2 PUBLISH packets are not included, because the partitions store them.
    pub fn restore(
        expiry_s: u32,
        subscriptions: impl IntoIterator<Item = (TopicFilter, SubscriptionState)>,
        inflight: Vec<Restored>,
    ) -> Self {
        let mut session = Self {
            subscriptions: subscriptions.into_iter().collect(),
            expiry_s,
            ..Self::default()
        };
        let filters = session.subscriptions.keys();
        session.subscription_bytes = filters.map(subscription_bytes).sum();
        for Restored {
            packet_id,
            token,
            stage,
        } in inflight
        {
            let published = match stage {
                RestoredStage::Published(published) => Some(published),
                RestoredStage::Released => None,
            };
            session.inflight.restore(packet_id, token, published);
        }
        session
    }

    /// Adds, replaces or, with `None`, removes a subscription.
    pub(crate) fn set_subscription(
        &mut self,
        filter: &TopicFilter,
        state: Option<SubscriptionState>,
    ) {
        let before = match state {
            Some(state) => self.subscriptions.insert(filter.clone(), state),
            None => self.subscriptions.remove(filter),
        };
        let bytes = subscription_bytes(filter);
        self.subscription_bytes += state.map_or(0, |_| bytes);
        self.subscription_bytes -= before.map_or(0, |_| bytes);
    }

    /// Returns the unacknowledged deliveries in the order in which they were sent. Released ones are in the order of their PUBREC.
    ///
    /// The node may rely on this list. A QoS 2 delivery whose Packet Identifier is not durably bound was never sent and is omitted, and one whose PUBREC
    /// is not stored yet counts as published. While requests are pending, the stored state may be ahead of this list. A stored binding that is neither
    /// listed nor complete must also be resumed, after the others.
    pub fn inflight(&self) -> impl ExactSizeIterator<Item = Unacknowledged> {
        let mut entries = self.inflight.in_order();
        entries.retain(|entry| entry.step() != Step::Unbound);
        entries.into_iter().map(|entry| Unacknowledged {
            packet_id: entry.packet_id,
            token: entry.token,
            qos: entry.qos(),
            stage: match entry.step() {
                Step::Unbound | Step::Waiting | Step::Published | Step::Received => {
                    Stage::Published
                }
                Step::Released => Stage::Released,
            },
        })
    }

    /// Marks the deliveries that have begun so far, for [`has_sent`](Self::has_sent).
    pub fn identify_deliveries(&self) -> u64 {
        self.inflight.boundary()
    }

    /// Whether the client's application can have all deliveries before a boundary: each was sent on this connection, at QoS 2 with its PUBREL.
    pub fn has_sent(&self, boundary: u64) -> bool {
        self.inflight.has_sent(boundary)
    }

    /// How long to keep the session after its connection closes, in seconds. 0 means not at all, and `u32::MAX` means forever.
    pub fn expiry_s(&self) -> u32 {
        self.expiry_s
    }

    /// The granted subscription with this filter, if any.
    pub fn subscription(&self, filter: &TopicFilter) -> Option<&SubscriptionState> {
        self.subscriptions.get(filter)
    }

    /// The granted subscriptions, in arbitrary order.
    pub fn subscriptions(
        &self,
    ) -> impl ExactSizeIterator<Item = (&TopicFilter, &SubscriptionState)> {
        self.subscriptions.iter()
    }

    /// Whether a delivery has this packet id.
    pub fn is_inflight(&self, packet_id: PacketId) -> bool {
        self.inflight.get(packet_id).is_some()
    }

    /// The message of an unacknowledged delivery, unless the client has confirmed its receipt.
    pub fn published(&self, packet_id: PacketId) -> Option<&Published> {
        self.inflight.get(packet_id)?.published()
    }

    /// The number of unacknowledged QoS 1 and 2 deliveries.
    pub fn inflight_len(&self) -> usize {
        self.inflight.len()
    }

    /// The number of accepted QoS 2 PUBLISH packets that await PUBREL. It excludes those from the earlier connections of a restored session.
    pub fn received_len(&self) -> usize {
        self.received.len()
    }

    /// Whether the session is persistent.
    pub(crate) fn is_durable(&self) -> bool {
        self.expiry_s > 0
    }

    /// Frees the memory that a burst allocated.
    pub(crate) fn shrink(&mut self) {
        self.inflight.shrink();
        self.received.shrink();
    }
}
