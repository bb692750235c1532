//! The cursor up to which a partition has published the push events for its topics.
//!
//! The leader composes the events, because they depend on other partitions' sessions and on the ACL. One command moves the cursor and puts
//! the events into the outbox, so each event is published exactly once, whichever leader continues.

use bytes::Bytes;
use magpie_codec::TopicName;

use crate::partition::{Changed, Outbox, PartitionState, table};
use crate::wire::{Wire, finish, layout, read, read_compact};
use crate::{ClientId, DecodeError, Position};

/// The progress of a partition's push events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PushCursor {
    /// All events for the messages up to here are published.
    pub after: Position,
    /// The round that follows `after`, if only some of its events are published.
    pub round: Option<OpenRound>,
}

/// A round publishes the events for a range of the log, ordered by topic and then by client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenRound {
    /// The end of the range, inclusive.
    pub upto: Position,
    /// The round continues with this topic.
    pub topic: TopicName,
    /// The last client that is done for that topic; empty if there is none.
    pub client: ClientId,
}

/// Moves the cursor and publishes events. It has no effect unless the cursor is still at `from`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PushStep {
    /// The cursor that the events were composed for; `None` while push events are off.
    pub from: Option<PushCursor>,
    /// The new cursor; `None` switches push events off.
    pub to: Option<PushCursor>,
    /// The payloads for `$events/push/N`.
    pub events: Vec<Bytes>,
}

impl PartitionState {
    /// The progress of this partition's push events; `None` while they are off.
    #[must_use]
    pub const fn push_cursor(&self) -> Option<&PushCursor> {
        self.push_cursor.as_ref()
    }

    pub(in crate::partition) fn push_cursor_value(&self) -> Option<Vec<u8>> {
        self.push_cursor
            .is_some()
            .then(|| self.push_cursor.to_row())
    }

    pub(in crate::partition) fn load_push_cursor(
        &mut self,
        mut value: Bytes,
    ) -> Result<(), DecodeError> {
        self.push_cursor = read(&mut value, "push cursor")?;
        finish(&value, "push cursor")
    }
}

impl PushStep {
    pub(in crate::partition) fn apply(
        self,
        cursor: &mut Option<PushCursor>,
        outbox: &mut Outbox,
        changed: &mut Changed,
    ) {
        let Some((partition, _)) = outbox.configured().filter(|_| *cursor == self.from) else {
            return;
        };
        *cursor = self.to;
        changed.insert(vec![table::PUSH_CURSOR]);
        for payload in self.events {
            outbox.send_event("push", partition, payload, changed);
        }
    }
}

layout! { struct PushStep { from, to, events } }
layout! { struct PushCursor { after, round } }
layout! { struct OpenRound { upto, topic: read_compact, client: read_compact } }
