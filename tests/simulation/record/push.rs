//! Push events and their withdrawals, as the auditor has received them.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{At, MessageId, Record, position_of};

/// A push event or a withdrawal.
pub(crate) struct PushEvent {
    pub(crate) topic: String,
    /// The position of its `id`.
    pub(crate) position: u64,
    /// The message with that id; `None` if neither the preview nor a subscriber has shown which.
    pub(crate) message: Option<MessageId>,
    pub(crate) preview: Preview,
    pub(crate) senders: BTreeMap<String, u64>,
    pub(crate) has_more_senders: bool,
    /// The positions in `mentions`.
    pub(crate) mentions: Vec<u64>,
    /// Its users or client ids.
    pub(crate) names: BTreeSet<String>,
    pub(crate) at: At,
    /// When the connection that has received it began.
    pub(crate) connected: At,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Preview {
    Absent,
    Blank,
    /// The text of this message or edit.
    Of(MessageId),
}

impl PushEvent {
    pub(crate) fn new(record: &Record, event: &Value, connection: usize) -> Self {
        let text = |it: &Value| it.as_str().expect("a string").to_owned();
        let positions = |field: &str| {
            let ids = event[field].as_object().into_iter().flatten();
            BTreeMap::from_iter(ids.map(|(name, id)| (name.clone(), position_of(&text(id)))))
        };
        let (topic, position) = (text(&event["topic"]), position_of(&text(&event["id"])));
        let preview = match event["payload"].as_str() {
            None => Preview::Absent,
            Some("") => Preview::Blank,
            Some(it) => Preview::Of(MessageId::of_preview(it.as_bytes()).expect("a preview")),
        };
        let message = match preview {
            Preview::Of(id) => {
                let edit = record.message(id).amendment.as_ref();
                Some(edit.filter(|it| !it.deletes).map_or(id, |it| it.original))
            }
            Preview::Absent | Preview::Blank => record.stored_at(&topic, position),
        };
        let users = event["users"].as_array().into_iter().flatten().map(text);
        let clients = event["clients"].as_object().into_iter().flatten();
        Self {
            topic,
            position,
            message,
            preview,
            senders: positions("senders"),
            has_more_senders: event["more_senders"] == true,
            mentions: positions("mentions").into_values().collect(),
            names: users.chain(clients.map(|it| it.0.clone())).collect(),
            at: At::now(),
            connected: record.connections[connection].span.sent,
        }
    }

    /// Whether any of its ids has this position.
    pub(crate) fn has(&self, position: u64) -> bool {
        let mut others = self.senders.values().chain(&self.mentions);
        self.position == position || others.any(|it| *it == position)
    }
}

impl Record {
    /// The latest message that a subscriber has seen at a position. A lossy restore reuses them.
    pub(crate) fn stored_at(&self, topic: &str, position: u64) -> Option<MessageId> {
        let found = self.messages.iter().rposition(|it| {
            it.topic == topic && it.id.as_deref().map(position_of) == Some(position)
        });
        found.map(MessageId)
    }
}
