//! Keeps the connection's subscriptions and permissions in step with its user's topic memberships.
//!
//! The user's partition updates the stored session; the connection only commits where it began each subscription. The client gets no retained
//! messages, and a notice only if it listens to `$chats/`.

use std::sync::Arc;
use std::time::Instant;

use magpie_codec::{Message, QoS, RetainHandling, SubscriptionOptions, TopicFilter, TopicName};
use magpie_inbox::Inbox;
use magpie_session::{
    Connection, Eviction, Subscription, SubscriptionChange, SubscriptionState, chat_topic,
};
use magpie_state::{Position, Record, StoredSubscription, TopicMembershipRecord};

use crate::auth::permissions::Permissions;
use crate::chats::auth::UserMemberships;
use crate::chats::request::plain_notice;
use crate::chats::sessions::start_allowed;
use crate::connection::Shared;
use crate::connection::writer::Writer;
use crate::handle::Handle;
use crate::mailbox::MailboxEvent;
use crate::sessions::persistent::PersistentSession;
use crate::task;

/// The most subscriptions in one record. Each may have a position in every partition.
const STARTED_MAX: usize = 64;

/// The state that a change of memberships may touch.
pub(crate) struct Memberships<'a> {
    pub(crate) node: &'a Shared,
    pub(crate) handle: &'a Arc<Handle>,
    pub(crate) session: &'a mut Connection,
    pub(crate) permissions: &'a mut Permissions,
    pub(crate) persistent: Option<&'a mut PersistentSession>,
    pub(crate) inbox: &'a mut Inbox,
    pub(crate) out: &'a mut Writer,
}

