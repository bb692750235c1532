//! The `presence` and `waiting` events for backends. The state holds each session's latest event until the leader
//! [publishes](super::PartitionCommand::EmitEvents) it.
//!
//! A newer event replaces an unpublished one, except that a `connected` event which reports a loss is always published.
//! While the outbox is short of space, events are delayed: they block nothing, and cause no
//! CONNECT to be refused. A partition publishes each kind of event to one topic, which keeps them in order.
//!
//! The events of connections have a table of their own, in `connections`.

pub(super) mod connections;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use bytes::{BufMut, Bytes};
use magpie_codec::Text;
use serde_json::json;

use super::{Changed, Outbox, PartitionState, QueuedMessage, table};
use crate::wire::{Wire, client_of_key, finish, read_bool, read_flags, read_whole};
use crate::{ClientId, CloseKind, DecodeError, PartitionId};

/// The payload size at which a message of events is complete.
const MESSAGE_BYTES: usize = 32 << 10;
/// The most sessions with a pending event. Only a long stall reaches it; the events of further sessions are then dropped,
/// unless they report a loss.
const PENDING_MAX: usize = 1 << 18;
/// The most messages of each kind that one command publishes.
const MESSAGES_MAX: usize = 16;
/// The memory of a pending event, with names of a usual length. All replicas must use the same value.
const EVENT_BYTES: u64 = 192;
/// The bits of a stored event that hold its [`EventKind`].
const KIND: u8 = 0b0111;
/// The bit for [`Event::reports_loss`]. Since data format 9.
const REPORTS_LOSS: u8 = 0b1000;

#[derive(Debug, Default)]
pub(super) struct Events {
    is_on: bool,
    pending: BTreeMap<ClientId, Event>,
    /// The clients that the next `waiting` event names, with their users.
    waiting: BTreeMap<ClientId, Option<Text>>,
}

/// The latest presence event of a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Event {
    /// The user who owns the session.
    pub(super) user: Option<Text>,
    pub(super) kind: EventKind,
    /// Whether this event, or one that it has replaced, is a `connected` event that reports lost
    /// queued messages.
    pub(super) reports_loss: bool,
}

/// The kind of a presence event. The values are part of the stored format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum EventKind {
    Connected = 0,
    /// The client sent DISCONNECT.
    Left = 1,
    /// The connection closed without a clean DISCONNECT.
    Lost = 2,
    /// The node that held the connection failed.
    NodeLost = 3,
    /// The session ended.
    Ended = 4,
}

impl EventKind {
    pub(super) const fn of(close_kind: CloseKind) -> Self {
        match close_kind {
            CloseKind::Clean => Self::Left,
            CloseKind::Unclean | CloseKind::Unused => Self::Lost,
        }
    }

    const fn from_u8(number: u8) -> Option<Self> {
        Some(match number {
            0 => Self::Connected,
            1 => Self::Left,
            2 => Self::Lost,
            3 => Self::NodeLost,
            4 => Self::Ended,
            _ => return None,
        })
    }

    /// The `event` and `reason` fields of the payload.
    const fn fields(self) -> (&'static str, Option<&'static str>) {
        match self {
            Self::Connected => ("connected", None),
            Self::Left => ("disconnected", Some("by client")),
            Self::Lost => ("disconnected", Some("lost")),
            Self::NodeLost => ("disconnected", Some("node lost")),
            Self::Ended => ("ended", None),
        }
    }
}

