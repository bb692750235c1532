//! The rate limit on one client's PUBLISH packets: a token bucket for messages and one for bytes, each with a burst of one second.
//!
//! `connection::rate_limit` counts each message here before the session sees it.

use std::time::Instant;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};

use crate::limits::token_bucket::TokenBucket;

/// With [`BytesCount::Packet`], a request costs this many bytes beyond its size, because even the
/// smallest can cause a commit.
const REQUEST_BYTES: u64 = 1024;
/// At a low byte rate, that cost is reduced to allow about this many requests a second.
const REQUESTS_PER_S_MIN: u64 = 64;

/// The bytes that count towards a client's byte rate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BytesCount {
    /// Only the payloads of PUBLISH packets.
    #[default]
    Payload,
    /// All packets with which a client can write to the log, whole.
    Packet,
}

/// The action taken when a client exceeds its publish rate limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RatePolicy {
    /// Reading pauses until the client is within its limit, so TCP applies backpressure.
    #[default]
    Throttle,
    /// The connection is closed (0x96).
    Disconnect,
}

/// The publish rate limiter of one connection.
#[derive(Debug)]
pub(crate) struct PublishRate {
    messages: TokenBucket,
    bytes: TokenBucket,
    policy: RatePolicy,
    /// Reading is paused until this time.
    paused_until: Option<Instant>,
}

/// The result of counting a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RateVerdict {
    /// The client is within its limit.
    WithinLimit,
    /// The client is above its limit, and reading must pause.
    Throttle,
    /// The client is above its limit, and the connection must close.
    Disconnect,
}

impl PublishRate {
    /// A rate of 0 is unlimited. Returns `None` if both are.
    pub(crate) fn new(
        messages_per_s: u32,
        bytes_per_s: ByteSize,
        policy: RatePolicy,
        now: Instant,
    ) -> Option<Box<Self>> {
        if messages_per_s == 0 && bytes_per_s.as_u64() == 0 {
            return None;
        }
        Some(Box::new(Self {
            messages: TokenBucket::new(u64::from(messages_per_s), now),
            bytes: TokenBucket::new(bytes_per_s.as_u64(), now),
            policy,
            paused_until: None,
        }))
    }

    /// Counts a packet, as this many `messages`.
    pub(crate) fn count(&mut self, messages: u64, bytes: usize, now: Instant) -> RateVerdict {
        let fits_burst = self.bytes.can_hold(bytes as u64);
        let messages = self.messages.take(messages, now);
        let bytes = self.bytes.take(bytes as u64, now);
        let pause = messages.max(bytes);
        if pause.is_zero() {
            return RateVerdict::WithinLimit;
        }
        self.paused_until = now.checked_add(pause);
        match self.policy {
            // A single message above the burst size is only throttled. If disconnected, its client would resend it forever.
            RatePolicy::Disconnect if fits_burst => RateVerdict::Disconnect,
            _ => RateVerdict::Throttle,
        }
    }

    /// Counts a packet that is no message. It only throttles: a client that was disconnected for its
    /// SUBSCRIBE packets would repeat them on every connection. Returns whether reading must pause.
    pub(crate) fn count_request(&mut self, bytes: usize, now: Instant) -> bool {
        let pause = self.bytes.take(self.request_cost(bytes), now);
        if pause.is_zero() {
            return false;
        }
        let until = match self.policy {
            RatePolicy::Throttle => now.checked_add(pause),
            // With an empty bucket, the next message would disconnect the client.
            RatePolicy::Disconnect => Some(self.bytes.full_at()),
        };
        self.paused_until = self.paused_until.max(until);
        true
    }

    /// The bytes that a request of this size counts as.
    pub(crate) fn request_cost(&self, bytes: usize) -> u64 {
        bytes as u64 + REQUEST_BYTES.min(self.bytes.per_s() / REQUESTS_PER_S_MIN)
    }

    /// Continues the limiter of a closed connection that had the same rates.
    pub(crate) fn resume(&mut self, spent: Self) {
        *self = Self {
            policy: self.policy,
            ..spent
        };
        if self.policy == RatePolicy::Disconnect {
            // With an empty bucket, the client's first retry would disconnect it again, and so on forever.
            self.paused_until = Some(self.full_at());
        }
    }

    /// Forgives what would not be refilled by `at`.
    pub(crate) fn refill_by(&mut self, at: Instant) {
        self.messages.refill_by(at);
        self.bytes.refill_by(at);
        self.paused_until = self.paused_until.map(|until| until.min(at));
    }

    /// The limits for messages and for bytes.
    pub(crate) const fn per_s(&self) -> (u64, u64) {
        (self.messages.per_s(), self.bytes.per_s())
    }

    /// When the whole burst is available again.
    pub(crate) fn full_at(&self) -> Instant {
        self.messages.full_at().max(self.bytes.full_at())
    }

    /// The end of the current pause, if there is one.
    pub(crate) fn paused_until(&self, now: Instant) -> Option<Instant> {
        self.paused_until.filter(|until| *until > now)
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use std::time::Duration;

    use super::*;

    fn rate(messages: u32, bytes: u64, now: Instant) -> Box<PublishRate> {
        PublishRate::new(messages, ByteSize(bytes), RatePolicy::Throttle, now).unwrap()
    }

    #[test]
    fn a_second_may_come_at_once_and_then_the_rate_holds() {
        let now = Instant::now();
        let mut rate = rate(10, 0, now);
        for _ in 0..10 {
            assert_eq!(rate.count(1, 1000, now), RateVerdict::WithinLimit);
        }
        assert_eq!(rate.count(1, 1000, now), RateVerdict::Throttle);
        assert_eq!(
            rate.paused_until(now),
            Some(now + Duration::from_millis(100))
        );
        let later = now + Duration::from_millis(100);
        assert_eq!(rate.paused_until(later), None);
        let verdict = rate.count(1, 1000, later);
        assert_eq!(verdict, RateVerdict::Throttle, "one in a tenth of a second");
        let much_later = now + Duration::from_secs(60);
        for _ in 0..10 {
            assert_eq!(rate.count(1, 1000, much_later), RateVerdict::WithinLimit);
        }
        let verdict = rate.count(1, 1000, much_later);
        assert_eq!(verdict, RateVerdict::Throttle, "no more is saved up");
    }

    #[test]
    fn a_message_larger_than_a_second_takes_its_time() {
        let now = Instant::now();
        for policy in [RatePolicy::Throttle, RatePolicy::Disconnect] {
            let mut rate = PublishRate::new(0, ByteSize(1000), policy, now).unwrap();
            assert_eq!(rate.count(1, 5000, now), RateVerdict::Throttle);
            assert_eq!(rate.paused_until(now), Some(now + Duration::from_secs(4)));
            let next = rate.count(1, 1, now) == RateVerdict::Disconnect;
            assert_eq!(next, policy == RatePolicy::Disconnect);
        }
    }

    #[test]
    fn without_bounds_nothing_is_counted() {
        let now = Instant::now();
        assert!(PublishRate::new(0, ByteSize(0), RatePolicy::Disconnect, now).is_none());
    }
}
