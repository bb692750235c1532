//! The actions that a [`Connection`](crate::Connection) asks its driver to perform.

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use magpie_codec::{
    Message, Packet, PacketId, ProtocolVersion, PublishHeader, QoS, ReasonCode,
    SubscriptionOptions, Text, TopicFilter, TopicName, Will,
};

use crate::{CloseCause, Ticket, Token};

/// One action for the driver. The driver must execute outputs in the order in which it polls them.
///
/// An output with a [`Ticket`] is a request to the node. [`Connection::handle_answer`](crate::Connection::handle_answer) accepts the answers in any order
/// and at any later time, and the driver continues in the meantime. The client's acknowledgement is sent only after the answer.
#[derive(Debug, PartialEq, Eq)]
pub enum Output {
    /// Encode the packet for [`version`](crate::Connection::version) and write it. If it exceeds the client's limit
    /// ([`packet_bytes_max`](crate::Connection::packet_bytes_max)), the codec omits the Reason String and User Properties.
    Send(Packet),
    /// Write a PUBLISH to the client.
    Deliver {
        /// The fields that are specific to this delivery.
        header: PublishHeader,
        /// The message, which all receivers share.
        message: Arc<Message>,
    },
    /// Authenticate the client. Answer: [`Answer::Authenticated`](crate::Answer::Authenticated).
    Authenticate {
        /// The ticket to return with the answer.
        ticket: Ticket,
        /// The credentials from CONNECT.
        credentials: Box<Credentials>,
    },
    /// Process the client's AUTH, the next step of the method that its CONNECT named (section 4.12). Answer:
    /// [`Answer::Challenge`](crate::Answer::Challenge) or [`Answer::Authenticated`](crate::Answer::Authenticated).
    AuthenticateOn {
        /// The ticket to return with the answer.
        ticket: Ticket,
        /// Authentication Data.
        data: Option<Bytes>,
        /// True if this AUTH starts a re-authentication, false if it continues an exchange.
        begins: bool,
    },
    /// Make this the client's only connection in the cluster, and find its session. Answer: [`Answer::Attached`](crate::Answer::Attached) or
    /// [`Answer::AttachRefused`](crate::Answer::AttachRefused).
    Attach {
        /// The ticket to return with the answer.
        ticket: Ticket,
        /// The client and the session options that it requests.
        attach: Box<Attach>,
    },
    /// Publish an Application Message from the client.
    Publish {
        /// The ticket to return with [`Answer::Published`](crate::Answer::Published) or [`Answer::PublishUnknown`](crate::Answer::PublishUnknown). `None`
        /// at QoS 0, which has no answer.
        ticket: Option<Ticket>,
        /// The QoS that the client chose.
        qos: QoS,
        /// Whether to retain the message. It is never set if [`Limits::retain_available`](crate::Limits::retain_available) is false.
        retain: bool,
        /// The Packet Identifier at QoS 2, which identifies a duplicate on a later connection of the session.
        packet_id: Option<PacketId>,
        /// The Packet Identifier of the acknowledgement, at QoS 1 as well as 2. It is only for observers.
        answered_as: Option<PacketId>,
        /// The message.
        message: Arc<Message>,
    },
    /// An MQTT 3 client has sent a PUBLISH that exceeds a limit, which its protocol can neither
    /// announce nor report. Answer: [`Answer::Published`](crate::Answer::Published), with `Ok` to
    /// acknowledge the dropped message, or with `Err` to close the connection once the earlier
    /// messages are acknowledged.
    OverLimit {
        /// The ticket to return with the answer. `None` at QoS 0, which has no answer.
        ticket: Option<Ticket>,
        /// The QoS that the client chose.
        qos: QoS,
        /// The Topic Name.
        topic: TopicName,
        /// Packet Too Large, or Topic Name Invalid for too many levels.
        reason: ReasonCode,
    },
    /// The client has released this QoS 2 Packet Identifier, so a later PUBLISH with it is a new message. Answer:
    /// [`Answer::Released`](crate::Answer::Released). This is requested only for persistent or resumed sessions; the ids of other sessions end with the
    /// connection.
    Release {
        /// The ticket to return with the answer.
        ticket: Ticket,
        /// The id of the PUBLISH.
        packet_id: PacketId,
        /// Whether this connection, or the [`Session`](crate::Session) that it started with, has seen the PUBLISH. If not, an earlier connection of the
        /// session may have, so the node must release the id wherever it may be stored.
        known: bool,
    },
    /// Durably bind the QoS 2 [`Delivery`](crate::Delivery) with this token to this Packet Identifier, so that a connection that resumes the session sends
    /// it under the same id. This replaces an earlier binding of the id, whose delivery is complete. Answer: [`Answer::Bound`](crate::Answer::Bound),
    /// after which the PUBLISH is sent. This is requested only for persistent sessions.
    Bind {
        /// The ticket to return with the answer.
        ticket: Ticket,
        /// The Packet Identifier that the PUBLISH will carry.
        packet_id: PacketId,
        /// The token of the delivery.
        token: Token,
    },
    /// Durably record that the client has the message bound to this Packet Identifier. A connection that resumes the session then sends PUBREL, and not
    /// the message [MQTT-4.3.3-5]. Answer: [`Answer::ReceivedStored`](crate::Answer::ReceivedStored), after which PUBREL is sent. This is requested only
    /// for persistent sessions.
    Received {
        /// The ticket to return with the answer.
        ticket: Ticket,
        /// The id of the PUBREC.
        packet_id: PacketId,
        /// The token of the delivery.
        token: Token,
    },
    /// Create or replace subscriptions. Answer: [`Answer::Subscribed`](crate::Answer::Subscribed).
    Subscribe {
        /// The ticket to return with the answer.
        ticket: Ticket,
        /// At least one subscription, in the client's order. If a filter occurs twice, the last occurrence wins.
        subscriptions: Vec<Subscription>,
    },
    /// Remove subscriptions. Answer: [`Answer::Unsubscribed`](crate::Answer::Unsubscribed).
    Unsubscribe {
        /// The ticket to return with the answer.
        ticket: Ticket,
        /// At least one filter, in the client's order.
        filters: Vec<TopicFilter>,
    },
    /// The result of a [`SubscriptionChange`](crate::SubscriptionChange). It is not emitted if the connection closes first.
    SubscriptionChanged {
        /// The number that the caller passed with the change.
        number: u32,
        /// Whether anything changed, or the reason for the refusal.
        outcome: Result<bool, ReasonCode>,
    },
    /// The client has accepted a message whose publisher [wants receipts](Message::wants_receipts), with its first PUBACK or PUBREC. This
    /// precedes the delivery's [`Received`](Self::Received) and [`Delivered`](Self::Delivered).
    Receipt {
        /// The token of the delivery.
        token: Token,
        /// The message.
        message: Arc<Message>,
    },
    /// The client has answered the message of a share group with an error. [`Delivered`](Self::Delivered) follows.
    Refusal {
        /// The token of the delivery.
        token: Token,
        /// The client's reason code.
        reason: ReasonCode,
        /// The message.
        message: Arc<Message>,
        /// When the message expires.
        expires_at: Option<Instant>,
    },
    /// A QoS 1 or 2 [`Delivery`](crate::Delivery) has ended, and its slot in the window is free. This is emitted exactly once per delivery, unless the
    /// connection closes first.
    Delivered {
        /// The token of the delivery.
        token: Token,
        /// How the delivery ended.
        outcome: Outcome,
    },
    /// An event to count, and perhaps to log once.
    Note(Note),
    /// Write the queued packets, close the socket, and release the node's resources for this connection. Pending tickets no longer need an answer. This is
    /// always the last output.
    Close {
        /// Why the connection ended.
        cause: CloseCause,
        /// Whether the Will Message is discarded: after DISCONNECT with 0x00 [MQTT-3.14.4-3], or if an attached client is refused before CONNACK.
        /// Otherwise, if the client was attached, the Will Message from `Attach` is due after its Will Delay Interval or at the end of the session, unless
        /// the client reconnects first [MQTT-3.1.2-8].
        will_discarded: bool,
        /// How long to keep the session from now on, in seconds, capped at [`Limits::session_expiry_s_max`](crate::Limits::session_expiry_s_max). It is 0
        /// if the client was never attached.
        session_expiry_s: u32,
    },
}

