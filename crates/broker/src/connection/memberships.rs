//! Keeps the connection's subscriptions and permissions in step with its user's topic memberships.
//!
//! The user's partition updates the stored session; the connection only commits where it began each subscription. The client gets no retained
//! messages, and a notice only if it listens to `$chats/`.

use std::sync::Arc;
use std::time::Instant;

use magpie_codec::{QoS, RetainHandling, SubscriptionOptions, TopicFilter};
use magpie_session::{Eviction, Subscription, SubscriptionChange, SubscriptionState};
use magpie_state::{Position, Record, StoredSubscription, TopicMembershipRecord};

use super::Driver;
use crate::auth::memberships::UserMemberships;
use crate::chats::request::plain_notice;
use crate::mailbox::{MailboxEvent, MembershipUpdate};
use crate::sessions::memberships::start_allowed;
use crate::task;

/// The most subscriptions in one record. Each may have a position in every partition.
const STARTED_MAX: usize = 64;

impl Driver {
    /// Queues an update. Of two, the older one is dropped, which makes its sender retry.
    pub(super) fn queue_memberships(&mut self, update: Box<MembershipUpdate>, now: Instant) {
        let queued = &mut self.waiters.get_or_insert_default().changes.memberships;
        let is_newer =
            |it: &MembershipUpdate| it.memberships.revision > update.memberships.revision;
        if !queued.as_deref().is_some_and(is_newer) {
            *queued = Some(update);
        }
        self.update_memberships(now);
    }

    /// Applies the queued update, unless the client is not attached yet or one of its own subscription changes is half done.
    pub(super) fn update_memberships(&mut self, now: Instant) {
        if self.append.is_none() || self.subscribing.is_half_done() {
            return;
        }
        let queued = self
            .waiters
            .as_mut()
            .and_then(|it| it.changes.memberships.take());
        let (Some(update), Some(permissions)) = (queued, &mut self.permissions) else {
            return;
        };
        let before = permissions.memberships().cloned();
        if before
            .as_ref()
            .is_none_or(|it| it.revision < update.memberships.revision)
        {
            permissions.set_memberships(Arc::clone(&update.memberships));
            self.handle.set_memberships(Arc::clone(&update.memberships));
            if let Some(before) = &before {
                self.end_memberships(before, &update.memberships, now);
            }
            self.send_membership_notices(before.as_deref(), &update.memberships);
            self.check_watches();
        }
        self.start_memberships(before.as_deref(), now);
        if let (Some(permissions), None) = (&self.permissions, self.session.close_cause()) {
            // The sender may have stopped waiting.
            let _ = update.reply_to.send(permissions.membership_watch);
        }
    }

    /// Subscribes to the memberships that the client lacks, if no rule denies them any more.
    pub(super) fn start_allowed_memberships(&mut self, now: Instant) {
        let (Some(permissions), Some(session)) = (&mut self.permissions, self.session.session())
        else {
            return;
        };
        let Some(memberships) = permissions.memberships().cloned() else {
            return;
        };
        let cluster = &self.node.cluster;
        // The attach has watched the filters of a connection that is not accepted yet.
        if !self.is_accepted || cluster.subscriptions.has_unfiltered_tails() {
            return self.start_memberships(Some(&memberships), now);
        }
        let is_any_allowed = memberships.subscriptions().any(|(filter, qos)| {
            session.subscription(filter).is_none()
                && !permissions.is_suspended(filter)
                && permissions.may_subscribe(&self.node.access, filter, qos)
        });
        if let (true, Some(user)) = (is_any_allowed, permissions.username()) {
            let handle = Arc::clone(&self.handle);
            task::spawn(start_allowed(
                cluster.clone(),
                self.node.clients.clone(),
                user.clone(),
                handle,
            ));
        }
    }

    /// Subscribes to the memberships that no rule denies, if the client lacks them or their QoS has changed since `before`. The tails must
    /// already offer their messages.
    fn start_memberships(&mut self, before: Option<&UserMemberships>, now: Instant) {
        let permissions = self.permissions.as_ref();
        let Some(memberships) = permissions.and_then(|it| it.memberships().cloned()) else {
            return;
        };
        let mut started = Vec::new();
        for (filter, qos) in memberships.subscriptions() {
            let (Some(permissions), Some(session)) =
                (&mut self.permissions, self.session.session())
            else {
                return;
            };
            let present = session.subscription(filter).copied();
            let is_changed = before.and_then(|it| it.qos_of(filter)) != Some(qos);
            if is_changed {
                // The change has also reactivated the stored subscription.
                permissions.unsubscribed(std::slice::from_ref(filter));
            } else if present.is_some() || permissions.is_suspended(filter) {
                continue;
            }
            if permissions.may_subscribe(&self.node.access, filter, qos) {
                started.extend(self.start_membership(filter, qos, present, now));
                // A rule has denied it until now, so the client has missed messages.
                if let Some(notice) = (!is_changed)
                    .then(|| plain_notice(filter.as_str(), "joined"))
                    .flatten()
                {
                    self.send_chat_notice(&notice);
                }
            }
        }
        self.store_starts(memberships.revision, &started);
        self.session
            .exempt_subscriptions(memberships.subscriptions().len());
    }

