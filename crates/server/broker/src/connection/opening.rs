//! The state of a connection that is not accepted yet: its half-open slot until CONNECT, and then
//! the start of its connect latency.

use std::time::Instant;

use crate::latency::Histogram;
use crate::limits::slots::HalfOpen;

pub(super) enum Opening {
    AwaitingConnect(HalfOpen),
    /// The node has read CONNECT, or the latest AUTH, at this time. The time that a client takes to
    /// answer a challenge is not the node's latency.
    Connecting(Instant),
}

impl Opening {
    pub(super) const fn half_open(&self) -> Option<&HalfOpen> {
        match self {
            Self::AwaitingConnect(half_open) => Some(half_open),
            Self::Connecting(_) => None,
        }
    }

    /// Records the latency of a successful CONNACK. Refusals are not recorded, so a client without
    /// credentials cannot add values to the histogram.
    pub(super) fn accept(&self, histogram: &Histogram) {
        if let Self::Connecting(read_at) = self {
            histogram.record(read_at.elapsed(), 1);
        }
    }
}
