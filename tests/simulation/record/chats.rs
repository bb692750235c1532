//! What users did and saw in [the chat](crate::plan::CHAT).

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{At, MessageId, Record, Span};
use crate::plan::{CHAT, USERS};

impl Record {
    /// The user whom a message mentions. Every third original of the chat does, if it can have
    /// properties.
    pub(crate) fn mentioned(&self, id: MessageId) -> Option<usize> {
        let message = self.message(id);
        let is_v5 = |(device, _): (usize, usize)| self.plan.profile(device).is_v5;
        let can_mention = self.plan.has_chats()
            && message.topic == CHAT
            && message.amendment.is_none()
            && (message.is_by_backend || message.publisher.is_some_and(is_v5));
        (can_mention && id.0 % 3 == 1).then_some(id.0 / 3 % USERS)
    }
}

/// A change of a marker, unless it was refused.
pub(crate) struct MarkerRequest {
    pub(crate) user: usize,
    /// `None` for a backend.
    pub(crate) device: Option<usize>,
    pub(crate) read: Option<u64>,
    pub(crate) is_muted: Option<bool>,
    pub(crate) span: Span,
}

/// A device's chat list.
pub(crate) struct ChatView {
    pub(crate) device: usize,
    /// An index into [`Record::connections`](super::Record::connections).
    pub(crate) connection: usize,
    pub(crate) span: Span,
    pub(crate) row: Option<ChatRow>,
}

pub(crate) struct ChatRow {
    pub(crate) read: u64,
    pub(crate) is_muted: bool,
    pub(crate) unread: usize,
    pub(crate) mentions: usize,
    pub(crate) more: bool,
    pub(crate) newest: Option<MessageId>,
    pub(crate) newest_edit: Option<MessageId>,
    pub(crate) has_blank_edit: bool,
}

/// The notice that a marker has moved.
pub(crate) struct ChatNotice {
    pub(crate) device: usize,
    pub(crate) read: u64,
}

/// A user that a push event has named.
pub(crate) struct MemberPush {
    pub(crate) user: usize,
    pub(crate) newest: MessageId,
    pub(crate) position: u64,
    /// The position of the user's mention.
    pub(crate) mention: Option<u64>,
    pub(crate) at: At,
}

/// Ids of one topic compare by this, also after a restore to more partitions.
pub(crate) fn position_of(id: &str) -> u64 {
    id.parse::<magpie_codec::MessageId>()
        .expect("an id")
        .parts()
        .1
}

/// A device's cache beside a fresh read.
pub(crate) struct CacheReport {
    pub(crate) user: usize,
    /// When its last catch-up began.
    pub(crate) caught_up: At,
    /// The cached and the fresh row.
    pub(crate) rows: (Option<Value>, Option<Value>),
    pub(crate) cached: BTreeSet<MessageId>,
    pub(crate) fresh: BTreeSet<MessageId>,
    /// Without those before the cached range.
    pub(crate) fresh_in_range: BTreeSet<MessageId>,
    /// The messages that the cache or the fresh read shows without an edit.
    pub(crate) unedited: BTreeSet<MessageId>,
    /// Whether a list has told the device to start over.
    pub(crate) was_reset: bool,
    /// The members' joins and markers as the notices of a watch have left them, and as a new watch
    /// has them.
    pub(crate) members: Option<(Markers, Markers)>,
}

/// By user name.
type Markers = BTreeMap<String, Value>;