/// The credentials that a client presented. `Debug` shows neither the password nor the Authentication Data.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The client's protocol version.
    pub version: ProtocolVersion,
    /// The Client Identifier that the client sent, or the one that it will be assigned.
    pub client_id: Text,
    /// User Name.
    pub username: Option<Text>,
    /// Password.
    pub password: Option<Bytes>,
    /// The Authentication Method of enhanced authentication, which replaces the password. It is never empty.
    pub method: Option<Text>,
    /// The first Authentication Data of the method's exchange.
    pub data: Option<Bytes>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("version", &self.version)
            .field("client_id", &self.client_id)
            .field("username", &self.username)
            .field("has_password", &self.password.is_some())
            .field("method", &self.method)
            .finish()
    }
}

/// A client's request to attach to this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attach {
    /// The Client Identifier, which is never empty.
    pub client_id: Text,
    /// Whether the id was derived from [`Connection::new`](crate::Connection::new)'s `connection_id`, so that no other client can have it.
    pub assigned: bool,
    /// Clean Start: the node must discard an existing session.
    pub clean_start: bool,
    /// How long to keep the session after the connection closes, in seconds, capped at
    /// [`Limits::session_expiry_s_max`](crate::Limits::session_expiry_s_max). 0 means not at all, and `u32::MAX` means forever.
    pub session_expiry_s: u32,
    /// The Will Message of this connection [MQTT-3.1.2-7], copied out of the read buffer. It replaces that of the previous connection, even if it is
    /// `None`.
    pub will: Option<Box<Will>>,
}

