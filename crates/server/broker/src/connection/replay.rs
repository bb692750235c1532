//! Drives the connection's replays (`$from/` subscriptions): starts the reads that the inbox requests, and tells it of the client's
//! current permission and of the history rules.

use std::cell::LazyCell;
use std::sync::Arc;

use magpie_codec::{TopicFilter, TopicName};
use magpie_inbox::ReplayRead;
use magpie_state::Replay;

use super::Driver;
use crate::subscribe::replay;
use crate::{clock, task};

impl Driver {
    /// Applies a changed permission to the replays, and discards the live messages that they will read from history. Returns whether the inbox
    /// has taken any message.
    #[cold]
    pub(super) fn sift(&mut self) -> bool {
        // During a subscription change, the session does not have all the subscriptions that the messages are for.
        let (Some(client), Some(session), Some(permissions), false) = (
            self.handle.client(),
            self.session.session(),
            &mut self.permissions,
            self.subscribing.holds_deliveries(),
        ) else {
            return false;
        };
        let (node, mailbox, now) = (
            &self.node,
            &*self.handle.mailbox,
            clock::now(&self.node.cluster.clock),
        );
        let has_changed = permissions.take_history_change(&node.access);
        let permitted = |filter: &TopicFilter, partition| {
            permissions.replay_windows(&node.access, filter, partition)
        };
        let notice = |it: &Replay| {
            let reason = match it.is_ended() {
                true => "unsubscribed",
                false => "not_authorized",
            };
            let replay = (&it.filter, it.start.as_str());
            replay::gap_notice(
                &node.metrics,
                replay,
                reason,
                Some(node.cluster.clock.later_ms()),
            )
        };
        self.inbox
            .narrow_replays(mailbox, session, now, has_changed, permitted, notice);
        let rules = LazyCell::new(|| node.cluster.history.rules());
        let has_rule = |it: &Replay, topic: &TopicName| replay::has_rule(&rules, &it.rules, topic);
        let passed = |partition| node.clients.subscribers.positions.passed(partition);
        self.inbox
            .sift(mailbox, client, session, now, passed, has_rule)
    }

    /// Starts a read of history.
    #[cold]
    pub(super) fn read_replay(&self, read: ReplayRead) {
        let (reader, handle) = (Arc::clone(&self.node.replays), Arc::clone(&self.handle));
        let epoch = self.persistent.as_ref().map(|it| it.epoch);
        let wants_live = self.session.wants_live();
        task::spawn(replay::read_step(reader, handle, epoch, read, wants_live));
    }

    /// Passes the result of a read to the inbox.
    pub(super) fn take_replayed(&mut self, read: ReplayRead) {
        let pages = read.parts.iter().filter_map(|it| it.page.as_ref());
        let messages: usize = pages.map(|it| it.items.len()).sum();
        self.node.metrics.replayed.increment(messages as u64);
        self.inbox.handle_replayed(read);
    }
}
