//! The node's inputs to a [`Connection`](crate::Connection): answers to its requests, and messages for the client.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use magpie_codec::{Message, QoS, ReasonCode};
use smallvec::SmallVec;

use crate::Session;

/// The node's answer to a request in [`Output`](crate::Output).
#[derive(Debug)]
pub enum Answer {
    /// Answers `Authenticate` and `AuthenticateOn`. `Ok` accepts the client, with the final Authentication Data if enhanced authentication has any. The
    /// code of a refusal goes into CONNACK, or into DISCONNECT after a re-authentication.
    Authenticated(Result<Option<Bytes>, ReasonCode>),
    /// Answers `AuthenticateOn`, or `Authenticate` if the client named a method: the client must respond to this data with AUTH.
    Challenge(Option<Bytes>),
    /// Answers `Attach`: this is now the client's only connection.
    Attached {
        /// The number of this attachment, which is higher than all earlier ones of the client.
        epoch: u64,
        /// The client's stored Session State; `None` after a clean start. CONNACK sets Session Present exactly if there is one [MQTT-3.2.2-2],
        /// [MQTT-3.2.2-3], and its unacknowledged packets are resent.
        session: Option<Box<Session>>,
    },
    /// Answers `Attach`: the client cannot attach now, or not on this node. The code goes into CONNACK.
    AttachRefused(ReasonCode),
    /// Answers `Publish`: the message is accepted (`Ok`), or definitely refused (`Err`, with an error code). MQTT 3 cannot report a refusal, so the
    /// connection is closed instead of reporting a false success. A code below 0x80 in `Ok`, such as [`ReasonCode::NoMatchingSubscribers`], is passed on.
    Published(Result<ReasonCode, ReasonCode>),
    /// Answers `Publish`: the message is refused with this Reason Code and Reason String, and a retry would be refused too.
    PublishDenied(ReasonCode, magpie_codec::Text),
    /// The same, but a retry may succeed.
    PublishFailed(ReasonCode, &'static str),
    /// Answers `Publish`: this attempt is refused, with this Reason String, but the node cannot tell whether an earlier one is stored. So the retry of a
    /// QoS 2 message closes the connection: after a refusal, its client could publish the message a second time.
    PublishUnavailable(magpie_codec::Text),
    /// Another answer, with the Reason String for the CONNACK, SUBACK, UNSUBACK or DISCONNECT in which it reports a failure.
    Explained(Box<(Self, magpie_codec::Text)>),
    /// Answers `Publish`: the message is stored at this position, which identifies it in the cluster. A client that requested ids receives its id.
    PublishedAt {
        /// The number of the partition.
        partition: u16,
        /// The position in the partition's log.
        position: u64,
    },
    /// Answers `Publish`: the outcome is unknown. The connection is closed without an acknowledgement, so that the client retries.
    PublishUnknown,
    /// Answers `Release`: the Packet Identifier is released.
    Released,
    /// Answers `Bind`: the binding is stored durably.
    Bound,
    /// Answers `Received`: the client's PUBREC is stored durably.
    ReceivedStored,
    /// Answers `Subscribe` with the granted QoS or an error for each subscription, in order. Messages that are committed from now on reach the
    /// subscription.
    Subscribed(Vec<ReasonCode>),
    /// Answers `Unsubscribe` with 0x00, 0x11 or an error for each filter, in order.
    Unsubscribed(Vec<ReasonCode>),
}

/// The node's identifier for a delivery, such as the message's position in its partition's log. It is opaque to the session.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token {
    /// The number of the partition.
    pub partition: u16,
    /// The position in the partition's log.
    pub position: u64,
    /// The share group membership that the message was dispatched to, or 0 for none.
    pub join_id: u64,
    /// Distinguishes the copies of one message.
    pub copy: u32,
}

/// A message for the client. Pass it in only while [`Connection::can_accept`](crate::Connection::can_accept) is true.
#[derive(Debug, Clone)]
pub struct Delivery {
    /// The message, shared with all other receivers.
    pub message: Arc<Message>,
    /// The QoS of this delivery: the lower of the message's QoS and the subscription's [MQTT-3.8.4-8].
    pub qos: QoS,
    /// The RETAIN flag of this delivery, after Retain As Published [MQTT-3.3.1-12], [MQTT-3.3.1-13].
    pub retain: bool,
    /// The identifiers of all matching subscriptions that have one.
    pub subscription_ids: SmallVec<[u32; 1]>,
    /// The matching subscriptions, if several have identifiers. The node may turn them into
    /// [copies](crate::Connection::handle_copies); the session does not read this.
    pub overlapping: Option<Arc<Vec<crate::SubscriptionState>>>,
    /// The node's identifier for the message, which [`Output::Delivered`](crate::Output::Delivered) returns. It is unused at QoS 0.
    pub token: Token,
    /// When the message expires, if ever. The PUBLISH carries the seconds that remain when it is sent.
    pub expires_at: Option<Instant>,
    /// The node corrects `expires_at` by this time when it passes the message in; the session does
    /// not read it.
    pub published: PublishTime,
}

/// The time at which a message was accepted. It has 48 bits, which last for 8,900 years and fit
/// into the padding of a [`Delivery`].
#[derive(Debug, Clone, Copy, Default)]
pub struct PublishTime([u8; 6]);

impl PublishTime {
    /// Converts Unix milliseconds.
    #[inline]
    pub const fn from_ms(ms: u64) -> Self {
        let [low @ .., _, _] = ms.to_le_bytes();
        Self(low)
    }

    /// In Unix milliseconds.
    pub fn ms(self) -> u64 {
        let mut bytes = [0; 8];
        bytes[..6].copy_from_slice(&self.0);
        u64::from_le_bytes(bytes)
    }
}
