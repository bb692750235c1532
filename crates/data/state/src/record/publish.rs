//! A published message, as it is stored.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use magpie_access::KeyHash;
use magpie_codec::{
    Amendment, AmendmentKind, Message, MessageProperties, PacketId, PayloadFormat, QoS, Text,
};

use super::encoding::PUBLISH;
use super::{Extensions, Permit, PublishKey, Reach};
use crate::wire::{
    Decoded, Wire, put_bytes, put_count, put_some, put_text, read, read_bytes, read_client,
    read_epoch, read_if, read_packet_id, read_position, read_text, read_topic, read_u8, read_u32,
    read_u64,
};
use crate::{ClientId, DecodeError, Epoch, Position};

/// A published message, as it is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Publish {
    /// The publishing client, for No Local, fencing and QoS 2 deduplication.
    pub client: ClientId,
    /// Epoch of the publishing connection.
    pub epoch: Epoch,
    /// The QoS of the PUBLISH. A record for subscribers has QoS 0 only if it is a will or a
    /// scheduled message.
    pub qos: QoS,
    /// Its RETAIN flag.
    pub retain: bool,
    /// The readers of the record.
    pub reach: Reach,
    /// When the message was accepted, in Unix milliseconds. It is set only once.
    pub published_ms: u64,
    /// Identifies duplicates of a QoS 2 message from a persistent session.
    pub dedup: Option<Dedup>,
    /// The publisher's idempotency key.
    pub key: Option<PublishKey>,
    /// The publisher's user name, for a retained message in data formats 2 and 3. Later messages have a [sender](Message::sender) instead.
    pub owner: Option<Text>,
    /// If a check has replaced the payload: the [digest](crate::partition::retry_digest) of the message as it was sent. The [`key`](Self::key) then
    /// describes that message too.
    pub original: Option<u64>,
    /// The condition on which the message takes effect, if it has one.
    pub condition: Option<Condition>,
    /// Whether history quotas do not apply to its sender.
    pub is_exempt: bool,
    /// The fields since data format 9.
    pub extensions: Extensions,
    /// The Application Message.
    pub message: Arc<Message>,
}

/// A fact that held when a message was accepted, and is checked again before it takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The original of this [edit or delete](Amendment) existed at this position. It must not have been erased since.
    Verified(Position),
    /// This is the scheduled message that was added at this position. It must still be waiting, and stops waiting now.
    Scheduled(Position),
    /// This is a will, whose client must still have the permission. `apply` cannot know that, so
    /// the leader that sends it from the outbox checks and removes this.
    ///
    /// It has the key of the client's certificate, which may be banned by then.
    /// A scheduled message keeps that key in this way too, while it waits.
    Permitted(Permit, Option<KeyHash>),
    /// The leader has [found](crate::partition::Append::refuse_queueable) no memory to queue this
    /// message. It is rejected, unless it repeats one that is stored.
    IndexFull,
}

/// Identifies a QoS 2 PUBLISH among those of its client, so that a redelivery is recognized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dedup {
    /// Incarnation of the session: the epoch of the attach that created it.
    pub session: Epoch,
    /// The PUBLISH's Packet Identifier.
    pub packet_id: PacketId,
}

/// The fields of a [`Publish`] other than its message, borrowed for [`encode_publish`].
#[derive(Debug, Clone, Copy)]
pub struct PublishHead<'a> {
    /// The publishing client, for No Local, fencing and QoS 2 deduplication.
    pub client: &'a ClientId,
    /// Epoch of the publishing connection.
    pub epoch: Epoch,
    /// QoS of the PUBLISH.
    pub qos: QoS,
    /// Its RETAIN flag.
    pub retain: bool,
    /// See [`Publish::reach`].
    pub reach: Reach,
    /// See [`Publish::published_ms`].
    pub published_ms: u64,
    /// See [`Publish::dedup`].
    pub dedup: Option<Dedup>,
    /// See [`Publish::key`].
    pub key: Option<PublishKey>,
    /// See [`Publish::owner`].
    pub owner: Option<&'a Text>,
    /// See [`Publish::original`].
    pub original: Option<u64>,
    /// See [`Publish::condition`].
    pub condition: Option<Condition>,
    /// See [`Publish::is_exempt`].
    pub is_exempt: bool,
    /// See [`Publish::extensions`].
    pub extensions: Extensions,
}

