//! Encodes, traces and counts the packets for the client, and limits how many bytes wait for it.

use std::num::NonZeroU32;
use std::task::{Context, Poll};
use std::time::Instant;

use magpie_codec::{EncodeError, Message, Packet, PublishHeader, publish_bytes};
use magpie_session::Connection;
use magpie_transport::Stream;
use tracing::{debug, trace};

use super::Shared;
use super::pacing::WriteAhead;
use super::write_buffer::WriteBuffer;
use crate::handle::Handle;
use crate::metrics::{DropCause, Tally};
use crate::packet_trace::{From, Head};

const LOG_TARGET: &str = "magpie_broker::connection::outputs";
/// The notices of chats that a full buffer still takes.
const NOTICE_RESERVE: u8 = 64;

/// The output of a connection, until the task flushes it to the socket.
pub(crate) struct Writer {
    pub(super) buffer: WriteBuffer,
    pub(super) ahead: WriteAhead,
    pub(super) sent: Tally,
    /// A write failed, so output is discarded. Packets that the client has already sent are still
    /// read.
    pub(super) has_failed: bool,
    /// The unused part of [`NOTICE_RESERVE`].
    spare_notices: u8,
}

impl Writer {
    pub(super) fn new() -> Self {
        Self {
            buffer: WriteBuffer::default(),
            ahead: WriteAhead::new(),
            sent: Tally::default(),
            has_failed: false,
            spare_notices: NOTICE_RESERVE,
        }
    }

    pub(crate) fn can_write(&self, node: &Shared) -> bool {
        self.buffer.len() < node.config.connection.write_bytes_max()
    }

    pub(super) fn can_deliver(&self, node: &Shared) -> bool {
        self.ahead.allows(self.buffer.len()) && self.can_write(node)
    }

    /// Writes to the socket. Returns whether that lets other work continue.
    pub(super) fn poll_flush(
        &mut self,
        cx: &mut Context<'_>,
        node: &Shared,
        socket: &mut Stream,
        session: &mut Connection,
        now: Instant,
    ) -> bool {
        if self.has_failed {
            self.buffer.clear();
            return false;
        }
        if self.buffer.is_empty() && !socket.needs_flush() && self.can_deliver(node) {
            return false;
        }
        let could_write = self.can_write(node);
        let could_deliver = self.can_deliver(node);
        let bytes_before = self.buffer.len();
        let flushed = self.buffer.poll_flush(cx, socket);
        self.ahead.handle_write(bytes_before, flushed.is_ready());
        if let Poll::Ready(Err(_)) = flushed {
            // The client's last packets may still be unread. The connection closes when reading reaches the end of the stream.
            self.has_failed = true;
            self.buffer.clear();
            return true;
        }
        if !could_write && self.buffer.len() < bytes_before {
            // Reading is paused by a full write buffer, but the client is consuming our writes, so its Keep Alive restarts. A client that consumes
            // nothing for that long times out.
            session.set_reading_paused(true, now);
        }
        // Work that waited for the write buffer can continue.
        (!could_write && self.can_write(node)) || (!could_deliver && self.can_deliver(node))
    }

    pub(super) fn send(
        &mut self,
        node: &Shared,
        handle: &Handle,
        session: &Connection,
        packet: &Packet,
    ) {
        trace!(target: LOG_TARGET, ?packet, "send");
        let traces = &node.access.traces;
        if traces.is_on() {
            traces.packet(handle, From::Broker, packet);
        }
        let packet_bytes_max = session.packet_bytes_max().and_then(NonZeroU32::new);
        let version = session.version();
        if let Err(error) =
            magpie_codec::encode(version, packet, packet_bytes_max, self.buffer.end())
        {
            // [MQTT-3.1.2-24]: a packet above the client's Maximum Packet Size is not sent, even if the client waits for it.
            debug!(target: LOG_TARGET, %error, packet = ?packet.packet_type(), "packet not sent");
        }
    }

    pub(super) fn send_message(
        &mut self,
        node: &Shared,
        handle: &Handle,
        session: &Connection,
        header: &PublishHeader,
        message: &Message,
    ) {
        if self.spare_notices < NOTICE_RESERVE && self.can_write(node) {
            self.spare_notices = NOTICE_RESERVE;
        }
        if node.cluster.history.has_false_claim(message) {
            return self.send_message(node, handle, session, header, &message.without_amendment());
        }
        let traces = &node.access.traces;
        if traces.is_on() {
            let head = Head {
                qos: header.qos,
                retain: header.retain,
                dup: header.dup,
                packet_id: header.packet_id,
            };
            traces.message(handle, From::Broker, head, message);
        }
        match self.buffer.publish(session.version(), header, message) {
            Ok(()) => self.sent.count(header.qos, message.payload.len()),
            Err(EncodeError::TooLarge) => node.metrics.dropped.count(DropCause::TooLarge, 1),
            Err(error) => debug!(target: LOG_TARGET, %error, "message not sent"),
        }
    }

    /// Other users' messages can keep the buffer full, so notices have a reserve. A client that
    /// does not read misses those beyond it.
    pub(crate) fn send_chat_notice(
        &mut self,
        node: &Shared,
        handle: &Handle,
        session: &Connection,
        notice: &Message,
    ) {
        if session.listens_to_chats() && (self.can_write(node) || self.spare_notices > 0) {
            self.spare_notices = self.spare_notices.saturating_sub(1);
            self.send_notice(node, handle, session, notice);
        }
    }

    /// Returns false if the notice is too large for the client.
    pub(super) fn send_notice(
        &mut self,
        node: &Shared,
        handle: &Handle,
        session: &Connection,
        notice: &Message,
    ) -> bool {
        let header = PublishHeader::default();
        let bytes = publish_bytes(session.version(), &header, notice);
        // [MQTT-3.1.2-24]
        let fits = bytes.is_ok_and(|bytes| {
            session
                .packet_bytes_max()
                .is_none_or(|max| bytes <= max as usize)
        });
        if fits {
            self.send_message(node, handle, session, &header, notice);
        }
        fits
    }
}
