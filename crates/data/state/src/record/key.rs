//! The stored form of a publisher's idempotency key.

use bytes::BytesMut;
use magpie_codec::{Message, MessageProperties};
use sha2::{Digest as _, Sha256};

use super::publish::encode_properties;
use crate::ClientId;
use crate::wire::layout;

/// An idempotency key, by which a retry is recognized. Its scope is one publisher and one topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PublishKey {
    /// Digest of publisher, topic and key.
    pub name: [u8; 16],
    /// Digest of the message. Using the same key for a different message is an error.
    pub content: u64,
}

layout! { struct PublishKey { name, content } }

impl PublishKey {
    /// Computes the digests, which are part of the stored format.
    pub fn new(publisher: &ClientId, key: &str, retain: bool, message: &Message) -> Self {
        let mut name = Sha256::new();
        // The HTTP API publishes for many senders, without a client id.
        let sender = message.sender.as_deref().filter(|_| publisher.0.is_empty());
        for part in [publisher.0.as_str(), message.topic.as_str(), key]
            .into_iter()
            .chain(sender)
        {
            name.update((part.len() as u64).to_le_bytes());
            name.update(part);
        }
        Self {
            name: first(&name.finalize()),
            content: content_digest(retain, &message.payload, message.properties.as_deref()),
        }
    }

    /// The same key with a digest that leaves out the Message Expiry Interval, which clients count down before they retry.
    #[must_use]
    pub fn without_expiry(self, retain: bool, message: &Message) -> Self {
        let properties = message.properties.as_deref();
        let Some(properties) = properties.filter(|it| it.expiry_interval_s.is_some()) else {
            return self;
        };
        let others = MessageProperties {
            expiry_interval_s: None,
            ..properties.clone()
        };
        let others = Some(&others).filter(|it| **it != MessageProperties::default());
        Self {
            content: content_digest(retain, &message.payload, others),
            ..self
        }
    }
}

fn content_digest(retain: bool, payload: &[u8], properties: Option<&MessageProperties>) -> u64 {
    let mut content = Sha256::new();
    content.update([u8::from(retain)]);
    content.update((payload.len() as u64).to_le_bytes());
    content.update(payload);
    if let Some(properties) = properties {
        let mut bytes = BytesMut::new();
        // A retry is compared as it was sent, before it is verified.
        let as_sent = properties.amendment.map(|_| MessageProperties {
            amendment: None,
            ..properties.clone()
        });
        encode_properties(as_sent.as_ref().unwrap_or(properties), &mut bytes);
        content.update(&bytes);
    }
    u64::from_le_bytes(first(&content.finalize()))
}

fn first<const N: usize>(digest: &[u8]) -> [u8; N] {
    *digest
        .first_chunk()
        .expect("a digest of 32 bytes is longer")
}