impl PublishHead<'_> {
    /// Whether the record changes the partition's state, so that `apply` must decode it. Its batch must then set
    /// [`has_control`](crate::partition::Append::has_control).
    pub fn must_read(&self, message: &Message) -> bool {
        self.retain
            || self.dedup.is_some()
            || self.has_more()
            || message.expiry_interval_s().is_some()
    }

    /// Whether the record sets or removes the retained message of its topic.
    pub(crate) fn changes_retained(&self) -> bool {
        self.retain && self.reach != Reach::ArchiveOnly
    }

    /// Whether it has a field that release 0.1.0 cannot read.
    pub(super) const fn has_more(&self) -> bool {
        self.key.is_some()
            || self.owner.is_some()
            || self.original.is_some()
            || self.condition.is_some()
            || self.is_exempt
            || !self.extensions.is_empty()
    }
}

pub(super) const QOS_MASK: u8 = 0b0000_0011;
pub(super) const RETAIN: u8 = 0b0000_0100;
pub(super) const PROPERTIES: u8 = 0b0000_1000;
pub(super) const DEDUP: u8 = 0b0001_0000;
pub(super) const RETAIN_ONLY: u8 = 0b0010_0000;
/// A second byte of flags follows the deduplication fields and the [`Extensions`].
pub(super) const MORE: u8 = 0b0100_0000;
/// The sender precedes the topic. Since data format 4. It does not affect the state, so it is no reason to [read](PublishHead::must_read) a batch.
pub(super) const SENDER: u8 = 0b1000_0000;

pub(super) const KEY: u8 = 0b0000_0001;
pub(super) const OWNER: u8 = 0b0000_0010;
pub(super) const ORIGINAL: u8 = 0b0000_0100;
/// These two are followed by the position of the [`Condition`].
pub(super) const VERIFIED: u8 = 0b0000_1000;
pub(super) const SCHEDULED: u8 = 0b0001_0000;
/// This one is followed by the [`Permit`] instead.
pub(super) const PERMITTED: u8 = 0b0010_0000;
/// This one is followed by nothing.
const INDEX_FULL: u8 = 0b0100_0000;
/// Marks a message that [is exempt](Publish::is_exempt).
const EXEMPT: u8 = 0b1000_0000;
/// This is no flag, but a byte that no [`Permit`] has. It and a [`KeyHash`] may precede the permit.
pub(super) const WITH_KEY: u8 = 0x80;

/// The flags of the properties that precede all others, so that they can be read without decoding. The last two are from data format 5.
pub(super) const EXPIRY: u8 = 0b0000_0010;
pub(super) const EDITS: u8 = 0b0100_0000;
pub(super) const DELETES: u8 = 0b1000_0000;
/// Both together mark a message that was scheduled, which is never an edit or a delete. Since data format 6.
pub(super) const WAS_SCHEDULED: u8 = EDITS | DELETES;

/// The flags of the properties that follow those, in this order.
pub(super) const CONTENT_TYPE: u8 = 0b0000_0100;
pub(super) const RESPONSE_TOPIC: u8 = 0b0000_1000;
pub(super) const CORRELATION_DATA: u8 = 0b0001_0000;
/// The two values of the Payload Format Indicator. They are followed by nothing.
const UTF8: u8 = 0b0000_0001;
const UNSPECIFIED: u8 = 0b0010_0000;

/// The offset of the publish time in a record: after the kind, the flags and the epoch.
pub(super) const PUBLISHED_MS_AT: usize = 10;

impl Publish {
    /// A QoS 1 message that the broker itself publishes. It has no time: in an outbox, the leader that sends it sets that.
    pub fn from_broker(message: Arc<Message>) -> Self {
        Self {
            client: ClientId(Text::from_static("")),
            epoch: Epoch::default(),
            qos: QoS::AtLeastOnce,
            retain: false,
            reach: Reach::Subscribers,
            published_ms: 0,
            dedup: None,
            key: None,
            owner: None,
            original: None,
            condition: None,
            is_exempt: false,
            extensions: Extensions::NONE,
            message,
        }
    }