/// One filter of a SUBSCRIBE that passed the session's checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subscription {
    /// The filter.
    pub filter: TopicFilter,
    /// The subscription options, with the QoS capped at [`Limits::qos_max`](crate::Limits::qos_max).
    pub options: SubscriptionOptions,
    /// The MQTT 5 Subscription Identifier to send with each message.
    pub id: Option<u32>,
    /// Whether the session has this subscription already: its options and id are replaced, no message is lost
    /// [MQTT-3.8.4-4], and Retain Handling 1 sends nothing.
    pub replaces: bool,
    /// The starting point of a replay, if the filter had the prefix `$from/<start>/`.
    pub from: Option<Text>,
}

/// How a QoS 1 or 2 delivery ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The client sent PUBACK or PUBCOMP.
    Acknowledged,
    /// The client answered with this error; the message is not sent again.
    Refused(ReasonCode),
    /// The packet exceeded the client's Maximum Packet Size, and was discarded as if it had been sent [MQTT-3.1.2-25].
    TooLarge,
    /// Its Message Expiry Interval passed before it was sent [MQTT-3.3.2-5].
    Expired,
}

/// An event for counters and logs. It does not affect the packets that are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Note {
    /// An MQTT 3 client set RETAIN on a PUBLISH, but retaining is not available. The message is published without the flag.
    RetainIgnored,
    /// An MQTT 3 client set Will Retain, but retaining is not available. The Will Message will be published without the flag.
    WillRetainIgnored,
    /// An initial subscription was refused. The client is accepted without it.
    SubscriptionRefused(ReasonCode),
    /// A `$queue/` filter joins no share group, because it has No Local or comes from a bridge.
    QueueWithNoLocal,
    /// A `$queue/` filter joins no share group, because it is an initial subscription.
    QueueFromCredentials,
    /// A SUBSCRIBE has a `magpie-order` that is not understood, and is granted without it.
    UnknownOrder,
    /// A QoS 0 delivery exceeded the client's Maximum Packet Size, and was dropped [MQTT-3.1.2-25].
    QoS0TooLarge,
    /// A QoS 0 delivery had expired, and was dropped [MQTT-3.3.2-5].
    QoS0Expired,
    /// The client acknowledged a Packet Identifier that is not in use. This happens after a lost acknowledgement.
    UnknownPacketId,
}
