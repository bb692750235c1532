//! Skips a PUBLISH above the size limit from a client whose protocol version cannot announce that limit.

use std::time::Instant;

use bytes::BytesMut;
use magpie_codec::{DecodeError, Oversized, ReasonCode};
use magpie_session::Connection;

use super::Driver;
use super::input::Input;

impl Input {
    /// Starts to skip the packet that the decoder refused, if possible. Returns false if the connection must close instead.
    pub(super) fn lets_pass(
        &mut self,
        session: &Connection,
        error: &DecodeError,
        buffer: &BytesMut,
    ) -> bool {
        if error.reason == ReasonCode::PacketTooLarge && session.is_connected() {
            let oversized = Oversized::begin(&self.decoder, buffer);
            self.oversized = oversized.map(Box::new);
        }
        self.oversized.is_some()
    }
}

impl Driver {
    /// Discards the received part of the packet, and passes it to the session when it is complete. Returns false while more of it is expected.
    pub(super) fn pass_over(&mut self, buffer: &mut BytesMut, now: Instant) -> bool {
        let Some(oversized) = &mut self.input.oversized else {
            return true;
        };
        let publish = match oversized.pass(&self.input.decoder, buffer) {
            Ok(None) => {
                // The client is still sending, so its Keep Alive restarts.
                self.session.set_reading_paused(true, now);
                return false;
            }
            Ok(Some(publish)) => Ok(publish),
            Err(error) => Err(error),
        };
        self.input.oversized = None;
        match publish {
            Ok(publish) => {
                self.received.count(publish.qos, publish.packet_bytes);
                if !self.rate.count(&self.node, 1, publish.packet_bytes, now) {
                    self.session.handle_oversized(publish, now);
                }
            }
            Err(error) => self.session.handle_decode_error(error, now),
        }
        self.drain(now);
        true
    }
}