impl Event {
    /// Appends the event as JSON, after the report of a loss that it has replaced.
    fn write(&self, client: &ClientId, payload: &mut String) {
        if self.reports_loss && self.kind != EventKind::Connected {
            let connected = Self {
                kind: EventKind::Connected,
                ..self.clone()
            };
            connected.write(client, payload);
            payload.push(',');
        }
        let (name, why) = self.kind.fields();
        // Replicas must write identical bytes, but the key order of serde_json depends on its build
        // features. So the fields are written one by one. Writing to a string cannot fail.
        let client = json!(&*client.0);
        let _ = write!(payload, r#"{{"client":{client},"event":"{name}""#);
        if let Some(why) = why {
            let _ = write!(payload, r#","reason":"{why}""#);
        }
        if let Some(user) = &self.user {
            let _ = write!(payload, r#","user":{}"#, json!(&**user));
        }
        if self.reports_loss && self.kind == EventKind::Connected {
            payload.push_str(r#","messages_lost":true"#);
        }
        payload.push('}');
    }
}

impl Events {
    pub(super) const fn is_on(&self) -> bool {
        self.is_on
    }

    pub(super) fn memory(&self) -> u64 {
        (self.pending.len() + self.waiting.len()) as u64 * EVENT_BYTES
    }

    pub(super) fn set(&mut self, is_on: bool, changed: &mut Changed) {
        self.is_on = is_on;
        changed.insert(vec![table::EVENTS]);
        if !is_on {
            let (pending, waiting) = (&self.pending, &self.waiting);
            changed.extend(pending.keys().map(|it| key(table::EVENTS, it)));
            changed.extend(waiting.keys().map(|it| key(table::WAITING, it)));
            self.pending.clear();
            self.waiting.clear();
        }
    }

    pub(super) fn note(&mut self, client: ClientId, mut event: Event, changed: &mut Changed) {
        if !self.is_on {
            return;
        }
        let cancels_wake_up = matches!(event.kind, EventKind::Connected | EventKind::Ended);
        if cancels_wake_up && self.waiting.remove(&client).is_some() {
            // The client no longer needs a wake-up.
            changed.insert(key(table::WAITING, &client));
        }
        let replaced = self.pending.get(&client);
        if self.pending.len() >= PENDING_MAX && replaced.is_none() && !event.reports_loss {
            return;
        }
        // The loss of another user's session must not be attributed to this user.
        event.reports_loss |= replaced.is_some_and(|it| it.reports_loss && it.user == event.user);
        changed.insert(key(table::EVENTS, &client));
        self.pending.insert(client, event);
    }

    pub(super) fn note_waiting(
        &mut self,
        client: ClientId,
        user: Option<Text>,
        changed: &mut Changed,
    ) {
        if self.is_on {
            changed.insert(key(table::WAITING, &client));
            self.waiting.insert(client, user);
        }
    }

    /// Moves pending events into the outbox.
    pub(super) fn emit(&mut self, outbox: &mut Outbox, changed: &mut Changed) {
        let Some((partition, _)) = outbox.configured() else {
            return;
        };
        let presence = self.take(changed);
        let waiting = self.take_waiting(changed);
        let presence = presence.into_iter().map(|it| ("presence", it));
        for (kind, payload) in presence.chain(waiting.into_iter().map(|it| ("waiting", it))) {
            outbox.send_event(kind, partition, payload.into(), changed);
        }
    }

    /// Removes pending `waiting` events and returns their payloads, such as `{"clients": {"phone": "ann", "tablet": null}}`.
    fn take_waiting(&mut self, changed: &mut Changed) -> Vec<String> {
        let mut payloads = Vec::new();
        while payloads.len() < MESSAGES_MAX && !self.waiting.is_empty() {
            let mut payload = String::from(r#"{"clients":{"#);
            while let Some((client, user)) = self.waiting.pop_first() {
                changed.insert(key(table::WAITING, &client));
                let _ = write!(payload, "{}:{}", json!(&*client.0), json!(user.as_deref()));
                if payload.len() >= MESSAGE_BYTES || self.waiting.is_empty() {
                    break;
                }
                payload.push(',');
            }
            payload.push_str("}}");
            payloads.push(payload);
        }
        payloads
    }

    /// Removes pending `presence` events and returns their payloads.
    fn take(&mut self, changed: &mut Changed) -> Vec<String> {
        let mut payloads = Vec::new();
        while payloads.len() < MESSAGES_MAX && !self.pending.is_empty() {
            let mut payload = String::from(r#"{"events":["#);
            while let Some((client, event)) = self.pending.pop_first() {
                changed.insert(key(table::EVENTS, &client));
                event.write(&client, &mut payload);
                if payload.len() >= MESSAGE_BYTES || self.pending.is_empty() {
                    break;
                }
                payload.push(',');
            }
            payload.push_str("]}");
            payloads.push(payload);
        }
        payloads
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        let on = self.is_on.then(|| vec![table::EVENTS]);
        let pending = self.pending.keys().map(|it| key(table::EVENTS, it));
        let waiting = self.waiting.keys().map(|it| key(table::WAITING, it));
        pending.chain(waiting).chain(on)
    }

    pub(super) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        if key.is_empty() {
            return self.is_on.then(|| vec![1]);
        }
        let client = ClientId(std::str::from_utf8(key).ok()?.try_into().ok()?);
        let event = self.pending.get(&client)?;
        let mut out = vec![event.kind as u8 | (u8::from(event.reports_loss) * REPORTS_LOSS)];
        event.user.put(&mut out);
        Some(out)
    }

    pub(super) fn waiting_value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let client = ClientId(std::str::from_utf8(key).ok()?.try_into().ok()?);
        self.waiting.get(&client).map(Wire::to_row)
    }

    pub(super) fn load_waiting(&mut self, key: Bytes, value: Bytes) -> Result<(), DecodeError> {
        let user = read_whole(value, "user of an event")?;
        self.waiting.insert(client_of_key(key)?, user);
        Ok(())
    }

    pub(super) fn load(&mut self, key: Bytes, mut value: Bytes) -> Result<(), DecodeError> {
        if key.is_empty() {
            self.is_on = read_bool(&mut value, "events")?;
            return finish(&value, "events");
        }
        let client = client_of_key(key)?;
        let flags = read_flags(&mut value, "event", KIND | REPORTS_LOSS)?;
        let event = Event {
            kind: EventKind::from_u8(flags & KIND).ok_or(DecodeError::new("event", "unknown"))?,
            reports_loss: flags & REPORTS_LOSS != 0,
            user: read_whole(value, "user of an event")?,
        };
        self.pending.insert(client, event);
        Ok(())
    }
}

impl PartitionState {
    /// Whether events are [enabled](super::PartitionCommand::SetEvents) in this partition.
    pub const fn emits_events(&self) -> bool {
        self.events.is_on()
    }

    /// Whether events are pending, and the outbox has space for them.
    pub fn has_pending_events(&self) -> bool {
        let has_some = !self.events.pending.is_empty() || !self.events.waiting.is_empty();
        has_some && self.can_emit_events()
    }

    /// Whether events may enter the outbox.
    pub const fn can_emit_events(&self) -> bool {
        self.outbox.bytes() < self.limits.event_bytes_max()
    }

    /// Whether a message of `partition` is queued for a session here that no `waiting` event has named. A `late` message is some seconds
    /// old, and also counts for connected clients that have not acknowledged it.
    pub fn is_unannounced(
        &self,
        partition: PartitionId,
        queued: &QueuedMessage,
        late: bool,
    ) -> bool {
        let unannounced = self.sessions.unannounced(partition, queued, late);
        self.emits_events() && !unannounced.is_empty()
    }
}

fn key(table: u8, client: &ClientId) -> Vec<u8> {
    let mut key = vec![table];
    key.put_slice(client.0.as_bytes());
    key
}
