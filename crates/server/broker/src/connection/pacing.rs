//! Limits how far deliveries run ahead of what a client's link carries, so that SUBACK, PUBACK and PINGRESP do not wait behind queued messages.
//!
//! Bytes that have left the connection task cannot be overtaken. They queue in two places, and each has a limit here:
//!
//! - [`WriteAhead`]: the write buffer and the socket. It follows what the socket accepts, and covers every QoS.
//! - [`AckWindow`]: the buffers of load balancers and of the network, which the socket does not show. It follows the client's acknowledgements.
//!
//! Both start small and grow exponentially on a fast link. This module reads no clock: the caller passes the time.

use std::time::{Duration, Instant};

use magpie_codec::QoS;
use magpie_session::Delivery;

/// The lower bound of both limits: one second of a slow mobile link.
const BYTES_MIN: u32 = 16 * 1024;

/// This many messages may always be unacknowledged, whatever their size.
const MESSAGES_MIN: u32 = 16;

/// The window holds what the client acknowledges in this time. It grows only on links whose round trip is shorter.
const PERIOD: Duration = Duration::from_secs(1);

/// A client that acknowledges nothing of a full window for this long is assumed to defer its acknowledgements.
const DEFERS_AFTER: Duration = Duration::from_secs(2);

/// Limits the deliveries of one write.
#[derive(Debug)]
pub(super) struct WriteAhead {
    bytes_max: u32,
    /// The socket did not accept all of the last write.
    is_blocked: bool,
}

impl WriteAhead {
    pub(super) const fn new() -> Self {
        Self {
            bytes_max: BYTES_MIN,
            is_blocked: false,
        }
    }

    /// Whether another delivery may join the `buffered` bytes.
    pub(super) const fn allows(&self, buffered: usize) -> bool {
        !self.is_blocked && buffered < self.bytes_max as usize
    }

    /// Records an attempt to write `bytes`.
    pub(super) fn handle_write(&mut self, bytes: usize, is_complete: bool) {
        match (self.is_blocked, is_complete) {
            (false, true) if bytes >= self.bytes_max as usize => {
                self.bytes_max = self.bytes_max.saturating_mul(2);
            }
            (false, false) => self.bytes_max = (self.bytes_max / 2).max(BYTES_MIN),
            _ => {}
        }
        self.is_blocked = !is_complete;
    }
}

/// Limits the unacknowledged QoS 1 and 2 deliveries to about one [`PERIOD`] of the client's throughput.
#[derive(Debug)]
pub(super) struct AckWindow {
    unacknowledged: u32,
    unacknowledged_bytes: u32,
    /// Bytes acknowledged in the current period and in the one before.
    acknowledged_bytes: [u32; 2],
    /// The end of the current period; `None` if the window is disabled.
    period_end: Option<Instant>,
}