    /// The reverse of [`head`](Self::head).
    pub fn new(head: &PublishHead<'_>, message: Arc<Message>) -> Self {
        let PublishHead {
            client,
            epoch,
            qos,
            retain,
            reach,
            published_ms,
            dedup,
            key,
            owner,
            original,
            condition,
            is_exempt,
            extensions,
        } = *head;
        Self {
            client: client.clone(),
            epoch,
            qos,
            retain,
            reach,
            published_ms,
            dedup,
            key,
            owner: owner.cloned(),
            original,
            condition,
            is_exempt,
            extensions,
            message,
        }
    }

    /// Appends the record's bytes to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        encode_publish(&self.head(), &self.message, out);
    }

    /// When the Message Expiry Interval ends, in Unix milliseconds; `None` if the message has none.
    pub fn expires_ms(&self) -> Option<u64> {
        let seconds = self.message.expiry_interval_s()?;
        Some(self.published_ms.saturating_add(u64::from(seconds) * 1000))
    }

    /// The authenticated user that published it, if that is known.
    pub fn user(&self) -> Option<&Text> {
        self.message.sender.as_ref().or(self.owner.as_ref())
    }

    /// The key of its client's certificate, if this is a will or a scheduled message that has one.
    pub const fn client_key(&self) -> Option<KeyHash> {
        match self.condition {
            Some(Condition::Permitted(_, key)) => key,
            _ => None,
        }
    }

    /// Whether it is the verified delete of another message.
    pub(crate) fn is_delete(&self) -> bool {
        let kind = self.message.amendment().map(|it| it.kind);
        kind == Some(AmendmentKind::Delete)
    }

    /// Everything but the message.
    pub const fn head(&self) -> PublishHead<'_> {
        PublishHead {
            client: &self.client,
            epoch: self.epoch,
            qos: self.qos,
            retain: self.retain,
            reach: self.reach,
            published_ms: self.published_ms,
            dedup: self.dedup,
            key: self.key,
            owner: self.owner.as_ref(),
            original: self.original,
            condition: self.condition,
            is_exempt: self.is_exempt,
            extensions: self.extensions,
        }
    }

    /// Decodes the first record of `buf`, which must be a publish.
    ///
    /// # Errors
    /// As [`Record::decode`](super::Record::decode).
    pub fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        match read_u8(buf, "record kind")? {
            PUBLISH => Self::decode_body(buf),
            _ => Err(DecodeError::new("record kind", "not a publish")),
        }
    }

    pub(super) fn decode_body(buf: &mut Bytes) -> Result<Self, DecodeError> {
        let flags = read_u8(buf, "publish flags")?;
        let (qos, reach) = Reach::of_flags(flags);
        let epoch = read_epoch(buf)?;
        let published_ms = read_u64(buf, "publish time")?;
        let client = read_client(buf)?;
        let dedup = match flags & DEDUP {
            0 => None,
            _ => Some(Dedup {
                session: read_epoch(buf)?,
                packet_id: read_packet_id(buf)?,
            }),
        };
        let (extensions, more) = match flags & MORE {
            0 => (Extensions::NONE, 0),
            _ => (
                Extensions::read_block(buf)?,
                read_u8(buf, "more publish flags")?,
            ),
        };
        let key = match more & KEY {
            0 => None,
            _ => Some(read(buf, "idempotency key")?),
        };
        let original = match more & ORIGINAL {
            0 => None,
            _ => Some(read_u64(buf, "digest of the original")?),
        };
        let condition = match more & (VERIFIED | SCHEDULED | PERMITTED | INDEX_FULL) {
            0 => None,
            INDEX_FULL => Some(Condition::IndexFull),
            PERMITTED => Some(read_permitted(buf)?),
            VERIFIED => Some(Condition::Verified(read_position(buf)?)),
            _ => Some(Condition::Scheduled(read_position(buf)?)),
        };
        let owner = match more & OWNER {
            0 => None,
            _ => Some(read_text(buf, "owner")?),
        };
        let sender = match flags & SENDER {
            0 => None,
            _ => Some(read_text(buf, "sender")?),
        };
        let topic = read_topic(buf, "topic name")?;
        let properties = match flags & PROPERTIES {
            0 => None,
            _ => Some(Box::new(decode_properties(buf)?)),
        };
        let payload = read_bytes(buf, "payload")?;
        let message = Arc::new(Message {
            topic,
            payload,
            properties,
            stamp: None,
            sender,
        });
        Ok(Self {
            client,
            epoch,
            qos,
            retain: flags & RETAIN != 0,
            reach,
            published_ms,
            dedup,
            key,
            owner,
            original,
            condition,
            is_exempt: more & EXEMPT != 0,
            extensions,
            message,
        })
    }
}

