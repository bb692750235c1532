//! Drives the connection's replays (`$from/` subscriptions): starts the reads that the inbox requests, and applies the client's current
//! permission to what they return.

use std::cell::LazyCell;
use std::sync::Arc;

use magpie_codec::Packet;
use magpie_inbox::{Origin, ReplayPart, ReplayRead};
use magpie_session::Delivery;
use magpie_state::Replay;

use super::Driver;
use crate::subscribe::replay;
use crate::{clock, task};

impl Driver {
    /// Tells the session whether `$history/` and `$from/` are reserved in this SUBSCRIBE or UNSUBSCRIBE. A replay can be ended after the last rule is removed.
    pub(super) fn reserve_history(&mut self, packet: &Packet) {
        let may_end =
            matches!(packet, Packet::Unsubscribe(_)) && self.inbox.replays().next().is_some();
        self.session
            .reserve_history(may_end || self.node.cluster.has_history_rules());
    }

    /// Drops the live messages that a replay will read from history. Returns whether the inbox has taken any from the mailbox.
    #[cold]
    pub(super) fn sift(&mut self) -> bool {
        // During a subscription change, the session does not have all the subscriptions that the messages are for.
        let (Some(session), Some(permissions), false) = (
            self.session.session(),
            &mut self.permissions,
            self.subscribing.holds_deliveries(),
        ) else {
            return false;
        };
        let node = &self.node;
        let rules = LazyCell::new(|| (node.cluster.history_rules(), clock::wall_ms()));
        let can_read = |replay: &Replay, delivery: &Delivery| {
            let (Origin::Log(partition, position), Some(stamp)) =
                (Origin::from(delivery.token), delivery.message.stamp)
            else {
                return false;
            };
            let ((rules, now_ms), published_ms) = (&*rules, stamp.published_ms());
            // A queued message may be older than history.
            let is_kept =
                replay::rules_for(rules, &replay.rules, &delivery.message.topic).any(|rule| {
                    published_ms
                        >= rule
                            .created_ms
                            .max(now_ms.saturating_sub(rule.retention_s.saturating_mul(1000)))
                });
            let windows =
                permissions.history_windows(&node.access, replay.filter.as_str(), partition);
            is_kept && windows.iter().any(|it| it.contains(position, published_ms))
        };
        let passed = |partition| node.subscribers.positions.passed(partition);
        self.inbox
            .sift(&*self.handle.mailbox, session, passed, can_read)
    }

    /// Starts to read a step.
    #[cold]
    pub(super) fn read_replay(&mut self, read: ReplayRead) {
        let Some(permissions) = &mut self.permissions else {
            return;
        };
        let windows_of = |it: &ReplayPart| {
            permissions.history_windows(&self.node.access, it.filter.as_str(), it.cursor.partition)
        };
        let windows = read.parts.iter().map(windows_of).collect();
        let epoch = self.persistent.as_ref().map(|it| it.epoch);
        task::spawn(replay::read_step(
            Arc::clone(&self.node),
            Arc::clone(&self.handle),
            epoch,
            read,
            windows,
        ));
    }

    /// Passes a step to the inbox.
    pub(super) fn take_replayed(&mut self, mut read: ReplayRead) {
        let (Some(client), Some(session), Some(permissions)) = (
            self.handle.client(),
            self.session.session(),
            &mut self.permissions,
        ) else {
            return;
        };
        for part in &mut read.parts {
            if let Some(page) = &mut part.page {
                // The permission may have changed during the read.
                let windows = permissions.history_windows(
                    &self.node.access,
                    part.filter.as_str(),
                    part.cursor.partition,
                );
                page.items.retain(|item| {
                    windows
                        .iter()
                        .any(|it| it.contains(item.position, item.published_ms))
                });
                self.node
                    .metrics
                    .replayed
                    .increment(page.items.len() as u64);
            }
        }
        self.inbox
            .handle_replayed(&*self.handle.mailbox, read, client, session, clock::now());
    }
}