impl Memberships<'_> {
    pub(crate) fn replace(
        &mut self,
        before: Option<&UserMemberships>,
        after: &Arc<UserMemberships>,
        now: Instant,
    ) {
        self.permissions.set_memberships(Arc::clone(after));
        self.handle.set_memberships(Arc::clone(after));
        self.send_notices(before, after);
        if let Some(before) = before {
            self.end(before, after, now);
        }
    }

    /// Subscribes to the memberships that the client lacks, if no rule denies them any more.
    pub(crate) fn start_allowed(&mut self, is_accepted: bool, now: Instant) {
        let Some(session) = self.session.session() else {
            return;
        };
        let Some(memberships) = self.permissions.memberships().cloned() else {
            return;
        };
        let cluster = &self.node.cluster;
        // The attach has watched the filters of a connection that is not accepted yet.
        if !is_accepted || cluster.subscriptions.has_unfiltered_tails() {
            return self.start_all(Some(&memberships), now);
        }
        let is_any_allowed = memberships.subscriptions().any(|(filter, qos)| {
            session.subscription(filter).is_none()
                && !self.permissions.is_suspended(filter)
                && self
                    .permissions
                    .may_subscribe(&self.node.access, filter, qos)
        });
        if let (true, Some(user)) = (is_any_allowed, self.permissions.username()) {
            let handle = Arc::clone(self.handle);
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
    pub(crate) fn start_all(&mut self, before: Option<&UserMemberships>, now: Instant) {
        let Some(memberships) = self.permissions.memberships().cloned() else {
            return;
        };
        let mut subscriptions = Vec::new();
        for (filter, qos) in memberships.subscriptions() {
            let Some(session) = self.session.session() else {
                return;
            };
            let present = session.subscription(filter).copied();
            let is_changed = before.and_then(|it| it.qos_of(filter)) != Some(qos);
            if is_changed {
                // The change has also reactivated the stored subscription.
                self.permissions.unsubscribed(std::slice::from_ref(filter));
            } else if present.is_some() || self.permissions.is_suspended(filter) {
                continue;
            }
            if self
                .permissions
                .may_subscribe(&self.node.access, filter, qos)
            {
                subscriptions.push(subscription_of(filter, qos, present));
                // A rule has denied it until now, so the client has missed messages.
                if let Some(notice) = (!is_changed)
                    .then(|| plain_notice(filter.as_str(), "joined"))
                    .flatten()
                {
                    self.out
                        .send_chat_notice(self.node, self.handle, self.session, &notice);
                }
            }
        }
        let Some(started) = self.start(&subscriptions) else {
            // Messages that are not offered would count as done. They stay queued until a connection can insert all subscriptions.
            return self.session.handle_close(Eviction::QuotaExceeded, now);
        };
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
            let (cluster, handle) = (self.node.cluster.clone(), Arc::clone(self.handle));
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

    /// Inserts the subscriptions. Returns those whose start on this connection may be later than
    /// that in the stored session, or `None` if the node's table is full.
    fn start(&mut self, subscriptions: &[Subscription]) -> Option<Vec<StoredSubscription>> {
        let context = self
            .node
            .subscribe_context(self.handle, self.persistent.as_deref());
        let (watch, inserted) = context.insert_now(subscriptions, self.inbox)?;
        self.permissions.membership_watch = self.permissions.membership_watch.and(watch);
        Some(
            inserted
                .into_iter()
                .filter_map(|new| self.add_to_session(new))
                .collect(),
        )
    }

    /// Returns the subscription with its start on this connection, if that has to be stored.
    fn add_to_session(&mut self, mut new: StoredSubscription) -> Option<StoredSubscription> {
        let present = self.session.session()?.subscription(&new.filter).copied();
        let state = SubscriptionState {
            options: new.options,
            id: new.id,
        };
        self.session.set_subscription(&new.filter, Some(state));
        if present.is_some_and(|it| it.options.qos > QoS::AtMostOnce) {
            // The client may have subscribed after the join reached the stored session.
            new.since = self.inbox.start_of(&new.filter)?.to_vec();
        }
        (new.options.qos > QoS::AtMostOnce).then_some(new)
    }

    /// Tells a listening client of the chats that its user has joined and left, and of those whose
    /// rows have changed. Another part of history counts as a join, because a device must then
    /// fetch its copy again.
    fn send_notices(&mut self, before: Option<&UserMemberships>, now: &UserMemberships) {
        if !self.session.listens_to_chats() {
            return;
        }
        let (earlier, current) = (
            before.into_iter().flat_map(UserMemberships::subscriptions),
            now.subscriptions(),
        );
        let left = earlier.filter(|(filter, _)| now.qos_of(filter).is_none());
        let changed = current.filter_map(|(filter, _)| {
            let chat = filter.as_str();
            if before.and_then(|it| it.history_of(chat)) != now.history_of(chat) {
                return Some((filter, "joined"));
            }
            let is_updated = before?.row_fields_of(chat) != now.row_fields_of(chat);
            is_updated.then_some((filter, "updated"))
        });
        let events = left.map(|it| (it.0, "left")).chain(changed);
        for (filter, event) in events {
            // A leave may overtake the disconnect that a new deny rule causes. The client then
            // still has the chat, and only this notice makes it drop its copy.
            let session = self.session.session();
            let is_known = session.is_some_and(|it| it.subscription(filter).is_some());
            let chat = filter.as_str();
            if (is_known || self.permissions.may_know_of(&self.node.access, chat))
                && let Some(notice) = plain_notice(chat, event)
            {
                self.out
                    .send_chat_notice(self.node, self.handle, self.session, &notice);
            }
        }
    }

    /// Tells a listening client of the rows that a change of the ACL or of its credentials has
    /// altered. A chat that becomes hidden or visible is announced with its subscription.
    pub(crate) fn send_permission_notices(&mut self) {
        let terms = self.permissions.take_former_terms(&self.node.access);
        let (Some((former, current)), Some(memberships), true) = (
            terms,
            self.permissions.memberships(),
            self.session.listens_to_chats(),
        ) else {
            return;
        };
        let notice_of = |filter: &TopicFilter| {
            let chat = filter.as_str();
            let topic = TopicName::try_from(chat).ok()?;
            let partition = self.node.cluster.partition_of(&topic);
            let row = current.row(memberships, chat, partition)?;
            let earlier = former
                .iter()
                .filter_map(|it| it.row(memberships, chat, partition));
            let changed = earlier.filter(|it| *it != row);
            let has_new_scope = changed.map(|it| it.0 != row.0).max()?;
            plain_notice(chat, if has_new_scope { "joined" } else { "updated" })
        };
        for notice in memberships.subscriptions().filter_map(|it| notice_of(it.0)) {
            self.out
                .send_chat_notice(self.node, self.handle, self.session, &notice);
        }
    }

    /// Passes on a `read`, `muted` or `updated` notice, unless a rule denies its chat.
    pub(crate) fn send_marker_notice(&mut self, notice: &Message) {
        let chat = chat_topic(notice.topic.as_str());
        if chat.is_some_and(|it| self.permissions.may_know_of(&self.node.access, it)) {
            self.out
                .send_chat_notice(self.node, self.handle, self.session, notice);
        }
    }

    /// Removes the subscriptions of the memberships that have ended, and those that only they allowed.
    fn end(&mut self, before: &UserMemberships, after: &UserMemberships, now: Instant) {
        let Some(session) = self.session.session() else {
            return;
        };
        let left = before
            .subscriptions()
            .filter(|(filter, _)| after.qos_of(filter).is_none());
        let left: Vec<_> = left.map(|(filter, _)| filter.clone()).collect();
        if left.is_empty() {
            return;
        }
        self.permissions.unsubscribed(&left);
        let own = session.subscriptions().filter(|(filter, state)| {
            before.covers(filter)
                && before.qos_of(filter).is_none()
                && !self
                    .permissions
                    .may_subscribe(&self.node.access, filter, state.options.qos)
        });
        let own: Vec<_> = own.map(|(filter, _)| filter.clone()).collect();
        let context = self
            .node
            .subscribe_context(self.handle, self.persistent.as_deref());
        for filter in left.iter().chain(&own) {
            context.remove(filter, false, self.inbox);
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

/// A membership's subscription. It keeps the other options of one that is `present`.
fn subscription_of(
    filter: &TopicFilter,
    qos: QoS,
    present: Option<SubscriptionState>,
) -> Subscription {
    Subscription {
        filter: filter.clone(),
        options: SubscriptionOptions {
            qos,
            retain_handling: RetainHandling::DoNotSend,
            ..present.map(|it| it.options).unwrap_or_default()
        },
        id: present.and_then(|it| it.id),
        replaces: present.is_some(),
        from: None,
    }
}
