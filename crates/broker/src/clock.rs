//! The node's reading of the wall clock.

use std::sync::LazyLock;
use std::time::{Instant, SystemTime};

use magpie_codec::Message;
use magpie_inbox::Now;

/// Milliseconds since 1970. For stamps and expiry only; nothing is ordered by it.
pub(crate) fn wall_ms() -> u64 {
    magpie_failpoint::wall_clock()
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0, |since| {
            u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
        })
}

/// The same at an instant that is known: for people, who do not mind if the wall clock was set since.
pub(crate) fn wall_ms_at(instant: Instant) -> u64 {
    static BEGAN: LazyLock<(Instant, u64)> = LazyLock::new(|| (Instant::now(), wall_ms()));
    let (began, began_ms) = *BEGAN;
    let since = instant.saturating_duration_since(began).as_millis();
    began_ms.saturating_add(u64::try_from(since).unwrap_or(u64::MAX))
}

pub(crate) fn now() -> Now {
    Now {
        instant: Instant::now(),
        wall_ms: wall_ms(),
    }
}

/// When a message that was accepted at `published_ms` expires. Most never do, and no clock is read for them.
pub(crate) fn expires_at(message: &Message, published_ms: u64) -> Option<Instant> {
    message.properties.as_ref()?.expiry_interval_s?;
    now().expiry_of(message, published_ms)
}
