//! The cursors up to which a partition has published the push events for its topics, and their
//! withdrawals.
//!
//! The leader composes the events, because they depend on other partitions' sessions and on the ACL. One command moves the cursor and puts
//! the events into the outbox, so each event is published exactly once, whichever leader continues.

use std::collections::BTreeMap;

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
    /// The payloads for `$events/push/N`, or for `$events/withdrawn/N`.
    pub events: Vec<Bytes>,
}

/// The most queued withdrawals. Further ones hold up the cursor instead.
pub const QUEUED_WITHDRAWALS_MAX: usize = 10_000;

/// The progress of one queued withdrawal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueuedWithdrawal {
    /// The topic of the deleted message.
    pub topic: TopicName,
    /// Its position.
    pub position: Position,
    /// The last recipient that was done before; `None` adds it to the queue.
    pub from: Option<ClientId>,
    /// The last recipient that is done now; `None` removes it from the queue.
    pub to: Option<ClientId>,
}

/// Both cursors of a partition, and its queued withdrawals.
#[derive(Debug, Clone, Default)]
pub struct PushCursors {
    events: Option<PushCursor>,
    /// The cursor of the withdrawals, which exists only together with that of the events. Its
    /// positions are those of pending erasures, and its round is one erasure whose events take several commands.
    pub withdrawals: Option<PushCursor>,
    /// The withdrawals whose erasures that cursor has passed, although they are not complete. Each
    /// maps its message to the last recipient that is done.
    pub queued: BTreeMap<(TopicName, Position), ClientId>,
}

const EVENTS_KEY: &[u8] = &[table::PUSH_CURSOR];
const WITHDRAWALS_KEY: &[u8] = &[table::PUSH_CURSOR, 1];
const QUEUED: u8 = 2;

impl PartitionState {
    /// The progress of this partition's push events; `None` while they are off.
    pub const fn push_cursor(&self) -> Option<&PushCursor> {
        self.push_cursors.events.as_ref()
    }

    /// The progress of its withdrawals.
    pub const fn push_cursors(&self) -> &PushCursors {
        &self.push_cursors
    }

    /// Whether an erasure up to this position must stay pending, because it may need a withdrawal.
    pub fn awaits_withdrawal(&self, upto: Position) -> bool {
        let next = |cursor: &PushCursor| self.pending_erasures().above(cursor.after).next();
        let next = self.push_cursors.withdrawals.as_ref().and_then(next);
        next.is_some_and(|(at, _)| at <= upto)
    }
}

impl PushCursors {
    /// Applies [`Push`](crate::partition::PartitionCommand::Push). Returns whether it took effect.
    pub(in crate::partition) fn push(
        &mut self,
        step: PushStep,
        outbox: &mut Outbox,
        changed: &mut Changed,
    ) -> bool {
        let has_moved = step.apply(&mut self.events, (EVENTS_KEY, "push"), outbox, changed);
        if self.events.is_none() && self.withdrawals.take().is_some() {
            changed.insert(WITHDRAWALS_KEY.to_vec());
            changed.extend(std::mem::take(&mut self.queued).keys().map(queued_key));
        }
        has_moved
    }

    /// Applies [`Withdraw`](crate::partition::PartitionCommand::Withdraw), with any changes of the queue.
    pub(in crate::partition) fn withdraw(
        &mut self,
        step: PushStep,
        queue: Vec<QueuedWithdrawal>,
        outbox: &mut Outbox,
        changed: &mut Changed,
    ) {
        let is_current = |it: &QueuedWithdrawal| {
            it.from.is_none()
                || it.from.as_ref() == self.queued.get(&(it.topic.clone(), it.position))
        };
        let names = (WITHDRAWALS_KEY, "withdrawn");
        if self.events.is_none()
            || !queue.iter().all(is_current)
            || !step.apply(&mut self.withdrawals, names, outbox, changed)
        {
            return;
        }
        for it in queue {
            let key = (it.topic.compact(), it.position);
            changed.insert(queued_key(&key));
            match it.to {
                Some(done) => self.queued.insert(key, ClientId(done.0.compact())),
                None => self.queued.remove(&key),
            };
        }
    }

    pub(in crate::partition) fn keys(&self) -> impl Iterator<Item = Vec<u8>> {
        let events = self.events.as_ref().map(|_| EVENTS_KEY.to_vec());
        let withdrawals = self.withdrawals.as_ref().map(|_| WITHDRAWALS_KEY.to_vec());
        let queued = self.queued.keys().map(queued_key);
        events.into_iter().chain(withdrawals).chain(queued)
    }

    pub(in crate::partition) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let cursor = match key {
            [] => &self.events,
            [QUEUED, rest @ ..] => {
                return Some(self.queued.get(&read_queued(rest).ok()?)?.to_row());
            }
            _ => &self.withdrawals,
        };
        cursor.is_some().then(|| cursor.to_row())
    }

    pub(in crate::partition) fn load(
        &mut self,
        key: &[u8],
        mut value: Bytes,
    ) -> Result<(), DecodeError> {
        let cursor = match key {
            [] => &mut self.events,
            [1] => &mut self.withdrawals,
            [QUEUED, rest @ ..] => {
                let done = read_compact(&mut value, "recipient")?;
                self.queued.insert(read_queued(rest)?, done);
                return finish(&value, "queued withdrawal");
            }
            _ => return Err(DecodeError::new("push cursor", "unknown")),
        };
        *cursor = read(&mut value, "push cursor")?;
        finish(&value, "push cursor")
    }
}

fn queued_key(message: &(TopicName, Position)) -> Vec<u8> {
    [&[table::PUSH_CURSOR, QUEUED][..], &message.to_row()].concat()
}

fn read_queued(key: &[u8]) -> Result<(TopicName, Position), DecodeError> {
    read(&mut Bytes::copy_from_slice(key), "queued withdrawal")
}

impl PushStep {
    /// `key` is that of the cursor's row, and `kind` the level of the events' topic.
    fn apply(
        self,
        cursor: &mut Option<PushCursor>,
        (key, kind): (&[u8], &str),
        outbox: &mut Outbox,
        changed: &mut Changed,
    ) -> bool {
        let Some((partition, _)) = outbox.configured().filter(|_| *cursor == self.from) else {
            return false;
        };
        *cursor = self.to;
        changed.insert(key.to_vec());
        for payload in self.events {
            outbox.send_event(kind, partition, payload, changed);
        }
        true
    }
}

layout! { struct PushStep { from, to, events } }
layout! { struct QueuedWithdrawal { topic, position, from, to } }
layout! { struct PushCursor { after, round } }
layout! { struct OpenRound { upto, topic: read_compact, client: read_compact } }
