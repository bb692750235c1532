//! A node's report of its clocks, and the sample that the receiver takes from it.

use std::time::Duration;

use crate::Interval;
use crate::clock::{TIME_US_MAX, micros};

/// Reports are rounded down to this.
const RESOLUTION_US: i64 = 1000;

/// The clocks of a node, as its reply to a ping carries them. Times are in Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Report {
    /// Its system clock.
    pub system_ms: u64,
    /// Its first reading.
    pub first_ms: u64,
    /// Its second reading. Without an agreed time, that is the saved one, if it has any.
    pub second_ms: Option<u64>,
    /// For how long the second reading has not followed a jump of the first.
    pub held: Option<Duration>,
    /// Whether that hold began at a start, from a saved reading.
    pub is_resumed: bool,
    /// Whether it has had an agreed time since its start.
    pub is_agreed: bool,
}

/// A report, as offsets from the receiver's monotonic clock. So it remains valid while it ages,
/// whatever the receiver's system clock does.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    /// The monotonic time at which the ping was sent.
    pub(crate) asked_us: i64,
    pub(crate) system: Interval,
    pub(crate) first: Interval,
    pub(crate) second: Option<i64>,
    pub(crate) held_since_us: Option<i64>,
    pub(crate) is_resumed: bool,
    pub(crate) is_agreed: bool,
}

impl Sample {
    /// Takes a report that has arrived at the monotonic time `now_us`. The node has read its clocks
    /// at some moment of the round trip.
    pub fn new(report: Report, round_trip: Duration, now_us: i64) -> Self {
        let asked_us = now_us - micros(round_trip);
        let offset = |ms| Interval {
            low: from_ms(ms) - now_us - RESOLUTION_US,
            high: from_ms(ms) - asked_us + 2 * RESOLUTION_US,
        };
        Self {
            asked_us,
            system: offset(report.system_ms),
            first: offset(report.first_ms),
            second: report.second_ms.map(|ms| offset(ms).middle()),
            held_since_us: report.held.map(|held| now_us - micros(held)),
            is_resumed: report.is_resumed,
            is_agreed: report.is_agreed,
        }
    }
}

/// Unix milliseconds in microseconds. A peer or a file may hold any value.
pub(crate) fn from_ms(ms: u64) -> i64 {
    micros(Duration::from_millis(ms))
}

/// The reverse of [`from_ms`].
pub(crate) fn to_ms(us: i64) -> u64 {
    us.clamp(0, TIME_US_MAX).cast_unsigned() / 1000
}
