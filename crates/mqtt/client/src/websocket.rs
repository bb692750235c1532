//! WebSocket as a byte stream, on the client's side: writes are sent as masked binary frames, and reads return the payload of the server's binary frames.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use magpie_framing::frames::{self, Control, Deframer, From, Sent, apply_mask};
use magpie_framing::upgrade::{self, HEAD_BYTES_MAX};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};

/// A connection that has been upgraded to WebSocket.
pub(crate) struct WebSocket<S> {
    stream: S,
    deframer: Deframer,
    /// The bytes that arrived directly after the upgrade response.
    early: BytesMut,
    /// Whole frames that are not written yet. Data is added only when it is empty.
    out: BytesMut,
    /// Reading has ended.
    is_over: bool,
    has_sent_close: bool,
}

/// The maximum payload of an outgoing frame.
const FRAME_BYTES_MAX: usize = u16::MAX as usize;
/// Pings are not answered while this many bytes are unsent, because a server that sends so many is not reading.
const ANSWERS_BYTES_MAX: usize = 2 * FRAME_BYTES_MAX;
/// The status code of a normal closure (RFC 6455, 7.4.1).
const CLOSE_NORMAL: u16 = 1000;

impl<S: AsyncRead + AsyncWrite + Unpin> WebSocket<S> {
    /// Asks a server to speak MQTT over WebSocket at this path.
    ///
    /// # Errors
    /// An I/O error, or the reason why the server refused the upgrade.
    pub(crate) async fn upgrade(mut stream: S, host: &str, path: &str) -> io::Result<Self> {
        let mut key = [0; 16];
        getrandom::fill(&mut key)?;
        let request = upgrade::request(host, path, key);
        stream.write_all(request.as_bytes()).await?;
        stream.flush().await?;
        let mut early = BytesMut::with_capacity(HEAD_BYTES_MAX);
        loop {
            if stream.read_buf(&mut early).await? == 0 {
                return Err(io::Error::other(
                    "the server closed the connection during the upgrade",
                ));
            }
            match upgrade::accepted(&early, key) {
                Ok(None) => {}
                Ok(Some(length)) => {
                    early.advance(length);
                    break;
                }
                Err(why) => return Err(io::Error::other(format!("WebSocket at {path}: {why}"))),
            }
        }
        Ok(Self {
            stream,
            // Frames are never buffered, so their length needs no limit.
            deframer: Deframer::new(From::Server, u64::MAX),
            early,
            out: BytesMut::new(),
            is_over: false,
            has_sent_close: false,
        })
    }

    fn put(&mut self, sent: Sent, payload: &[u8]) -> io::Result<()> {
        let mask = getrandom::u32()?.to_ne_bytes();
        let (header, length) = frames::header(sent, payload.len() as u64, Some(mask));
        self.out.extend_from_slice(&header[..length]);
        let begin = self.out.len();
        self.out.extend_from_slice(payload);
        apply_mask(mask, 0, &mut self.out[begin..]);
        Ok(())
    }

    fn put_close(&mut self, code: Option<u16>) -> io::Result<()> {
        if self.has_sent_close {
            return Ok(());
        }
        self.has_sent_close = true;
        let code = code.map(u16::to_be_bytes);
        self.put(Sent::Close, code.as_ref().map_or(&[], |code| code))
    }

    /// Extracts the payload from received bytes, and answers the control frames among them.
    fn take(&mut self, came: &mut [u8]) -> io::Result<usize> {
        let taken = match self.deframer.take(came) {
            Ok(taken) => taken,
            Err(violation) => {
                self.is_over = true;
                self.put_close(Some(violation.close_code()))?;
                return Err(io::Error::new(io::ErrorKind::InvalidData, violation));
            }
        };
        match self.deframer.heard() {
            Some(Control::Close(code)) => {
                self.is_over = true;
                self.put_close(code)?;
            }
            Some(Control::Ping(payload)) if self.out.len() < ANSWERS_BYTES_MAX => {
                self.put(Sent::Pong, payload.bytes())?;
            }
            Some(Control::Ping(_)) | None => {}
        }
        Ok(taken)
    }

    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.out.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.out))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.out.advance(written);
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for WebSocket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        while !this.is_over && buffer.filled().len() == before && buffer.remaining() > 0 {
            if this.early.is_empty() {
                ready!(Pin::new(&mut this.stream).poll_read(cx, buffer))?;
            } else {
                let early = this.early.len().min(buffer.remaining());
                buffer.put_slice(&this.early.split_to(early));
            }
            let came = &mut buffer.filled_mut()[before..];
            if came.is_empty() {
                break;
            }
            let taken = this.take(came);
            buffer.set_filled(before + *taken.as_ref().unwrap_or(&0));
            // Bytes that the socket does not accept now are sent with the next write, which also reports any error.
            let _ = this.poll_drain(cx);
            taken?;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for WebSocket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_drain(cx))?;
        if this.has_sent_close {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let taken = bytes.len().min(FRAME_BYTES_MAX);
        this.put(Sent::Binary, &bytes[..taken])?;
        // The rest is sent when the stream is flushed.
        if let Poll::Ready(Err(error)) = this.poll_drain(cx) {
            return Poll::Ready(Err(error));
        }
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_drain(cx)
    }

    /// Sends Close, and leaves it to the server to close the network connection (RFC 6455, 7.1.1).
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.put_close(Some(CLOSE_NORMAL))?;
        this.poll_drain(cx)
    }
}
