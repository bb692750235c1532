//! Application Messages, which the broker routes, shares between sessions and delivers.

use std::fmt;
use std::num::NonZeroU16;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::error::Fault;
use crate::property::{Detail, Properties, PropertyId, PropertyReader, PutProperty};
use crate::sink::Sink;
use crate::{Amendment, IdSuffix, PacketId, QoS, Stamp, Text, TopicName, UserProperties};

/// An Application Message as it is routed. It holds the fields that are the same for every subscriber, and is shared as `Arc<Message>`.
///
/// The fields that differ per delivery are in [`PublishHeader`]. `Debug` shows only the size of the payload.
#[derive(Clone, PartialEq, Eq)]
pub struct Message {
    /// The topic, never an alias.
    pub topic: TopicName,
    /// The payload, opaque to the broker.
    pub payload: Bytes,
    /// The properties that travel with the message; `None` when all have their defaults.
    pub properties: Option<Box<MessageProperties>>,
    /// The message's id and timestamp, if it has a position in a partition's log.
    pub stamp: Option<Stamp>,
    /// The authenticated user name of the publisher. Only the broker sets it.
    pub sender: Option<Text>,
}

/// The properties of a PUBLISH or a Will that belong to the message and not to the packet (section 3.3.2.3).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MessageProperties {
    /// Payload Format Indicator, if there is one. The codec does not look into the payload.
    pub payload_format: Option<PayloadFormat>,
    /// Message Expiry Interval in seconds; `None`: the message does not expire.
    pub expiry_interval_s: Option<u32>,
    /// Describes the payload, for example by a MIME type. MQTT does not interpret it.
    pub content_type: Option<Text>,
    /// The topic to which the receiver should publish its response. It marks the message as a request.
    pub response_topic: Option<TopicName>,
    /// Opaque bytes by which a requester matches a response to its request.
    pub correlation_data: Option<Bytes>,
    /// User properties, in order [MQTT-3.3.2-18].
    pub user_properties: UserProperties,
    /// Present in a verified edit or delete. Only the broker sets it, and no packet has it.
    pub amendment: Option<Amendment>,
    /// Present in a message that was scheduled: the position that it had while it waited. Only the broker sets it, and no packet has it.
    pub scheduled: Option<u64>,
    /// Whether each acknowledgement by a subscriber causes a receipt. Only the broker sets it, and no packet has it.
    pub wants_receipts: bool,
}

/// The declared format of a payload (section 3.3.2.3.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PayloadFormat {
    /// 0: unspecified bytes. This means the same as no indicator, but is still forwarded [MQTT-3.3.2-4].
    Unspecified,
    /// 1: UTF-8.
    Utf8,
}

impl PayloadFormat {
    /// Converts the value of a Payload Format Indicator.
    pub const fn new(is_utf8: bool) -> Self {
        if is_utf8 {
            Self::Utf8
        } else {
            Self::Unspecified
        }
    }
}

/// The fields of a PUBLISH that are specific to one delivery. They complement the shared [`Message`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PublishHeader {
    /// DUP; must be false at QoS 0 [MQTT-3.3.1-2].
    pub dup: bool,
    /// The QoS of this delivery.
    pub qos: QoS,
    /// The RETAIN flag of this packet, which may differ from the publisher's (section 3.3.1.3).
    pub retain: bool,
    /// The Packet Identifier; `Some` exactly at QoS 1 and 2 [MQTT-2.2.1-2].
    pub packet_id: Option<PacketId>,
    /// The Topic Alias and whether the topic is sent with it: `true` sets the alias, `false` uses it. MQTT 5 only.
    pub topic_alias: Option<(NonZeroU16, bool)>,
    /// The Subscription Identifiers of the matching subscriptions, each 1 to [`VARIABLE_INT_MAX`](crate::VARIABLE_INT_MAX).
    pub subscription_ids: SmallVec<[u32; 1]>,
    /// The remaining Message Expiry Interval for this receiver, in seconds. It overrides the message's interval [MQTT-3.3.2-6].
    pub expiry_interval_s: Option<u32>,
    /// If present, the message's [stamp](Message::stamp) is sent as the first User Properties. MQTT 5 only.
    pub id_suffix: Option<IdSuffix>,
    /// The treatment of the user property [`SENDER_PROPERTY`]. MQTT 5 only.
    pub sender: SenderProperty,
}