fn read_permitted(buf: &mut Bytes) -> Result<Condition, DecodeError> {
    let has_key = buf.first() == Some(&WITH_KEY);
    let marked: Option<(u8, KeyHash)> = read_if(has_key, buf, "client key")?;
    let client_key = marked.map(|(_, key)| key);
    Ok(Condition::Permitted(read(buf, "permit")?, client_key))
}

/// Like [`Publish::encode`], but from borrowed parts. The publish path calls it for every message.
pub fn encode_publish(head: &PublishHead<'_>, message: &Message, out: &mut BytesMut) {
    out.reserve(64 + head.client.0.len() + message.bytes());
    put_publish(head, message, out);
}

/// A whole record, including its kind, as it is nested in other records and in commands.
impl Wire for Publish {
    fn put(&self, out: &mut impl BufMut) {
        put_publish(&self.head(), &self.message, out);
    }

    fn read(buf: &mut Bytes, _: &'static str) -> Decoded<Self> {
        Self::decode(buf)
    }
}

#[inline]
fn put_publish(head: &PublishHead<'_>, message: &Message, out: &mut impl BufMut) {
    put_until_payload(head, message, out);
    out.put_slice(&message.payload);
}

/// Writes all of a record but its payload, which is its end.
#[inline]
pub(super) fn put_until_payload(head: &PublishHead<'_>, message: &Message, out: &mut impl BufMut) {
    let PublishHead {
        client,
        epoch,
        qos,
        retain,
        reach,
        published_ms,
        dedup,
        key,
        owner,
        original,
        condition,
        is_exempt,
        extensions,
    } = head;
    let flag = |set: bool, flag: u8| if set { flag } else { 0 };
    out.put_u8(PUBLISH);
    out.put_u8(
        reach.to_flags(*qos)
            | flag(*retain, RETAIN)
            | flag(dedup.is_some(), DEDUP)
            | flag(head.has_more(), MORE)
            | flag(message.sender.is_some(), SENDER)
            | flag(message.properties.is_some(), PROPERTIES),
    );
    out.put_u64_le(epoch.0);
    out.put_u64_le(*published_ms);
    put_text(out, &client.0);
    if let Some(Dedup { session, packet_id }) = dedup {
        out.put_u64_le(session.0);
        out.put_u16_le(packet_id.number());
    }
    if head.has_more() {
        extensions.put_block(out);
        out.put_u8(
            flag(key.is_some(), KEY)
                | flag(owner.is_some(), OWNER)
                | flag(*is_exempt, EXEMPT)
                | flag(original.is_some(), ORIGINAL)
                | flag(matches!(condition, Some(Condition::Verified(_))), VERIFIED)
                | flag(
                    matches!(condition, Some(Condition::Scheduled(_))),
                    SCHEDULED,
                )
                | flag(
                    matches!(condition, Some(Condition::Permitted(..))),
                    PERMITTED,
                )
                | flag(matches!(condition, Some(Condition::IndexFull)), INDEX_FULL),
        );
    }
    if let Some(key) = key {
        key.put(out);
    }
    if let Some(original) = original {
        out.put_u64_le(*original);
    }
    match condition {
        Some(Condition::Verified(at) | Condition::Scheduled(at)) => out.put_u64_le(at.0),
        Some(Condition::Permitted(permit, client_key)) => {
            put_some(out, client_key.map(|key| (WITH_KEY, key)).as_ref());
            permit.put(out);
        }
        Some(Condition::IndexFull) | None => {}
    }
    if let Some(owner) = owner {
        put_text(out, owner);
    }
    if let Some(sender) = &message.sender {
        put_text(out, sender);
    }
    put_text(out, message.topic.as_str());
    if let Some(properties) = &message.properties {
        encode_properties(properties, out);
    }
    put_count(out, message.payload.len());
}

