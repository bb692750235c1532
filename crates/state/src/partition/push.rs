//! The cursor up to which a partition has published the push events for its topics.
//!
//! The leader composes the events, because they depend on other partitions' sessions and on the ACL. One command moves the cursor and puts
//! the events into the outbox, so each event is published exactly once, whichever leader continues.

use bytes::{BufMut, Bytes, BytesMut};
use magpie_codec::TopicName;

use super::{Changed, Outbox, PartitionState, table};
use crate::record::read_position;
use crate::wire::{
    finish, put_bytes, put_list, put_option, put_text, read_bool, read_bytes, read_client,
    read_list, read_option, read_topic,
};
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

    pub(super) fn push_cursor_value(&self) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        put_cursor(&mut out, Some(self.push_cursor.as_ref()?));
        Some(out)
    }

    pub(super) fn load_push_cursor(&mut self, mut value: Bytes) -> Result<(), DecodeError> {
        self.push_cursor = read_cursor(&mut value)?;
        finish(&value, "push cursor")
    }
}

impl PushStep {
    pub(super) fn apply(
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

    pub(super) fn encode(&self, out: &mut BytesMut) {
        put_cursor(out, self.from.as_ref());
        put_cursor(out, self.to.as_ref());
        put_list(out, &self.events, |out, it| put_bytes(out, it));
    }

    pub(super) fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        Ok(Self {
            from: read_cursor(buf)?,
            to: read_cursor(buf)?,
            events: read_list(buf, "push events", |buf| read_bytes(buf, "push event"))?,
        })
    }
}

fn put_cursor(out: &mut impl BufMut, cursor: Option<&PushCursor>) {
    out.put_u8(u8::from(cursor.is_some()));
    let Some(cursor) = cursor else { return };
    out.put_u64_le(cursor.after.0);
    put_option(out, cursor.round.as_ref(), |out, round| {
        out.put_u64_le(round.upto.0);
        put_text(out, round.topic.as_str());
        put_text(out, &round.client.0);
    });
}

/// Copies the names, so that the state does not keep the command's buffer alive.
fn read_cursor(buf: &mut Bytes) -> Result<Option<PushCursor>, DecodeError> {
    if !read_bool(buf, "push cursor")? {
        return Ok(None);
    }
    let after = read_position(buf)?;
    let round = read_option(buf, "push round", |buf| {
        Ok(OpenRound {
            upto: read_position(buf)?,
            topic: read_topic(buf, "topic name")?.compact(),
            client: ClientId(read_client(buf)?.0.compact()),
        })
    })?;
    Ok(Some(PushCursor { after, round }))
}
