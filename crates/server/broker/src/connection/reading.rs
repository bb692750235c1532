//! Reads from the socket, decodes packets and feeds them to the session: the first step of a message's path.
//!
//! Backpressure is applied here. Reading pauses while the write buffer or the cluster's queue is full, while the client is above its rate limit, or
//! while memory is short.
//! The meaning of the packets is left to the session.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::{BufMut as _, BytesMut};
use magpie_codec::Packet;
use magpie_failpoint::fail_point;
use magpie_session::Eviction;
use tokio_util::io::poll_read_buf;

use super::memory::Intake;
use super::read_buffer::{COPIED_BYTES_MAX, ReadBuffer};
use super::will::WillTopic;
use super::{Driver, Opening, Pause};
use crate::abandoned;
use crate::limits::token_bucket::TokenBucket;
use crate::memory::{Action, Pressure};
use crate::packet_trace::From;

impl Driver {
    /// Reads once, and handles all complete packets. Returns whether it made progress.
    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        pressure: Pressure,
        now: Instant,
    ) -> bool {
        let was_paused = self.input.intake == Intake::Paused;
        if was_paused {
            self.input.intake = Intake::Heavy;
        }
        if self.end.is_some() || self.submitting.is_some() || !self.out.can_write(&self.node) {
            return false;
        }
        if !self.session.wants_packets() {
            return false;
        }
        if !self.may_take(now) {
            return self.poll_urgent(cx, now);
        }
        self.input.release_overtaken();
        if self.input.is_stalled {
            let mut buffer = ReadBuffer::of(std::mem::take(&mut self.input.unread));
            self.decode(&mut buffer.bytes, now);
            self.input.unread = buffer.close();
            return true;
        }
        let bytes_max =
            self.input
                .bytes_to_read(&self.node.memory, &self.socket, was_paused, pressure);
        if bytes_max == 0 {
            return false;
        }
        debug_assert!(
            self.input.overtaking.is_none(),
            "held packets precede those in the socket"
        );
        let announced = self.input.announced_bytes();
        let mut buffer = ReadBuffer::open(&mut self.input.unread, announced, pressure.is_short());
        let mut limited = (&mut buffer.bytes).limit(bytes_max);
        let bytes = match poll_read_buf(Pin::new(&mut self.socket), cx, &mut limited) {
            Poll::Pending => {
                self.input.unread = buffer.close();
                self.input.note_read(&self.node.memory, 0);
                return false;
            }
            Poll::Ready(Ok(0) | Err(_)) => {
                self.session.handle_disconnected(now);
                self.drain(now);
                0
            }
            Poll::Ready(Ok(bytes)) => {
                self.decode(&mut buffer.bytes, now);
                bytes
            }
        };
        self.input.unread = buffer.close();
        self.input.note_read(&self.node.memory, bytes);
        if self.has_excessive_connect(pressure) {
            self.node.memory.note(Action::RefuseConnection, 1);
            self.evict(Eviction::MemoryShort, now);
        }
        true
    }

    /// Reads ahead while the client is throttled, and handles only its AUTH and PINGREQ packets. Returns whether it made progress.
    fn poll_urgent(&mut self, cx: &mut Context<'_>, now: Instant) -> bool {
        if self.rate.was_too_fast
            || self.input.oversized.is_some()
            || self.throttled_until(now).is_none()
        {
            return false;
        }
        let share = self.node.memory.pressure().connection_bytes_max();
        let Some(mut urgent) = self.input.read_urgent(cx, &mut self.socket, share) else {
            return false;
        };
        while let Some(decoded) = self.input.decoder.decode(&mut urgent).transpose() {
            match decoded {
                Ok(packet) => {
                    self.note_packet(&packet, now);
                    self.session.handle_packet(packet, now);
                }
                Err(error) => {
                    urgent.clear();
                    self.session.handle_decode_error(error, now);
                }
            }
            self.drain(now);
        }
        true
    }

    /// Whether the client has abandoned its CONNECT. The socket is not read while that is pending.
    pub(super) fn has_given_up(&mut self, now: Instant) -> bool {
        if self.session.is_connected() {
            return false;
        }
        let is_abandoned =
            abandoned::after_reading(&mut self.socket, &mut self.input.unread, &self.handle, now);
        self.input.is_stalled |= !self.input.unread.is_empty();
        is_abandoned
    }

    fn decode(&mut self, buffer: &mut BytesMut, now: Instant) {
        self.input.is_stalled = false;
        if self.rate.revision != self.node.current.rates_revision() {
            self.renew_rates(now);
        }
        // One timestamp serves all packets of this read.
        self.handle.heard(now);
        if !self.pass_over(buffer, now) {
            return;
        }
        while self.end.is_none() {
            if !self.session.wants_packets() || !self.may_take(now) || self.pause.holds(buffer) {
                self.input.is_stalled = !buffer.is_empty();
                return;
            }
            let unread = buffer.len();
            match self.input.decoder.decode(buffer) {
                Ok(Some(packet)) => {
                    self.note_packet(&packet, now);
                    let bytes = unread - buffer.len();
                    if self.rate.is_limited()
                        && self
                            .rate
                            .count_packet(&self.node, &self.session, &packet, bytes, now)
                    {
                        return self.discard(packet);
                    }
                    self.session.handle_packet(packet, now);
                }
                Ok(None) => {
                    if buffer.len() > COPIED_BYTES_MAX {
                        // Each part of a large packet restarts the Keep Alive. Otherwise a client on a slow link would time out, and resend the
                        // packet on every new connection.
                        self.session.set_reading_paused(true, now);
                    }
                    return;
                }
                Err(error) if self.input.lets_pass(&self.session, &error, buffer) => {
                    if !self.pass_over(buffer, now) {
                        return;
                    }
                }
                Err(error) => self.session.handle_decode_error(error, now),
            }
            self.drain(now);
        }
    }

    /// Discards the PUBLISH for which the client is disconnected.
    #[cold]
    fn discard(&mut self, packet: Packet) {
        if let Packet::Publish(publish) = packet
            && let Some(topic) = self.session.discard_publish(publish)
        {
            WillTopic::of(self.permissions.as_deref(), &self.handle).note_discarded(&topic);
        }
    }

    /// Replaces the rate limiters after a reload.
    #[cold]
    fn renew_rates(&mut self, now: Instant) {
        self.rate.revision = self.node.current.rates_revision();
        if let Some(permissions) = &self.permissions {
            self.rate.renew(&self.node, permissions.identity(), now);
        }
        if let Some(history) = &mut self.history {
            let config = self.node.current.get();
            history.rate = TokenBucket::new(config.history.requests_per_second.into(), now);
            history.marks.rate = history.rate;
        }
    }

    /// Disconnects a client that exceeded its rate limit, once its earlier messages are acknowledged. Otherwise it would resend them on every new
    /// connection and never make progress.
    pub(super) fn end_for_rate(&mut self, now: Instant) -> bool {
        let is_due = self.rate.was_too_fast && self.unanswered == 0 && self.subscribing.is_idle();
        if is_due {
            self.rate.was_too_fast = false;
            self.evict(Eviction::RateTooHigh, now);
        }
        is_due
    }

    /// Whether a pause, the rate limits, and the limits on held messages and open marks, allow another packet.
    pub(super) fn may_take(&self, now: Instant) -> bool {
        !self.rate.was_too_fast
            && self.pause != Pause::Holding
            && self.input.intake != Intake::Paused
            && self.throttled_until(now).is_none()
            && !self.subscribing.is_full()
            && (self.history.as_ref())
                .is_none_or(|it| it.marks.open() < self.node.config.history.pending_requests.max(1))
    }

    pub(super) fn throttled_until(&self, now: Instant) -> Option<Instant> {
        let of_marks = self
            .history
            .as_ref()
            .and_then(|it| it.marks.paused_until(now));
        of_marks.max(self.rate.paused_until(now))
    }

    fn note_packet(&mut self, packet: &Packet, now: Instant) {
        fail_point!("read", self.handle.about());
        match packet {
            Packet::Publish(publish) => {
                return self.received.count(publish.qos, publish.payload.len());
            }
            Packet::Connect(connect) => self.note_connect(connect),
            Packet::Subscribe(subscribe) => {
                self.confirmations.note_subscribe(&self.session, subscribe)
            }
            _ => {}
        }
        if let (Some(opening), Packet::Connect(_) | Packet::Auth(_)) = (&mut self.opening, packet) {
            // This also releases the half-open slot.
            **opening = Opening::Connecting(now);
        }
        let traces = &self.node.access.traces;
        if traces.is_on() {
            traces.packet(&self.handle, From::Client, packet);
        }
    }
}
