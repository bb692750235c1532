//! Marks the messages of a batch for which the index of queued messages has no memory left.
//!
//! The index is built outside `apply`, so the leader decides before it proposes. It cannot drop a
//! record, because the batch's ordinals must stay, and only `apply` knows whether a message is the
//! retry of one that is stored.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use magpie_codec::{ERASED_PROPERTY, Message, TopicName};

use super::queueable::{Sender, next_message};
use crate::partition::Append;
use crate::{Condition, Publish, Reach};

/// A message that would enter the index.
#[derive(Debug, Clone, Copy)]
pub struct IndexRequest<'a> {
    /// The message's topic.
    pub topic: &'a TopicName,
    /// Its publisher.
    pub sender: &'a Sender,
    /// Whether it clears a retained message. This is set only in a second request, after a refusal.
    pub is_clearing: bool,
}

impl Append {
    /// Makes the partition reject the queueable messages that `admits` refuses. Returns their number.
    ///
    /// Outbox records, scheduled messages that are due, deletes and the messages of erasures always pass.
    pub fn refuse_queueable(&mut self, mut admits: impl FnMut(IndexRequest<'_>) -> bool) -> u32 {
        if self.stream.is_outbox() {
            return 0;
        }
        let mut rest = self.records.clone();
        let mut rewritten = BytesMut::new();
        let mut copied = 0;
        let mut refused = 0;
        for _ in 0..self.count {
            let start = self.records.len() - rest.len();
            let (topic, sender) = match next_message(&mut rest, Reach::is_queueable) {
                Ok(Some((topic, _, sender))) => (topic, sender),
                Ok(None) => continue,
                // A batch that is not read in `apply` was not checked, and must stay as it is.
                Err(_) => return 0,
            };
            let request = |is_clearing| IndexRequest {
                topic: &topic,
                sender: &sender,
                is_clearing,
            };
            if admits(request(false)) {
                continue;
            }
            let Ok(publish) = Publish::decode(&mut self.records.slice(start..)) else {
                return 0;
            };
            let is_clearing = publish.retain && publish.message.payload.is_empty();
            if is_exempt(&publish) || (is_clearing && admits(request(true))) {
                continue;
            }
            rewritten.extend_from_slice(&self.records[copied..start]);
            marked(publish).encode(&mut rewritten);
            copied = self.records.len() - rest.len();
            refused += 1;
        }
        if refused == 0 {
            return 0;
        }
        rewritten.extend_from_slice(&self.records[copied..]);
        let marked = Self {
            has_control: true,
            records: rewritten.freeze(),
            ..self.clone()
        };
        // From now on `apply` decodes every record, and an unreadable one would stop all replicas.
        if marked.check().is_err() {
            return 0;
        }
        *self = marked;
        refused
    }
}

fn is_exempt(publish: &Publish) -> bool {
    let properties = publish.message.properties.iter();
    let mut pairs = properties.flat_map(|it| &it.user_properties);
    let is_of_erasure = publish.client.0.is_empty()
        && (publish.message.amendment().is_some()
            || pairs.any(|(name, _)| &**name == ERASED_PROPERTY));
    is_of_erasure
        || publish.is_delete()
        || matches!(publish.condition, Some(Condition::Scheduled(_)))
}

fn marked(mut publish: Publish) -> Publish {
    publish.condition = Some(Condition::IndexFull);
    // A retry is recognized by the digest of its content. Other messages need not fill the log.
    if publish.dedup.is_none() && publish.key.is_none() {
        let topic = publish.message.topic.clone();
        publish.message = Arc::new(Message::new(topic, Bytes::new()));
    }
    publish
}
