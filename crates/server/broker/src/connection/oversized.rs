//! Skips a PUBLISH above the size limit from a client whose protocol version cannot announce that limit.

use std::time::Instant;

use bytes::BytesMut;
use magpie_codec::{DecodeError, Oversized, PassedOver, ReasonCode};

use super::Driver;

impl Driver {
    /// Starts to skip the packet that the decoder refused, if possible. Returns false if the connection must close instead.
    pub(super) fn lets_pass(&mut self, error: &DecodeError, buffer: &BytesMut) -> bool {
        if error.reason == ReasonCode::PacketTooLarge && self.session.is_connected() {
            let oversized = Oversized::begin(&self.decoder, buffer);
            self.oversized = oversized.map(Box::new);
        }
        self.oversized.is_some()
    }

    /// Discards the received part of the packet, and passes it to the session when it is complete. Returns false while more of it is expected.
    pub(super) fn pass_over(&mut self, buffer: &mut BytesMut, now: Instant) -> bool {
        let Some(oversized) = &mut self.oversized else {
            return true;
        };
        let publish = match oversized.pass(&self.decoder, buffer) {
            Ok(None) => {
                // The client is still sending, so its Keep Alive restarts.
                self.session.set_reading_paused(true, now);
                return false;
            }
            Ok(Some(publish)) => Ok(publish),
            Err(error) => Err(error),
        };
        self.oversized = None;
        match publish {
            Ok(publish) => self.finish_oversized(publish, now),
            Err(error) => self.session.handle_decode_error(error, now),
        }
        self.drain(now);
        true
    }

    fn finish_oversized(&mut self, publish: PassedOver, now: Instant) {
        self.received.count(publish.qos, publish.packet_bytes);
        if self.is_too_fast(1, publish.packet_bytes, now) {
            return;
        }
        self.session.handle_oversized(publish, now);
    }
}
