//! Counts a client's packets against its publish rate, and follows reloads of that rate.
//!
//! `reading` pauses or disconnects the client.

use std::time::Instant;

use magpie_access::Subject;
use magpie_auth::Identity;
use magpie_codec::{Packet, Will};
use magpie_session::Connection;

use super::Shared;
use crate::auth::reserved_topics::is_request;
use crate::limits::publish_rate::{PublishRate, RateVerdict};

/// The publish rate limit of one connection.
pub(super) struct RateLimit {
    /// Present if the client has a limit.
    limiter: Option<Box<PublishRate>>,
    /// The revision of the settings from which the connection's rate limiters were made.
    pub(super) revision: u16,
    /// The client exceeded its limit and is to be disconnected.
    pub(super) was_too_fast: bool,
}

impl RateLimit {
    pub(super) fn new(node: &Shared) -> Self {
        Self {
            limiter: None,
            revision: node.current.rates_revision(),
            was_too_fast: false,
        }
    }

    /// Starts afresh with the rates that apply to `identity` now.
    pub(super) fn renew(&mut self, node: &Shared, identity: &Identity, now: Instant) {
        let config = node.current.get();
        self.limiter = config.session.rate(&identity.extras.limits, now);
    }

    /// Counts a CONNECT, and returns whether the client may attach.
    pub(super) fn admit_connect(
        &self,
        node: &Shared,
        subject: &Subject,
        will: Option<&Will>,
        now: Instant,
    ) -> bool {
        match &self.limiter {
            Some(limiter) if node.current.counts_packets() => node
                .spent_limiters
                .admit_connect(subject, limiter, will, now),
            _ => true,
        }
    }

    /// Continues where a closed connection of the same user stopped.
    pub(super) fn resume(&mut self, node: &Shared, subject: &Subject, now: Instant) {
        if let Some(limiter) = &mut self.limiter {
            node.spent_limiters.resume(subject, limiter, now);
        }
    }

    /// Leaves the limiter to the user's next connection.
    pub(super) fn leave(&mut self, node: &Shared, subject: &Subject) {
        if let Some(limiter) = self.limiter.take() {
            node.spent_limiters.keep(subject, *limiter, Instant::now());
        }
    }

    pub(super) const fn is_limited(&self) -> bool {
        self.limiter.is_some()
    }

    pub(super) fn paused_until(&self, now: Instant) -> Option<Instant> {
        self.limiter.as_ref()?.paused_until(now)
    }

    /// Counts a packet of this size. Returns the same as [`count`](Self::count).
    pub(super) fn count_packet(
        &mut self,
        node: &Shared,
        session: &Connection,
        packet: &Packet,
        bytes: usize,
        now: Instant,
    ) -> bool {
        let Packet::Publish(publish) = packet else {
            if let Packet::Subscribe(_) | Packet::Unsubscribe(_) = packet {
                self.count_request(node, bytes, now);
            }
            return false;
        };
        let topic = session.topic_of(publish).map_or("", |it| it.as_str());
        // Requests to `$history/` and `$chats/` have a rate of their own.
        let is_request = is_request(topic);
        if !node.current.counts_packets() {
            return self.count(node, u64::from(!is_request), publish.payload.len(), now);
        }
        // A record also has the client id, and the topic that an alias stands for.
        let aliased = publish.topic.as_ref().map_or(topic.len(), |_| 0);
        let bytes = bytes + aliased + session.client_id().map_or(0, |it| it.len());
        if is_request {
            self.count_request(node, bytes, now);
            return false;
        }
        self.count(node, 1, bytes, now)
    }

    /// Counts a packet that is no message but can cause a write, if whole packets count.
    pub(super) fn count_request(&mut self, node: &Shared, bytes: usize, now: Instant) {
        if let Some(limiter) = &mut self.limiter
            && node.current.counts_packets()
            && limiter.count_request(bytes, now)
        {
            node.metrics.rate_exceeded.increment(1);
        }
    }

    /// Returns true if the message is rejected and the connection must close.
    pub(super) fn count(
        &mut self,
        node: &Shared,
        messages: u64,
        bytes: usize,
        now: Instant,
    ) -> bool {
        let Some(limiter) = &mut self.limiter else {
            return false;
        };
        let verdict = limiter.count(messages, bytes, now);
        if verdict != RateVerdict::WithinLimit {
            node.metrics.rate_exceeded.increment(1);
        }
        self.was_too_fast |= verdict == RateVerdict::Disconnect;
        self.was_too_fast
    }
}