impl AckWindow {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            unacknowledged: 0,
            unacknowledged_bytes: 0,
            acknowledged_bytes: [0; 2],
            period_end: Some(now),
        }
    }

    /// Removes the limit for the rest of the connection.
    pub(super) const fn disable(&mut self) {
        self.period_end = None;
    }

    pub(super) fn is_full(&self) -> bool {
        let [current, previous] = self.acknowledged_bytes;
        self.unacknowledged >= MESSAGES_MIN
            && self.unacknowledged_bytes >= BYTES_MIN.saturating_add(current.max(previous))
            && self.period_end.is_some()
    }

    pub(super) fn handle_delivery(&mut self, delivery: &Delivery, now: Instant) {
        if delivery.qos > QoS::AtMostOnce {
            let message = &delivery.message;
            self.handle_sent(message.topic.as_str().len() + message.payload.len(), now);
        }
    }

    fn handle_sent(&mut self, bytes: usize, now: Instant) {
        self.advance(now);
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.unacknowledged += 1;
        self.unacknowledged_bytes = self.unacknowledged_bytes.saturating_add(bytes);
    }

    pub(super) fn handle_acknowledged(&mut self, now: Instant) {
        let bytes = self.forget_one();
        self.advance(now);
        self.acknowledged_bytes[0] = self.acknowledged_bytes[0].saturating_add(bytes);
    }

    /// Removes a message, and returns its size. Sizes are not kept, so each counts as the average. A message of an earlier connection was never
    /// counted.
    pub(super) fn forget_one(&mut self) -> u32 {
        let bytes = self.unacknowledged_bytes.checked_div(self.unacknowledged);
        self.unacknowledged = self.unacknowledged.saturating_sub(1);
        self.unacknowledged_bytes -= bytes.unwrap_or(0);
        debug_assert!(
            self.unacknowledged > 0 || self.unacknowledged_bytes == 0,
            "an empty window has no bytes"
        );
        bytes.unwrap_or(0)
    }

    /// When to [`disable`](Self::disable) a full window. A client that acknowledges in batches would otherwise wait for the next message forever.
    pub(super) fn gives_up_at(&self) -> Option<Instant> {
        let period_end = self.period_end.filter(|_| self.is_full())?;
        Some(period_end + DEFERS_AFTER)
    }

    fn advance(&mut self, now: Instant) {
        if let Some(end) = self.period_end.filter(|end| now >= *end) {
            let was_idle = now >= end + PERIOD;
            self.acknowledged_bytes = [
                0,
                if was_idle {
                    0
                } else {
                    self.acknowledged_bytes[0]
                },
            ];
            self.period_end = Some(now + PERIOD);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const MESSAGE_BYTES: usize = 2000;

    /// Sends queued messages over a link for `time`, with at most 256 messages in flight. Returns the most that were in flight.
    fn most_in_flight(bytes_per_s: u32, round_trip_ms: u64, time: Duration) -> usize {
        let start = Instant::now();
        let mut window = AckWindow::new(start);
        let mut now = start;
        let mut link_free_at = start;
        let mut acknowledged_at = VecDeque::new();
        let mut most = 0;
        while now < start + time {
            while !window.is_full() && acknowledged_at.len() < 256 {
                window.handle_sent(MESSAGE_BYTES, now);
                link_free_at =
                    link_free_at.max(now) + Duration::from_secs(MESSAGE_BYTES as u64) / bytes_per_s;
                acknowledged_at.push_back(link_free_at + Duration::from_millis(round_trip_ms));
            }
            most = most.max(acknowledged_at.len());
            now = acknowledged_at.pop_front().expect("the window is not 0");
            assert!(window.gives_up_at().is_none_or(|at| now < at));
            window.handle_acknowledged(now);
        }
        most
    }

    #[test]
    fn the_window_stays_small_on_a_slow_link() {
        assert!(most_in_flight(16_000, 300, Duration::from_secs(600)) <= 18);
    }

    #[test]
    fn the_window_opens_within_a_few_round_trips_on_a_fast_link() {
        for round_trip_ms in [1, 50, 600] {
            let time = Duration::from_millis(10 * round_trip_ms);
            assert_eq!(most_in_flight(100_000_000, round_trip_ms, time), 256);
        }
    }

    #[test]
    fn a_past_burst_does_not_widen_the_window() {
        let start = Instant::now();
        let mut window = AckWindow::new(start);
        for _ in 0..1000 {
            window.handle_sent(MESSAGE_BYTES, start);
            window.handle_acknowledged(start);
        }
        // This one stays unacknowledged in between.
        window.handle_sent(MESSAGE_BYTES, start);
        let later = start + 10 * PERIOD;
        for _ in 1..MESSAGES_MIN {
            window.handle_sent(MESSAGE_BYTES, later);
        }
        assert!(window.gives_up_at() >= Some(later + DEFERS_AFTER));
    }

    #[test]
    fn writes_grow_while_the_socket_accepts_them() {
        let mut ahead = WriteAhead::new();
        let bytes = BYTES_MIN as usize;
        assert!(ahead.allows(bytes - 1) && !ahead.allows(bytes));
        ahead.handle_write(bytes, true);
        assert!(ahead.allows(2 * bytes - 1) && !ahead.allows(2 * bytes));
        ahead.handle_write(2 * bytes, false);
        assert!(!ahead.allows(0));
        ahead.handle_write(bytes, true);
        assert!(ahead.allows(bytes - 1) && !ahead.allows(bytes));
    }
}
