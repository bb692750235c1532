//! Finds a DISCONNECT that waits behind packets which the connection cannot process.
//!
//! A pause, a rate limit or a full queue stops reading. If the node then ends the connection, the
//! client must not get a will for that. The packets before its DISCONNECT are dropped, and none of
//! them was acknowledged.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use magpie_codec::Disconnect;
use magpie_session::{CloseCause, Eviction};
use magpie_state::CloseKind;
use tokio::sync::oneshot;
use tokio_util::io::poll_read_buf;

use super::{Driver, End, buffer_pool};

/// The most bytes that are searched, in addition to one packet of the largest size.
const SEARCHED_BYTES_MAX: usize = 1 << 20;
/// How long a closing connection waits for the runtime to report bytes that the kernel has.
const REPORTED_WITHIN: Duration = Duration::from_millis(100);

impl Driver {
    /// Lets an unread DISCONNECT decide the will and the session's expiry of a closed connection.
    pub(super) async fn honour_unread_disconnect(&mut self, end: &mut End) {
        let may_follow = match end.cause {
            // The stream was read to its end, or the client has broken a rule before it.
            CloseCause::ByClient(_) | CloseCause::Lost | CloseCause::Violation { .. } => false,
            CloseCause::ConnectTimeout
            | CloseCause::KeepAliveTimeout
            | CloseCause::Refused(_)
            | CloseCause::Unanswered
            | CloseCause::PublishRefused(_)
            | CloseCause::Evicted(_) => self.is_accepted,
        };
        if !may_follow {
            return;
        }
        let reading = poll_fn(|cx| match self.poll_read_ahead(cx) {
            Poll::Pending if self.socket.has_unread_bytes() => Poll::Pending,
            _ => Poll::Ready(()),
        });
        // After a timeout, the bytes that were read are still searched.
        let _ = tokio::time::timeout(REPORTED_WITHIN, reading).await;
        let disconnect = self.unread_disconnect();
        self.unread = BytesMut::new();
        let Some(disconnect) = disconnect else {
            return;
        };
        magpie_failpoint::case!("a DISCONNECT is found behind unprocessed packets");
        if self.session.handle_unread_disconnect(&disconnect) {
            end.close_kind = CloseKind::Clean;
        }
        end.session_expiry_s = self.session.session().map(|it| it.expiry_s());
    }

    /// Closes the connection if it is blocked and its client has sent DISCONNECT, because a takeover
    /// would publish the will. `reply_to` is then dropped only after the detach has begun.
    pub(super) fn close_before_takeover(&mut self, reply_to: oneshot::Sender<()>, now: Instant) {
        let is_reading = self.submitting.is_none()
            && self.out.can_write(&self.node)
            && self.session.wants_packets()
            && self.may_take(now);
        if is_reading || !self.session.is_connected() {
            return;
        }
        // If the connection reads in this round, it registers its own waker again.
        let _ = self.poll_read_ahead(&mut Context::from_waker(Waker::noop()));
        if self.session.has_disconnected() || self.unread_disconnect().is_some() {
            self.waiters.get_or_insert_default().newer.push(reply_to);
            self.evict(Eviction::TakenOver, now);
        }
    }

    /// Appends the rest of the stream to `unread`, until the limit or its end.
    fn poll_read_ahead(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(mut overtaking) = self.overtaking.take() {
            while overtaking.release(&mut self.unread, usize::MAX) {}
        }
        let bytes_max = self.decoder.limits().packet_bytes_max + SEARCHED_BYTES_MAX;
        let mut buffer = buffer_pool::take_read();
        let mut read = Poll::Ready(Ok(1));
        while matches!(read, Poll::Ready(Ok(1..))) && self.unread.len() < bytes_max {
            read = poll_read_buf(Pin::new(&mut self.socket), cx, &mut buffer);
            self.unread.extend_from_slice(&buffer);
            buffer.clear();
        }
        buffer_pool::give_read(buffer);
        self.is_stalled |= !self.unread.is_empty();
        read.map(drop)
    }

    fn unread_disconnect(&self) -> Option<Disconnect> {
        let skipped = self.oversized.as_ref();
        let start = skipped.map_or(0, |it| it.bytes_before_packet());
        self.decoder.find_disconnect(self.unread.get(start..)?)
    }
}
