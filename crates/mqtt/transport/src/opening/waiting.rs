//! Waits for a connection's first message while it stays in the kernel, so that a client that sends only part of it takes no buffer in this process.

use std::io;
use std::mem::MaybeUninit;
use std::task::{Context, Poll, Waker};

use magpie_dial::TcpStream;
use tokio::io::{Interest, ReadBuf};

/// Resolves when `is_enough` accepts the first bytes, up to `BYTES_MAX`, or when the stream ends. It consumes nothing, and peeks at all bytes again
/// whenever more arrive.
///
/// # Errors
/// The socket or `is_enough` failed.
pub(super) async fn wait_for<const BYTES_MAX: usize>(
    socket: &mut TcpStream,
    mut is_enough: impl FnMut(&[u8]) -> io::Result<bool>,
) -> io::Result<()> {
    let Some(socket) = socket.real() else {
        // The simulation has only plain MQTT, for which one byte is enough.
        return socket.peek(&mut [0]).await.map(drop);
    };
    loop {
        let is_last = socket.ready(Interest::READABLE).await?.is_read_closed();
        let looked = socket.try_io(Interest::READABLE, || {
            // The buffer is on the stack, and lives only for this check.
            let mut room = [MaybeUninit::uninit(); BYTES_MAX];
            let mut buffer = ReadBuf::uninit(&mut room);
            let mut context = Context::from_waker(Waker::noop());
            match socket.poll_peek(&mut context, &mut buffer) {
                Poll::Ready(came) => drop(came?),
                Poll::Pending => return Err(io::ErrorKind::WouldBlock.into()),
            }
            let bytes = buffer.filled();
            match is_last || bytes.is_empty() || is_enough(bytes)? {
                true => Ok(()),
                // The socket becomes readable again when more bytes arrive.
                false => Err(io::ErrorKind::WouldBlock.into()),
            }
        });
        match looked {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            outcome => return outcome,
        }
    }
}
