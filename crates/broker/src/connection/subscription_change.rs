//! Server-side subscription changes for a connected client: those requested through the HTTP API, and those that come with its credentials.

use std::time::Instant;

use magpie_audit::What;
use magpie_codec::ReasonCode;
use magpie_session::{SubscriptionChange, WantedOptions};

use super::Driver;
use crate::mailbox::{MembershipUpdate, Outcome, OutcomeSender};

/// Subscription changes whose callers wait for the outcome.
#[derive(Debug, Default)]
pub(super) struct BackendChanges {
    /// The number of the most recent change.
    number: u32,
    asked: Vec<(u32, OutcomeSender)>,
    /// Changes that arrived before the client was attached.
    early: Vec<(SubscriptionChange, OutcomeSender)>,
    /// The newest update of the topic memberships that could not be applied yet.
    pub(super) memberships: Option<Box<MembershipUpdate>>,
}

impl BackendChanges {
    pub(super) const fn is_empty(&self) -> bool {
        self.asked.is_empty() && self.early.is_empty() && self.memberships.is_none()
    }
}

impl Driver {
    pub(super) fn change_subscription(
        &mut self,
        change: SubscriptionChange,
        reply_to: OutcomeSender,
        now: Instant,
    ) {
        let changes = &mut self.waiters.get_or_insert_default().changes;
        if self.append.is_none() {
            return changes.early.push((change, reply_to));
        }
        changes.number = changes.number.wrapping_add(1);
        // If the connection is closing, the sender is dropped, which makes the caller look for the session again.
        if self
            .session
            .change_subscription(changes.number, change, now)
        {
            changes.asked.push((changes.number, reply_to));
        }
    }

    /// Applies the changes that arrived before the attach.
    pub(super) fn change_early(&mut self, now: Instant) {
        let waiters = self.waiters.as_mut();
        let early = waiters.map(|it| std::mem::take(&mut it.changes.early));
        for (change, reply_to) in early.into_iter().flatten() {
            self.change_subscription(change, reply_to, now);
        }
    }

    pub(super) fn subscription_changed(&mut self, number: u32, outcome: Outcome) {
        let Some(waiters) = &mut self.waiters else {
            return;
        };
        let asked = &mut waiters.changes.asked;
        if let Some(at) = asked.iter().position(|(of, _)| *of == number) {
            let (_, reply_to) = asked.swap_remove(at);
            // The caller may have stopped waiting.
            let _ = reply_to.send(outcome);
        }
    }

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

    /// Audits the final refusal of a subscription that came with the credentials.
    pub(super) fn note_refused_subscription(&self, reason: ReasonCode) {
        // An ACL denial is already in the audit log.
        if reason != ReasonCode::NotAuthorized {
            let why = "a subscription from the client's credentials exceeds a limit";
            let access = &self.node.access;
            access.refused(What::Subscribe, why, &self.handle, None);
        }
    }
}
