//! Lets AUTH and PINGREQ overtake the packets that a server is not ready to process.
//!
//! A client's packets share one stream. While a server throttles its publishes, the renewal of its token and its Keep Alive would wait behind them
//! until both had expired. This module only finds the boundaries of packets; the [`Decoder`](crate::Decoder) validates them.

use bytes::{Buf, BytesMut};

use crate::fixed_header::FixedHeader;

const PINGREQ: u8 = 0xC0;
const DISCONNECT: u8 = 0xE0;
const AUTH: u8 = 0xF0;

/// A larger AUTH keeps its place in the stream.
const URGENT_BYTES_MAX: usize = 128 * 1024;

/// Splits a client's byte stream, from the start of a packet, into urgent packets and the rest.
#[derive(Debug, Default)]
pub struct Overtaking {
    /// The bytes that were overtaken, in order.
    held: BytesMut,
    /// The start of a header or of an urgent packet.
    incomplete: BytesMut,
    /// Bytes of the last held packet that have not arrived.
    missing_bytes: usize,
    /// Nothing overtakes a DISCONNECT or a malformed header.
    has_ended: bool,
}

impl Overtaking {
    /// Takes the next bytes of the stream, and returns the urgent packets that they complete.
    pub fn feed(&mut self, bytes: &[u8]) -> BytesMut {
        let mut urgent = BytesMut::new();
        let mut input = std::mem::take(&mut self.incomplete);
        input.extend_from_slice(bytes);
        while !input.is_empty() && !self.has_ended {
            if self.missing_bytes > 0 {
                let count = self.missing_bytes.min(input.len());
                self.held.extend_from_slice(&input[..count]);
                input.advance(count);
                self.missing_bytes -= count;
                continue;
            }
            match (input[0], FixedHeader::read(&input)) {
                (DISCONNECT, _) | (_, Err(_)) => self.has_ended = true,
                (_, Ok(None)) => break,
                (PINGREQ | AUTH, Ok(Some(it))) if it.packet_bytes() <= URGENT_BYTES_MAX => {
                    let Some(packet) = input.get(..it.packet_bytes()) else {
                        break;
                    };
                    urgent.extend_from_slice(packet);
                    input.advance(it.packet_bytes());
                }
                (_, Ok(Some(header))) => self.missing_bytes = header.packet_bytes(),
            }
        }
        self.incomplete = BytesMut::from(&input[..]);
        urgent
    }

    /// The number of bytes that were overtaken.
    pub fn held_bytes(&self) -> usize {
        self.held.len()
    }

    /// Whether to feed more, if at most `bytes_max` are to be held.
    pub fn wants_bytes(&self, bytes_max: usize) -> bool {
        !self.has_ended && self.held.len() < bytes_max
    }

    /// Moves up to `bytes_max` held bytes to `out`. Returns false when nothing is left: the caller then reads the stream itself again.
    pub fn release(&mut self, out: &mut BytesMut, bytes_max: usize) -> bool {
        if self.held.is_empty() {
            out.extend_from_slice(&self.incomplete.split());
            return false;
        }
        let count = self.held.len().min(bytes_max);
        out.extend_from_slice(&self.held[..count]);
        self.held.advance(count);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds `stream` in pieces of every size, and compares the urgent bytes and the rest.
    #[track_caller]
    fn check(stream: &[&[u8]], urgent: &[&[u8]], rest: &[&[u8]]) {
        let stream = stream.concat();
        for piece_bytes in 1..=stream.len() {
            let mut overtaking = Overtaking::default();
            let pieces = stream.chunks(piece_bytes);
            let found: Vec<u8> = pieces.flat_map(|piece| overtaking.feed(piece)).collect();
            assert_eq!(found, urgent.concat());
            let mut held = BytesMut::new();
            while overtaking.release(&mut held, piece_bytes) {}
            assert_eq!(held, rest.concat());
        }
    }

    const PING: &[u8] = &[PINGREQ, 0];
    const RENEW: &[u8] = &[AUTH, 2, 0x19, 0];
    /// Its payload looks like a PINGREQ.
    const PUBLISH: &[u8] = &[0x30, 5, 0, 1, b'a', PINGREQ, 0];

    #[test]
    fn only_auth_and_pingreq_overtake() {
        let long = [&[0x30, 0x80, 1][..], &[AUTH; 128]].concat();
        check(
            &[PUBLISH, RENEW, &long, PING, PUBLISH, &RENEW[..3]],
            &[RENEW, PING],
            &[PUBLISH, &long, PUBLISH, &RENEW[..3]],
        );
    }

    #[test]
    fn nothing_overtakes_a_disconnect_or_a_malformed_header() {
        for end in [&[DISCONNECT, 0][..], &[0x30, 0xFF, 0xFF, 0xFF, 0xFF]] {
            check(&[PUBLISH, PING, end, PING], &[PING], &[PUBLISH, end, PING]);
        }
    }
}