/// Name of the user property with a message's [sender](Message::sender).
pub const SENDER_PROPERTY: &str = "magpie-sender";

/// Name of the user property that excludes a message, such as a reaction, from unread counts, chat order and push events.
pub const QUIET_PROPERTY: &str = "magpie-quiet";

/// Name of the user property that names a mentioned user. It may repeat.
pub const MENTION_PROPERTY: &str = "magpie-mention";

/// The most mentions of one message. Further ones are ordinary user properties.
pub const MENTIONS_MAX: usize = 50;

/// Name of the user property that says what an erasure has removed, in its notice. Only a broker may write it.
pub const ERASED_PROPERTY: &str = "magpie-erased";

/// Name of the user property with the id of an erasure, in its notice. The erasure covers only earlier messages.
pub const ERASED_UPTO_PROPERTY: &str = "magpie-erased-upto";

/// Name of the user property with which a publisher asks for receipts.
pub const RECEIPT_PROPERTY: &str = "magpie-receipt";

/// How a delivery treats [`SENDER_PROPERTY`]. Publishers may use that name, so a client that relies on it must never see their values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SenderProperty {
    /// It is an ordinary user property.
    #[default]
    AsPublished,
    /// It holds the message's sender, and is absent if there is none.
    Verified,
    /// It is absent.
    Removed,
}

impl Message {
    /// Creates a message without properties, stamp or sender.
    pub const fn new(topic: TopicName, payload: Bytes) -> Self {
        Self {
            topic,
            payload,
            properties: None,
            stamp: None,
            sender: None,
        }
    }

    /// Copies the message into its own allocations, so that it does not keep a read buffer alive.
    pub fn compact(&self) -> Self {
        Self {
            topic: self.topic.compact(),
            payload: Bytes::copy_from_slice(&self.payload),
            properties: self
                .properties
                .as_ref()
                .map(|properties| Box::new(properties.compact())),
            stamp: self.stamp,
            sender: self.sender.as_ref().map(Text::compact),
        }
    }

    /// The Message Expiry Interval in seconds, if it has one.
    #[inline]
    pub fn expiry_interval_s(&self) -> Option<u32> {
        self.properties.as_ref()?.expiry_interval_s
    }

    /// The approximate memory use in bytes. It counts the topic, payload and properties, each of which a publisher can make large.
    #[inline]
    pub fn bytes(&self) -> usize {
        let properties = self.properties.as_deref();
        self.topic.as_str().len()
            + self.payload.len()
            + self.sender.as_ref().map_or(0, |it| it.len())
            + properties.map_or(0, MessageProperties::bytes)
    }
}

impl MessageProperties {
    /// Whether the user property [`QUIET_PROPERTY`] is among them, with any value.
    pub fn is_quiet(&self) -> bool {
        self.user_properties
            .iter()
            .any(|(name, _)| name.as_str() == QUIET_PROPERTY)
    }

    /// The first [`MENTIONS_MAX`] values of [`MENTION_PROPERTY`].
    pub fn mentions(&self) -> impl Iterator<Item = &Text> {
        self.user_properties
            .iter()
            .filter(|(name, _)| name.as_str() == MENTION_PROPERTY)
            .map(|(_, user)| user)
            .take(MENTIONS_MAX)
    }

