//! Encodes and decodes the packets of MQTT 3.1, 3.1.1 and 5.0.
//!
//! One packet model serves all three versions: a field that an older version lacks has its MQTT 5 default. This crate knows the wire format and every rule
//! that a single packet can violate. It knows no socket, clock, task or session, so the session decides whether a packet may arrive *now*. On the data
//! path, it is the first step (bytes to packet) and the last (packet to bytes).

mod amendment;
#[cfg(any(test, feature = "arbitrary"))]
pub mod arbitrary;
mod decoder;
mod encoder;
mod error;
mod fixed_header;
mod message;
mod oversized;
mod overtaking;
mod packet;
mod packet_id;
mod property;
mod qos;
mod reader;
mod reason;
mod role;
mod sink;
mod stamp;
mod text;
mod topic_filter;
mod topic_name;
mod version;

#[cfg(test)]
mod tests;

pub use amendment::{Amendment, AmendmentKind};
pub use decoder::{Decoder, Limits};
pub use encoder::{encode, encode_publish, encode_publish_head, publish_bytes};
pub use error::{DecodeError, EncodeError};
pub use message::{
    ERASED_PROPERTY, ERASED_UPTO_PROPERTY, MENTION_PROPERTY, MENTIONS_MAX, Message,
    MessageProperties, PayloadFormat, PublishHeader, QUIET_PROPERTY, RECEIPT_PROPERTY,
    SENDER_PROPERTY, SenderProperty,
};
pub use oversized::{Oversized, PassedOver};
pub use overtaking::Overtaking;
pub use packet::{
    Ack, AckProperties, Auth, AuthProperties, ConnAck, ConnAckProperties, Connect,
    ConnectProperties, Disconnect, DisconnectProperties, Packet, PacketType, Publish,
    RetainHandling, SubAck, Subscribe, SubscriptionOptions, UnsubAck, Unsubscribe, Will,
};
pub use packet_id::PacketId;
pub use qos::QoS;
pub use reason::ReasonCode;
pub use role::Role;
pub use stamp::{
    ID_PROPERTY, IdScheme, IdSuffix, IdText, MessageId, NotAnId, PartitionSplit, Stamp,
    TIME_PROPERTY,
};
pub use text::{Text, TextError};
pub use topic_filter::TopicFilter;
pub use topic_name::{TopicError, TopicName};
pub use version::ProtocolVersion;

/// User properties in the order in which they were sent; a name may occur more than once [MQTT-3.1.3-10].
pub type UserProperties = Vec<(Text, Text)>;

/// The largest value of a Variable Byte Integer, which limits the Remaining Length and the Subscription Identifier.
pub const VARIABLE_INT_MAX: u32 = 268_435_455;