/// The publish time of a record, in Unix milliseconds; `None` if it is no publish.
pub fn published_ms(record: &[u8]) -> Option<u64> {
    let at = record.get(PUBLISHED_MS_AT..PUBLISHED_MS_AT + 8)?;
    is_publish(record).then(|| at.try_into().map(u64::from_le_bytes).ok())?
}

/// Sets the publish time of a record that [is a publish](is_publish).
pub(crate) fn stamp(record: &mut [u8], published_ms: u64) {
    record[PUBLISHED_MS_AT..PUBLISHED_MS_AT + 8].copy_from_slice(&published_ms.to_le_bytes());
}

/// Whether the bytes of a record are those of a publish.
pub(crate) fn is_publish(record: &[u8]) -> bool {
    record.first() == Some(&PUBLISH)
}

/// Appends the properties of a message.
pub(crate) fn encode_properties(properties: &MessageProperties, out: &mut impl BufMut) {
    let MessageProperties {
        payload_format,
        expiry_interval_s,
        content_type,
        response_topic,
        correlation_data,
        user_properties,
        amendment,
        scheduled,
        // The record has it among its extensions, which history and sinks do not copy.
        wants_receipts: _,
    } = properties;
    let reference = match amendment {
        Some(it) if it.kind == AmendmentKind::Edit => Some((EDITS, it.original)),
        Some(it) => Some((DELETES, it.original)),
        None => scheduled.map(|it| (WAS_SCHEDULED, it)),
    };
    let flag = |set: bool, flag: u8| if set { flag } else { 0 };
    out.put_u8(
        flag(*payload_format == Some(PayloadFormat::Utf8), UTF8)
            | flag(
                *payload_format == Some(PayloadFormat::Unspecified),
                UNSPECIFIED,
            )
            | flag(expiry_interval_s.is_some(), EXPIRY)
            | flag(content_type.is_some(), CONTENT_TYPE)
            | flag(response_topic.is_some(), RESPONSE_TOPIC)
            | flag(correlation_data.is_some(), CORRELATION_DATA)
            | reference.map_or(0, |it| it.0),
    );
    if let Some(expiry) = expiry_interval_s {
        out.put_u32_le(*expiry);
    }
    if let Some((_, position)) = reference {
        out.put_u64_le(position);
    }
    if let Some(content_type) = content_type {
        put_text(out, content_type);
    }
    if let Some(topic) = response_topic {
        put_text(out, topic.as_str());
    }
    if let Some(data) = correlation_data {
        put_bytes(out, data);
    }
    out.put_u32_le(u32::try_from(user_properties.len()).expect("bounded by the packet size"));
    for (name, value) in user_properties {
        put_text(out, name);
        put_text(out, value);
    }
}

/// The reverse of [`encode_properties`].
pub(crate) fn decode_properties(buf: &mut Bytes) -> Result<MessageProperties, DecodeError> {
    let flags = read_u8(buf, "property flags")?;
    let has = |flag: u8| flags & flag != 0;
    let mut properties = MessageProperties {
        payload_format: (has(UTF8) || has(UNSPECIFIED)).then(|| PayloadFormat::new(has(UTF8))),
        ..MessageProperties::default()
    };
    if has(EXPIRY) {
        properties.expiry_interval_s = Some(read_u32(buf, "message expiry")?);
    }
    if flags & WAS_SCHEDULED == WAS_SCHEDULED {
        properties.scheduled = Some(read_u64(buf, "position of the scheduled message")?);
    } else if flags & (EDITS | DELETES) != 0 {
        let kind = if flags & EDITS == 0 {
            AmendmentKind::Delete
        } else {
            AmendmentKind::Edit
        };
        properties.amendment = Some(Amendment {
            kind,
            original: read_u64(buf, "position of the original")?,
        });
    }
    if has(CONTENT_TYPE) {
        properties.content_type = Some(read_text(buf, "content type")?);
    }
    if has(RESPONSE_TOPIC) {
        properties.response_topic = Some(read_topic(buf, "response topic")?);
    }
    if has(CORRELATION_DATA) {
        properties.correlation_data = Some(read_bytes(buf, "correlation data")?);
    }
    let count = read_u32(buf, "user properties")?;
    for _ in 0..count {
        let name = read_text(buf, "user property")?;
        properties
            .user_properties
            .push((name, read_text(buf, "user property")?));
    }
    Ok(properties)
}
