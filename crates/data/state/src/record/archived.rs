//! A published message as history stores it: without the fields that only the log needs, and without decoding its properties.

use std::sync::Arc;

use bytes::Bytes;
use magpie_codec::{
    AmendmentKind, MENTION_PROPERTY, Message, MessageProperties, QUIET_PROPERTY, QoS, Stamp, Text,
    TopicName,
};

use super::extensions::block_length;
use super::publish::{
    DEDUP, DELETES, EDITS, EXPIRY, KEY, MORE, ORIGINAL, OWNER, PERMITTED, PROPERTIES,
    PUBLISHED_MS_AT, QOS_MASK, RETAIN, SCHEDULED, SENDER, VERIFIED, WAS_SCHEDULED, WITH_KEY,
    decode_properties, encode_properties, published_ms,
};
use crate::wire::{finish, put_bytes, read_bytes, read_client};
use crate::{ClientId, DecodeError, LogMessage, PartitionId, Position, Reach};

/// A flag that only archived messages have: the body ends with the publisher's client id. Since data format 5.
const CLIENT: u8 = 0b0001_0000;
/// The offset of the client id in a record.
const CLIENT_AT: usize = PUBLISHED_MS_AT + 8;

/// The parts of a publish record. `flags` and `body` are part of the stored format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Archived<'a> {
    /// The Topic Name.
    pub topic: &'a [u8],
    /// The time of publication, in Unix milliseconds.
    pub published_ms: u64,
    /// The publisher's user name; empty if it had none.
    pub sender: &'a [u8],
    /// The record's flags for the QoS, RETAIN, and the presence of properties.
    pub flags: u8,
    /// The end of the record: the properties and the payload.
    pub body: &'a [u8],
}

/// The bytes that a publish record spends on its Packet Identifier, its extensions and the digest
/// of its original. Returns `None` if the record is cut off.
pub(crate) fn optional_bytes(record: &[u8]) -> Option<usize> {
    let flags = *record.get(1)?;
    let dedup = if flags & DEDUP == 0 { 0 } else { 10 };
    if flags & MORE == 0 {
        return Some(dedup);
    }
    let (client_length, rest) = record.get(CLIENT_AT..)?.split_first_chunk()?;
    let rest = rest.get(usize::from(u16::from_le_bytes(*client_length)) + dedup..)?;
    let block = block_length(rest)?;
    let original = if rest.get(block)? & ORIGINAL == 0 {
        0
    } else {
        8
    };
    // The second byte of flags follows the block.
    Some(dedup + block + 1 + original)
}

