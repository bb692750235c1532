//! Finds a DISCONNECT that waits behind packets which the connection cannot process.
//!
//! A pause, a rate limit or a full queue stops reading. If the node then ends the connection, the
//! client must not get a will for that. The packets before its DISCONNECT are dropped, and none of
//! them was acknowledged. The will stays only if one of them is a PUBLISH to its topic: see `will`.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use magpie_codec::{Disconnect, Oversized, Packet};
use magpie_session::{CloseCause, Connection, Session};
use magpie_transport::Stream;
use tokio_util::io::poll_read_buf;

use super::input::Input;
use super::will::WillTopic;
use super::{End, buffer_pool};

/// The most bytes that are searched, in addition to one packet of the largest size.
const SEARCHED_BYTES_MAX: usize = 1 << 20;
/// How long a closing connection waits for the runtime to report bytes that the kernel has.
const REPORTED_WITHIN: Duration = Duration::from_millis(100);

impl Input {
    /// Lets an unread DISCONNECT decide the will and the session's expiry of a closed connection.
    /// Returns whether there is one.
    pub(super) async fn honour_disconnect(
        &mut self,
        socket: &mut Stream,
        session: &mut Connection,
        will: &WillTopic<'_>,
        end: &mut End,
    ) -> bool {
        let may_follow = match end.cause {
            // The stream was read to its end, or the client has broken a rule before it.
            CloseCause::ByClient(_) | CloseCause::Lost | CloseCause::Violation { .. } => false,
            CloseCause::ConnectTimeout
            | CloseCause::KeepAliveTimeout
            | CloseCause::Refused(_)
            | CloseCause::Unanswered
            | CloseCause::PublishRefused(_)
            | CloseCause::Evicted(_) => true,
        };
        let is_accepted = end.session_expiry_s.is_some();
        if !may_follow || !is_accepted {
            return false;
        }
        let reading = poll_fn(|cx| match self.poll_read_ahead(cx, socket) {
            Poll::Pending if socket.has_unread_bytes() => Poll::Pending,
            _ => Poll::Ready(()),
        });
        // After a timeout, the bytes that were read are still searched.
        let _ = tokio::time::timeout(REPORTED_WITHIN, reading).await;
        debug_assert!(
            self.overtaking.is_none(),
            "the search covers the held packets"
        );
        let disconnect = self.unread_disconnect();
        let unread = std::mem::take(&mut self.unread);
        let Some(disconnect) = disconnect else {
            return false;
        };
        magpie_failpoint::case!("a DISCONNECT is found behind unprocessed packets");
        end.has_left = session.handle_unread_disconnect(&disconnect);
        if end.has_left && will.exists() {
            self.discard_publishes(session, will, unread);
        }
        end.session_expiry_s = session.session().map(Session::expiry_s);
        true
    }

    /// Notes the topic of each PUBLISH that precedes the DISCONNECT in `unread`.
    fn discard_publishes(
        &self,
        session: &mut Connection,
        will: &WillTopic<'_>,
        mut unread: BytesMut,
    ) {
        unread.advance(self.bytes_before_packet());
        let mut decoder = self.decoder.clone();
        decoder.limit_packet_bytes(usize::MAX);
        loop {
            match decoder.decode(&mut unread) {
                Ok(Some(Packet::Publish(publish))) => {
                    if let Some(topic) = session.discard_publish(publish) {
                        will.note_discarded(&topic);
                    }
                }
                // A malformed packet would have ended the connection.
                Ok(Some(Packet::Disconnect(_)) | None) | Err(_) => return,
                Ok(Some(_)) => {}
            }
        }
    }

    /// Whether an accepted client has sent DISCONNECT. The connection can continue afterwards.
    pub(super) fn has_disconnected(&mut self, socket: &mut Stream, session: &Connection) -> bool {
        if !session.is_connected() {
            return false;
        }
        // If the connection reads in this round, it registers its own waker again.
        let _ = self.poll_read_ahead(&mut Context::from_waker(Waker::noop()), socket);
        session.has_disconnected() || self.unread_disconnect().is_some()
    }

    /// Appends the rest of the stream to `unread`, until the limit or its end.
    fn poll_read_ahead(&mut self, cx: &mut Context<'_>, socket: &mut Stream) -> Poll<()> {
        if let Some(mut overtaking) = self.overtaking.take() {
            while overtaking.release(&mut self.unread, usize::MAX) {}
        }
        let bytes_max = self.decoder.limits().packet_bytes_max + SEARCHED_BYTES_MAX;
        let mut buffer = buffer_pool::take_read();
        let mut read = Poll::Ready(Ok(1));
        while matches!(read, Poll::Ready(Ok(1..))) && self.unread.len() < bytes_max {
            read = poll_read_buf(Pin::new(&mut *socket), cx, &mut buffer);
            self.unread.extend_from_slice(&buffer);
            buffer.clear();
        }
        buffer_pool::give_read(buffer);
        self.is_stalled |= !self.unread.is_empty();
        read.map(drop)
    }

    /// The bytes at the start of `unread` that belong to a skipped PUBLISH.
    fn bytes_before_packet(&self) -> usize {
        let oversized = self.oversized.as_deref();
        oversized.map_or(0, Oversized::bytes_before_packet)
    }

    fn unread_disconnect(&self) -> Option<Disconnect> {
        let start = self.bytes_before_packet();
        self.decoder.find_disconnect(self.unread.get(start..)?)
    }
}
