//! The bytes that a connection has read and that its session has not seen yet.
//!
//! `reading` fills and decodes them, `memory` bounds them, and `look_ahead` searches them for a
//! DISCONNECT.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::BytesMut;
use magpie_codec::{Decoder, Oversized, Overtaking};
use magpie_transport::Stream;
use tokio_util::io::poll_read_buf;

use super::buffer_pool;
use super::memory::Intake;

/// The undecoded input of a connection.
pub(super) struct Input {
    pub(super) decoder: Decoder,
    /// An incomplete packet or, if `is_stalled`, packets that the session cannot take yet.
    pub(super) unread: BytesMut,
    pub(super) is_stalled: bool,
    pub(super) intake: Intake,
    /// An oversized PUBLISH that is being skipped.
    pub(super) oversized: Option<Box<Oversized>>,
    /// Bytes that were read while the client was throttled. They follow `unread`.
    pub(super) overtaking: Option<Box<Overtaking>>,
}

impl Input {
    pub(super) fn new(decoder: Decoder) -> Self {
        Self {
            decoder,
            unread: BytesMut::new(),
            is_stalled: false,
            intake: Intake::Light,
            oversized: None,
            overtaking: None,
        }
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.unread.capacity() + self.overtaking.as_ref().map_or(0, |it| it.held_bytes())
    }

    /// The size that the first packet of `unread` announces.
    pub(super) fn announced_bytes(&self) -> Option<usize> {
        self.decoder.announced_bytes(&self.unread)
    }

    /// Reads ahead for a throttled client, within its `share` of memory. Returns the packets that
    /// overtake the others, or `None` if there was nothing to read.
    pub(super) fn read_urgent(
        &mut self,
        cx: &mut Context<'_>,
        socket: &mut Stream,
        share: usize,
    ) -> Option<BytesMut> {
        let Some(overtaking) = &mut self.overtaking else {
            self.is_stalled = false;
            let unread = std::mem::take(&mut self.unread);
            return Some(self.overtaking.insert(Box::default()).feed(&unread));
        };
        // A client can make the node hold as much with one incomplete packet.
        let bytes_max = self.decoder.limits().packet_bytes_max.min(share);
        if !overtaking.wants_bytes(bytes_max) {
            return None;
        }
        let mut buffer = buffer_pool::take_read();
        let read = poll_read_buf(Pin::new(socket), cx, &mut buffer);
        let urgent = overtaking.feed(&buffer);
        buffer_pool::give_read(buffer);
        // The end of the stream is read again after the held packets.
        matches!(read, Poll::Ready(Ok(1..))).then_some(urgent)
    }

    /// Moves the next overtaken packets to `unread`, once the earlier ones are decoded.
    #[inline]
    pub(super) fn release_overtaken(&mut self) {
        if !self.is_stalled
            && let Some(overtaking) = &mut self.overtaking
        {
            if !overtaking.release(&mut self.unread, buffer_pool::READ_BYTES) {
                self.overtaking = None;
            }
            self.is_stalled = true;
        }
    }
}
