//! Decides whether a client has abandoned its CONNECT (ADR 38).
//!
//! Such a CONNECT must not take over the client's next connection, leave a will, or end a session.
//! A close alone proves nothing: a client may send all its packets at once and close, or half-close
//! and still read. So a CONNECT is abandoned only if its CONNACK is also
//! [overdue](Attach::is_overdue).
//!
//! The listener asks before the first read, and the connection task after each wait before CONNACK.
//!
//! Three cases still take effect: a CONNECT that is abandoned within a second, one that the network
//! or a stalled node delays until after the client's retry, and one that commits late. A stalled
//! node also misses a close that waits behind more than about 60 KB of data.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use magpie_cluster::Attach;
use magpie_dial::TcpStream;
use magpie_failpoint::case;
use magpie_transport::Stream;
use tokio::io::{AsyncRead as _, ReadBuf};

use crate::handle::Handle;

/// Whether the client has abandoned an unread connection, which was `queued` so long for its turn.
/// The kernel's time includes a stall of this process, and the wait in the listener's backlog.
pub(crate) fn before_reading(socket: &TcpStream, queued: Duration) -> bool {
    let Some(silence) = socket.silence_if_closed() else {
        return false;
    };
    let is_abandoned = Attach::is_overdue(silence.max(queued));
    case!("an unread CONNECT is abandoned", is_abandoned);
    is_abandoned
}

/// Whether the client has abandoned a CONNECT that is the last packet read. If more bytes follow,
/// it has not, and the first of them are added to `unread`.
pub(crate) fn after_reading(
    stream: &mut Stream,
    unread: &mut BytesMut,
    handle: &Handle,
    now: Instant,
) -> bool {
    if !unread.is_empty() || !is_overdue(handle, now) {
        return false;
    }
    // To the kernel, the closing messages of TLS and WebSocket are data. Only a read finds them.
    let cx = &mut Context::from_waker(Waker::noop());
    let mut space = [0; 256];
    let mut buffer = ReadBuf::new(&mut space);
    let is_abandoned = match Pin::new(&mut *stream).poll_read(cx, &mut buffer) {
        Poll::Ready(read) => read.is_err() || buffer.filled().is_empty(),
        // The runtime may not know of the close yet.
        Poll::Pending => stream
            .socket()
            .is_some_and(|it| it.silence_if_closed().is_some() && !it.has_unread_bytes()),
    };
    unread.extend_from_slice(buffer.filled());
    case!("a pending CONNECT is abandoned", is_abandoned);
    is_abandoned
}

/// Whether the cluster has attached the connection, and its task has yet to decide. A takeover must
/// wait for that, or it could publish the will of an abandoned CONNECT.
pub(crate) fn is_undecided(handle: &Handle) -> bool {
    handle.is_starting() && is_overdue(handle, Instant::now())
}

/// Whether this connection is the retry of a CONNECT that has `waited` so long, on any node: it was
/// opened when that one was overdue.
pub(crate) fn is_retry(handle: &Handle, waited: Duration) -> bool {
    let age = handle.accepted_at.elapsed();
    !handle.mailbox.is_evicted() && Attach::is_overdue(waited.saturating_sub(age))
}

fn is_overdue(handle: &Handle, now: Instant) -> bool {
    Attach::is_overdue(now.saturating_duration_since(handle.heard_at()))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_closed_connection_is_abandoned_only_if_it_is_overdue_and_no_packet_follows() {
        for following in [&b""[..], b"PUBLISH"] {
            let early = Instant::now();
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let mut client = tokio::net::TcpStream::connect(address).await.unwrap();
            let mut stream = Stream::Tcp(TcpStream::Real(listener.accept().await.unwrap().0));
            let handle = Handle::connected(1, "phone", 0);
            let late = early + Attach::GIVES_UP_AFTER * 2;
            handle.heard(early);
            let unread = &mut BytesMut::new();
            assert!(!before_reading(stream.socket().unwrap(), late - early));
            assert!(!after_reading(&mut stream, unread, &handle, late));

            client.write_all(following).await.unwrap();
            drop(client);
            // The wait blocks the runtime, so only the kernel knows of the close.
            assert!((0..3000).any(|_| {
                std::thread::sleep(Duration::from_millis(10));
                before_reading(stream.socket().unwrap(), late - early)
            }));
            // A busy machine may have made it overdue.
            let is_abandoned = before_reading(stream.socket().unwrap(), Duration::ZERO);
            assert!(!is_abandoned || Attach::is_overdue(early.elapsed() * 2));
            assert!(!after_reading(&mut stream, unread, &handle, early));
            let is_abandoned = after_reading(&mut stream, unread, &handle, late);
            assert_eq!(is_abandoned, following.is_empty());
        }
    }
}