    /// Commits where the connection began these subscriptions, which is later than the stored session has it. Deliveries pause meanwhile:
    /// until the commit, a resumed session would still deliver the messages in between.
    fn store_starts(&mut self, revision: Position, started: &[StoredSubscription]) {
        let Some(persistent) = &mut self.persistent else {
            return;
        };
        for some in started.chunks(STARTED_MAX) {
            persistent.unstored_starts += 1;
            let client = persistent.client.clone();
            let record = Record::TopicMembership(Box::new(TopicMembershipRecord::Started {
                client: client.clone(),
                epoch: persistent.epoch,
                revision,
                subscriptions: some.to_vec(),
            }));
            let (cluster, handle) = (self.node.cluster.clone(), Arc::clone(&self.handle));
            task::spawn(async move {
                match cluster.sessions.commit(&client, record).await {
                    // A closed connection needs no result.
                    Ok(true) => drop(handle.mailbox.post(MailboxEvent::StartsStored)),
                    Ok(false) => handle.mailbox.evict(Eviction::TakenOver),
                    Err(_) => handle.mailbox.evict(Eviction::Busy),
                }
            });
        }
    }

    /// Returns the subscription with its start on this connection, if the stored session may have an earlier one.
    fn start_membership(
        &mut self,
        filter: &TopicFilter,
        qos: QoS,
        present: Option<SubscriptionState>,
        now: Instant,
    ) -> Option<StoredSubscription> {
        let state = SubscriptionState {
            options: SubscriptionOptions {
                qos,
                retain_handling: RetainHandling::DoNotSend,
                ..present.map(|it| it.options).unwrap_or_default()
            },
            id: present.and_then(|it| it.id),
        };
        let subscription = Subscription {
            filter: filter.clone(),
            options: state.options,
            id: state.id,
            replaces: present.is_some(),
            from: None,
        };

        let context = self
            .node
            .subscribe_context(&self.handle, self.persistent.as_deref());
        match (
            context.insert_now(&subscription, &mut self.inbox),
            &mut self.permissions,
        ) {
            (Some((watch, mut new)), Some(permissions)) => {
                permissions.membership_watch = permissions.membership_watch.and(watch);
                self.session.set_subscription(filter, Some(state));
                if present.is_some_and(|it| it.options.qos > QoS::AtMostOnce) {
                    // The client may have subscribed after the join reached the stored session.
                    new.since = self.inbox.start_of(filter)?.to_vec();
                }
                (qos > QoS::AtMostOnce).then_some(new)
            }
            // Messages that are not offered would count as done. They stay queued until a connection can insert all subscriptions.
            _ => {
                self.session.handle_close(Eviction::QuotaExceeded, now);
                None
            }
        }
    }

    /// Removes the subscriptions of the memberships that have ended, and those that only they allowed.
    fn end_memberships(&mut self, before: &UserMemberships, after: &UserMemberships, now: Instant) {
        let (Some(permissions), Some(session)) = (&mut self.permissions, self.session.session())
        else {
            return;
        };
        let left = before
            .subscriptions()
            .filter(|(filter, _)| after.qos_of(filter).is_none());
        let left: Vec<_> = left.map(|(filter, _)| filter.clone()).collect();
        if left.is_empty() {
            return;
        }
        permissions.unsubscribed(&left);
        let own = session.subscriptions().filter(|(filter, state)| {
            before.covers(filter)
                && before.qos_of(filter).is_none()
                && !permissions.may_subscribe(&self.node.access, filter, state.options.qos)
        });
        let own: Vec<_> = own.map(|(filter, _)| filter.clone()).collect();
        let context = self
            .node
            .subscribe_context(&self.handle, self.persistent.as_deref());
        for filter in left.iter().chain(&own) {
            context.remove(filter, false, &mut self.inbox);
            self.session.set_subscription(filter, None);
        }
        if let Some(session) = self.session.session() {
            self.inbox
                .withdraw_unsubscribed(&*self.handle.mailbox, session, &left);
        }
        for filter in own {
            // The stored session keeps it if the ACL still allowed it when it was stored. No request waits for the outcome.
            let change = SubscriptionChange {
                filter,
                wanted: None,
            };
            self.session.change_subscription(0, change, now);
        }
    }
}
