//! The time by which messages expire on their way to a client.

use std::time::Instant;

use magpie_cluster::Clock;
use magpie_codec::Message;
use magpie_inbox::Now;

pub(crate) fn now(clock: &Clock) -> Now {
    now_at(clock, Instant::now())
}

/// As [`now`], for a caller that has just read the monotonic clock.
pub(crate) fn now_at(clock: &Clock, instant: Instant) -> Now {
    Now {
        instant,
        wall_ms: clock.later().ms(),
    }
}

/// When a message that was accepted at `published_ms` expires. Most messages have no expiry, and no clock is read for them.
pub(crate) fn expires_at(clock: &Clock, message: &Message, published_ms: u64) -> Option<Instant> {
    message.properties.as_ref()?.expiry_interval_s?;
    now(clock).expiry_of(message, published_ms)
}