    /// The approximate memory use in bytes. Even an empty User Property takes memory.
    fn bytes(&self) -> usize {
        let pairs = self.user_properties.iter();
        let of_pair = |(name, value): &(Text, Text)| {
            size_of::<(Text, Text)>() + name.as_str().len() + value.as_str().len()
        };
        size_of::<Self>()
            + self.content_type.as_ref().map_or(0, |it| it.as_str().len())
            + self
                .response_topic
                .as_ref()
                .map_or(0, |it| it.as_str().len())
            + self.correlation_data.as_ref().map_or(0, Bytes::len)
            + pairs.map(of_pair).sum::<usize>()
    }

    /// Copies the properties into their own allocations; see [`Text::compact`].
    pub fn compact(&self) -> Self {
        Self {
            payload_format: self.payload_format,
            expiry_interval_s: self.expiry_interval_s,
            content_type: self.content_type.as_ref().map(Text::compact),
            response_topic: self.response_topic.as_ref().map(TopicName::compact),
            correlation_data: self.correlation_data.as_deref().map(Bytes::copy_from_slice),
            user_properties: self
                .user_properties
                .iter()
                .map(|(name, value)| (name.compact(), value.compact()))
                .collect(),
            amendment: self.amendment,
            scheduled: self.scheduled,
            wants_receipts: self.wants_receipts,
        }
    }

    /// Reads the value of a message property. Returns false if `id` is not a message property.
    pub(crate) fn read(
        &mut self,
        id: PropertyId,
        block: &mut PropertyReader<'_>,
    ) -> Result<bool, Fault> {
        match id {
            PropertyId::PayloadFormatIndicator => {
                let is_utf8 = block.bool()?;
                self.payload_format = Some(PayloadFormat::new(is_utf8));
            }
            PropertyId::MessageExpiryInterval => self.expiry_interval_s = Some(block.values.u32()?),
            // [MQTT-3.3.2-19]
            PropertyId::ContentType => self.content_type = Some(block.values.text()?),
            PropertyId::ResponseTopic => self.response_topic = Some(response_topic(block)?),
            PropertyId::CorrelationData => self.correlation_data = Some(block.values.binary()?),
            PropertyId::UserProperty => block.user_property(&mut self.user_properties)?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Writes all properties except the expiry interval, which a delivery may override.
    pub(crate) fn put_lasting<S: Sink>(&self, sender: SenderProperty, sink: &mut S) {
        // [MQTT-3.3.2-4], [MQTT-3.3.2-15], [MQTT-3.3.2-16], [MQTT-3.3.2-17], [MQTT-3.3.2-18], [MQTT-3.3.2-20]
        if let Some(format) = self.payload_format {
            let indicator = u8::from(format == PayloadFormat::Utf8);
            sink.property_u8(PropertyId::PayloadFormatIndicator, indicator);
        }
        sink.property_text(PropertyId::ContentType, self.content_type.as_ref());
        sink.property_text(
            PropertyId::ResponseTopic,
            self.response_topic.as_ref().map(TopicName::as_text),
        );
        sink.property_binary(PropertyId::CorrelationData, self.correlation_data.as_ref());
        for (name, value) in &self.user_properties {
            if sender == SenderProperty::AsPublished || &**name != SENDER_PROPERTY {
                sink.user_property(name, value);
            }
        }
    }
}

fn response_topic(block: &mut PropertyReader<'_>) -> Result<TopicName, Fault> {
    // [MQTT-3.3.2-13]
    block.values.topic_name().map_err(|fault| match fault.rule {
        "MQTT-3.3.2-2" => Fault::protocol("MQTT-3.3.2-14", "a response topic contains a wildcard"),
        _ => fault,
    })
}

impl Properties for MessageProperties {
    fn put<S: Sink>(&self, _: Detail, sink: &mut S) {
        if let Some(seconds) = self.expiry_interval_s {
            sink.property_u32(PropertyId::MessageExpiryInterval, seconds);
        }
        self.put_lasting(SenderProperty::AsPublished, sink);
    }
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Message")
            .field("topic", &self.topic)
            .field("payload_bytes", &self.payload.len())
            .field("properties", &self.properties)
            .finish()
    }
}
