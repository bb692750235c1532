//! Server-side subscription changes for a connected client: those requested through the HTTP API, and those that come with its credentials.

use std::time::Instant;

use magpie_audit::What;
use magpie_session::{Connection, SubscriptionChange, WantedOptions};

use super::Driver;
use crate::mailbox::{MembershipUpdate, Outcome, OutcomeSender};

/// Subscription changes whose callers wait for the outcome.
#[derive(Debug, Default)]
pub(super) struct BackendChanges {
    /// The number of the most recent change.
    number: u32,
    asked: Vec<(u32, OutcomeSender)>,
    /// Changes that arrived before the client was attached.
    pub(super) early: Vec<(SubscriptionChange, OutcomeSender)>,
    /// The newest update of the topic memberships that could not be applied yet.
    pub(super) memberships: Option<Box<MembershipUpdate>>,
}

impl BackendChanges {
    pub(super) const fn is_empty(&self) -> bool {
        self.asked.is_empty() && self.early.is_empty() && self.memberships.is_none()
    }

    pub(super) fn begin(
        &mut self,
        session: &mut Connection,
        change: SubscriptionChange,
        reply_to: OutcomeSender,
        now: Instant,
    ) {
        self.number = self.number.wrapping_add(1);
        // If the connection is closing, the sender is dropped, which makes the caller look for the session again.
        if session.change_subscription(self.number, change, now) {
            self.asked.push((self.number, reply_to));
        }
    }

    /// Applies the changes that arrived before the attach.
    pub(super) fn begin_early(&mut self, session: &mut Connection, now: Instant) {
        for (change, reply_to) in std::mem::take(&mut self.early) {
            self.begin(session, change, reply_to, now);
        }
    }

    pub(super) fn finish(&mut self, number: u32, outcome: Outcome) {
        if let Some(at) = self.asked.iter().position(|(of, _)| *of == number) {
            let (_, reply_to) = self.asked.swap_remove(at);
            // The caller may have stopped waiting.
            let _ = reply_to.send(outcome);
        }
    }

    /// Queues an update. Of two, the older one is dropped, which makes its sender retry.
    pub(super) fn queue_memberships(&mut self, update: Box<MembershipUpdate>) {
        let is_newer =
            |it: &MembershipUpdate| it.memberships.revision > update.memberships.revision;
        if !self.memberships.as_deref().is_some_and(is_newer) {
            self.memberships = Some(update);
        }
    }
}

impl Driver {
    /// The subscriptions that come with the client's credentials.
    pub(super) fn first_subscriptions(&self) -> Vec<SubscriptionChange> {
        let Some(permissions) = &self.permissions else {
            return Vec::new();
        };
        let extras = &permissions.identity().extras;
        if let Some(why) = extras.fault {
            let access = &self.node.access;
            access.refused(What::Connect, why, &self.handle, None);
        }
        let first = extras.subscriptions.iter().map(|first| SubscriptionChange {
            filter: first.filter.clone(),
            wanted: Some(WantedOptions {
                qos: Some(first.qos),
                ..WantedOptions::default()
            }),
        });
        first.collect()
    }
}
