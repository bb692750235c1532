//! Collects the consequences of a command for the outbox and the events, and counts the space that
//! they will take in the outbox.

use std::sync::Arc;

use magpie_codec::Text;

use super::super::Changed;
use super::super::events::{Event, EventKind};
use super::super::outbox::space::OutboxSpace;
use super::session::Session;
use crate::{ClientId, Epoch};

#[derive(Debug, Default)]
pub(in super::super) struct Effects {
    pending: Vec<Effect>,
    /// Whether events were enabled when the current command began.
    pub(super) emits_events: bool,
    pub(in super::super) outbox_space: OutboxSpace,
}

/// A consequence of a command outside the table of sessions.
#[derive(Debug)]
pub(in super::super) enum Effect {
    /// Publishes a Will Message, given as an encoded record.
    Publish(Box<[u8]>),
    /// Makes all partitions release the state of this session, and of the client's earlier ones.
    Release { client: ClientId, session: Epoch },
    /// A persistent session of this user has ended. If it was the last one, the user's partition
    /// receives a removal.
    Disowned(Arc<str>),
    /// Records a presence event, which is published later.
    Presence { client: ClientId, event: Event },
    /// Names the client in the next `waiting` event.
    Waits {
        client: ClientId,
        user: Option<Text>,
    },
}

impl Effects {
    /// Takes the effects of the current command, in the order in which they occurred.
    pub(in super::super) fn take(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.pending)
    }

    /// Whether the outbox has no space for the will or the end of this session.
    pub(super) fn is_full_for(&self, session: &Session) -> bool {
        self.outbox_space.is_full_for(session.owner.as_deref())
    }

    pub(super) fn record_event(&mut self, session: &Session, kind: EventKind) {
        if self.emits_events {
            let client = session.client_id();
            let event = Event {
                user: session.owner(),
                kind,
                reports_loss: kind == EventKind::Connected && session.loss().is_some(),
            };
            self.pending.push(Effect::Presence { client, event });
        }
    }

    pub(super) fn record_waiting(&mut self, session: &Session) {
        self.pending.push(Effect::Waits {
            client: session.client_id(),
            user: session.owner(),
        });
    }

    pub(super) fn publish_will(
        &mut self,
        session: &Session,
        record: Box<[u8]>,
        changed: &mut Changed,
    ) {
        self.outbox_space
            .add(session.owner.as_deref(), record.len(), changed);
        self.pending.push(Effect::Publish(record));
    }

    /// Reports the end of a persistent session to all `partitions`.
    pub(super) fn release(&mut self, session: &Session, partitions: u16, changed: &mut Changed) {
        debug_assert!(
            session.is_persistent,
            "no partition has state of another session"
        );
        let bytes = (session.client.len() + 32) * usize::from(partitions);
        self.outbox_space
            .add(session.owner.as_deref(), bytes, changed);
        self.pending.push(Effect::Release {
            client: session.client_id(),
            session: session.incarnation,
        });
        self.pending
            .extend(session.owner.clone().map(Effect::Disowned));
    }
}
