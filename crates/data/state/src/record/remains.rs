//! The remains of an erased message.
//!
//! Deletes, edits and notices of erasures take text away. If they vanished, that text would return,
//! or stay on the devices that have not received them yet. So they lose only their sender and their
//! own text. A push event that also reports other messages loses only its preview. Erasing the
//! remains again changes nothing.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use magpie_codec::{AmendmentKind, Message, MessageProperties};

use super::publish::{PROPERTIES, QOS_MASK, encode_properties};
use super::source::without_preview;
use crate::wire::put_bytes;
use crate::{Archived, ClientId, PartitionId, Position, Publish};

/// The reason why a message is erased. If there are several, the greatest counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ErasedBy {
    /// The erasure of a message whose text it [repeats](crate::Source).
    Source,
    /// The erasure of its sender, which has this position.
    Sender(Position),
    /// An erasure or a delete that names it.
    Id,
    /// Its expiry, or the erasure of its topic or of the message that it edits. Nothing remains.
    Context,
}

/// The effect of erasures on the record of a queued message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecordFate {
    /// It stays as it is.
    Intact,
    /// This record takes its place.
    Reduced(Bytes),
    /// Nothing remains.
    Erased,
}

impl ErasedBy {
    /// The message that readers get in place of the erased one.
    pub fn remains(self, message: &Message) -> Option<Message> {
        if self == Self::Source {
            return without_preview(message);
        }
        if self == Self::Id && message.is_erasure_notice() {
            return Some(message.clone());
        }
        let amendment = message.amendment()?;
        // Erasing an edit by its id asks for the earlier version.
        if self == Self::Context || (self == Self::Id && amendment.kind == AmendmentKind::Edit) {
            return None;
        }
        let pairs = message.properties.as_ref()?.user_properties.iter();
        let reference = pairs.filter(|(name, _)| name.as_str() == amendment.kind.property());
        let properties = MessageProperties {
            expiry_interval_s: message.expiry_interval_s(),
            user_properties: reference.cloned().collect(),
            amendment: Some(amendment),
            ..MessageProperties::default()
        };
        Some(Message {
            properties: Some(Box::new(properties)),
            stamp: message.stamp,
            ..Message::new(message.topic.clone(), Bytes::new())
        })
    }

    /// The [`remains`](Self::remains) of an entry of history, as its flags and its body.
    pub fn archived_remains(self, archived: &Archived<'_>) -> Option<(u8, Vec<u8>)> {
        if !self.may_leave_remains(archived) {
            return None;
        }
        let decoded = archived.decode(PartitionId(0), Position::START).ok()?;
        let remains = self.remains_from(&decoded.publisher, &decoded.message)?;
        let mut body = Vec::new();
        encode_properties(remains.properties.as_deref()?, &mut body);
        put_bytes(&mut body, &remains.payload);
        Some(((archived.flags & QOS_MASK) | PROPERTIES, body))
    }

    /// Spares most erased messages the decoding.
    fn may_leave_remains(self, archived: &Archived<'_>) -> bool {
        self == Self::Source || (self != Self::Context && archived.is_quiet())
    }

    /// A client edits only its user's own messages, which are erased together with the edit.
    fn remains_from(self, publisher: &ClientId, message: &Message) -> Option<Message> {
        self.remains(message)
            .filter(|it| publisher.0.is_empty() || it.edits().is_none())
    }
}

impl RecordFate {
    /// Decides on the bytes of one record.
    pub fn of(record: &Bytes, erased_by: impl FnOnce(&Archived<'_>) -> Option<ErasedBy>) -> Self {
        let Some(archived) = Archived::of_record(record) else {
            return Self::Intact;
        };
        match erased_by(&archived) {
            None => Self::Intact,
            Some(by) if by.may_leave_remains(&archived) => {
                Self::reduce(record, by).unwrap_or(Self::Erased)
            }
            Some(_) => Self::Erased,
        }
    }

    /// Replaces a record by its remains. Returns false if there are none.
    pub fn apply(self, record: &mut Bytes) -> bool {
        match self {
            Self::Intact => {}
            Self::Reduced(remains) => *record = remains,
            Self::Erased => return false,
        }
        true
    }

    fn reduce(record: &Bytes, by: ErasedBy) -> Option<Self> {
        let publish = Publish::decode(&mut record.clone()).ok()?;
        let message = by.remains_from(&publish.client, &publish.message)?;
        if message == *publish.message {
            return Some(Self::Intact);
        }
        let remains = Publish {
            qos: publish.qos,
            published_ms: publish.published_ms,
            ..Publish::from_broker(Arc::new(message))
        };
        let mut out = BytesMut::new();
        remains.encode(&mut out);
        Some(Self::Reduced(out.freeze()))
    }
}