impl<'a> Archived<'a> {
    /// Splits the bytes of exactly one record. Returns `None` if it is no publish.
    pub fn of_record(record: &'a [u8]) -> Option<Self> {
        let published_ms = published_ms(record)?;
        let (flags, rest) = (record[1], &mut &record[CLIENT_AT..]);
        let text = |rest: &mut &'a [u8]| {
            let length = u16::from_le_bytes(rest.split_off(..2)?.try_into().ok()?);
            rest.split_off(..usize::from(length))
        };
        let _client = text(rest)?;
        rest.split_off(..if flags & DEDUP == 0 { 0 } else { 10 })?;
        let more = if flags & MORE == 0 {
            0
        } else {
            rest.split_off(..block_length(rest)?)?;
            *rest.split_off_first()?
        };
        rest.split_off(..if more & KEY == 0 { 0 } else { 24 })?;
        rest.split_off(..if more & ORIGINAL == 0 { 0 } else { 8 })?;
        rest.split_off(
            ..if more & (VERIFIED | SCHEDULED) == 0 {
                0
            } else {
                8
            },
        )?;
        if more & PERMITTED != 0 && *rest.split_off_first()? == WITH_KEY {
            // The key, and then the permit.
            rest.split_off(..32 + 1)?;
        }
        let owner = if more & OWNER == 0 { &[] } else { text(rest)? };
        let sender = if flags & SENDER == 0 {
            owner
        } else {
            text(rest)?
        };
        Some(Self {
            topic: text(rest)?,
            published_ms,
            sender,
            flags: Reach::of_flags(flags).0 as u8 | (flags & (RETAIN | PROPERTIES)),
            body: rest,
        })
    }

    /// Like [`of_record`](Self::of_record), but it keeps the publisher's client id. The body is written to `buffer`.
    pub fn with_client(record: &'a [u8], buffer: &'a mut Vec<u8>) -> Option<Self> {
        let archived = Self::of_record(record)?;
        let client = &record[CLIENT_AT..];
        let length = u16::from_le_bytes([client[0], client[1]]);
        *buffer = [archived.body, &client[..2 + usize::from(length)]].concat();
        Some(Self {
            flags: archived.flags | CLIENT,
            body: buffer,
            ..archived
        })
    }

    /// The `flags` and the `body` of a message that has never been in a log.
    pub fn encode(
        qos: QoS,
        retain: bool,
        properties: &MessageProperties,
        payload: &[u8],
    ) -> (u8, Vec<u8>) {
        let mut flags = qos as u8 | (u8::from(retain) * RETAIN);
        let mut body = Vec::with_capacity(size_of::<u32>() + payload.len());
        if *properties != MessageProperties::default() {
            flags |= PROPERTIES;
            encode_properties(properties, &mut body);
        }
        put_bytes(&mut body, payload);
        (flags, body)
    }

    /// Whether it was published at QoS 0.
    pub const fn is_qos0(&self) -> bool {
        self.flags & QOS_MASK == QoS::AtMostOnce as u8
    }

    /// When its Message Expiry Interval ends, in Unix milliseconds.
    pub fn expires_ms(&self) -> Option<u64> {
        let seconds = self
            .body
            .get(1..)?
            .first_chunk()
            .filter(|_| self.property_flags() & EXPIRY != 0)?;
        Some(
            self.published_ms
                .saturating_add(u64::from(u32::from_le_bytes(*seconds)) * 1000),
        )
    }

    /// The position of the message that it edits.
    pub fn edits(&self) -> Option<Position> {
        self.reference(EDITS)
    }

    /// Whether it edits the message at a position, or is that scheduled message after its publication.
    pub fn is_version_of(&self, position: Position) -> bool {
        self.edits().or_else(|| self.reference(WAS_SCHEDULED)) == Some(position)
    }

    /// The position among its properties, if their flags are of this kind.
    fn reference(&self, kind: u8) -> Option<Position> {
        let flags = Some(self.property_flags()).filter(|it| it & WAS_SCHEDULED == kind)?;
        let original = self
            .body
            .get(if flags & EXPIRY == 0 { 1 } else { 5 }..)?
            .first_chunk()?;
        Some(Position(u64::from_le_bytes(*original)))
    }

    fn property_flags(&self) -> u8 {
        self.body
            .first()
            .filter(|_| self.flags & PROPERTIES != 0)
            .map_or(0, |it| *it)
    }

    /// Whether it is an edit or a delete, or has the user property [`QUIET_PROPERTY`].
    pub fn is_quiet(&self) -> bool {
        if matches!(self.property_flags() & WAS_SCHEDULED, EDITS | DELETES) {
            return true;
        }
        self.properties_with(QUIET_PROPERTY)
            .is_some_and(|it| it.is_quiet())
    }

    /// Whether it mentions this user; `None` if it has no mention at all.
    pub fn mentions(&self, user: &str) -> Option<bool> {
        let properties = self.properties_with(MENTION_PROPERTY)?;
        let mut names = properties.mentions().peekable();
        names.peek()?;
        Some(names.any(|name| name.as_str() == user))
    }

    /// False if it is certainly neither quiet, nor an edit or a delete, even an unverified one.
    #[must_use]
    pub fn may_amend(&self) -> bool {
        self.may_have(QUIET_PROPERTY)
            || self.may_have(AmendmentKind::Edit.property())
            || self.may_have(AmendmentKind::Delete.property())
    }

    /// Decodes its properties, if it has any.
    pub fn properties(&self) -> Option<MessageProperties> {
        if self.flags & PROPERTIES == 0 {
            return None;
        }
        decode_properties(&mut Bytes::copy_from_slice(self.body)).ok()
    }

    /// Decodes the properties only if this user property may be among them.
    fn properties_with(&self, name: &str) -> Option<MessageProperties> {
        self.may_have(name).then(|| self.properties())?
    }

    /// The name is in the body if the user property is, and the search costs less than decoding.
    #[inline]
    fn may_have(&self, name: &str) -> bool {
        self.flags & PROPERTIES != 0
            && self
                .body
                .windows(name.len())
                .any(|it| it == name.as_bytes())
    }

    /// The message, in allocations of its own. The publisher's client id is empty, unless it was [kept](Self::with_client).
    ///
    /// # Errors
    /// Bytes that no version up to this one writes.
    pub fn decode(
        &self,
        partition: PartitionId,
        position: Position,
    ) -> Result<LogMessage, DecodeError> {
        let invalid = || DecodeError::new("message in history", "not valid");
        let text = |bytes| Text::try_from(Bytes::copy_from_slice(bytes)).map_err(|_| invalid());
        let body = &mut Bytes::copy_from_slice(self.body);
        let properties = (self.flags & PROPERTIES != 0).then(|| decode_properties(body));
        let message = Message {
            topic: TopicName::try_from(text(self.topic)?).map_err(|_| invalid())?,
            properties: properties.transpose()?.map(Box::new),
            payload: read_bytes(body, "payload")?,
            stamp: Stamp::new(partition.0, position.0, self.published_ms),
            sender: Some(text(self.sender)?).filter(|sender| !sender.is_empty()),
        };
        let publisher = match self.flags & CLIENT {
            0 => ClientId(Text::default()),
            _ => read_client(body)?,
        };
        finish(body, "message in history")?;
        Ok(LogMessage {
            position,
            publisher,
            qos: QoS::from_u8(self.flags & QOS_MASK).ok_or_else(invalid)?,
            retain: self.flags & RETAIN != 0,
            published_ms: self.published_ms,
            message: Arc::new(message),
        })
    }
}
