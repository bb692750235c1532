//! Notices client ids that several devices use at once, and so keep taking over from each other.
//!
//! The node that loses a connection counts, so the successor may be on any node. A failover or a
//! lost network causes one takeover per client, and a conflict causes them without end.

use std::time::{Duration, Instant};

use magpie_state::ClientId;

use crate::limits::repeats::Repeats;

/// This many takeovers in a row are a conflict.
const TAKEOVERS_MIN: u32 = 5;
/// A longer pause between two takeovers ends the series, and the conflict.
const PAUSE_MAX: Duration = Duration::from_secs(120);

/// The recent takeovers of this node's connections.
pub(crate) struct Conflicts(Repeats<ClientId>);

impl Default for Conflicts {
    fn default() -> Self {
        Self(Repeats::new(TAKEOVERS_MIN, PAUSE_MAX))
    }
}

impl Conflicts {
    /// Notes that an accepted connection of `client` was taken over.
    pub(crate) fn note_takeover(&self, client: &ClientId, now: Instant) {
        if self.0.note(client, now, || client.clone()) {
            magpie_metrics::CLIENT_ID_CONFLICTS_TOTAL.increment(1);
        }
    }

    /// The clients that are in a conflict now, ordered by id.
    pub(crate) fn clients(&self, now: Instant) -> Vec<ClientId> {
        self.0.named(now)
    }
}
