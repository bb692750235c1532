//! A connection of the load generator, over any transport. Every write is flushed, because TLS and
//! WebSocket have buffers of their own.

use std::io::{self, IoSlice};

use bytes::BytesMut;
use magpie_client::ByteStream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

pub(super) struct Stream(pub(super) Box<dyn ByteStream>);

impl Stream {
    pub(super) async fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).await
    }

    pub(super) async fn read_buf(&mut self, buffer: &mut BytesMut) -> io::Result<usize> {
        self.0.read_buf(buffer).await
    }

    pub(super) async fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes).await?;
        self.0.flush().await
    }

    /// Writes both slices, with one system call if the socket takes them.
    pub(super) async fn write_both(&mut self, first: &[u8], second: &[u8]) -> io::Result<()> {
        let mut written = 0;
        if !first.is_empty() && !second.is_empty() {
            let both = [IoSlice::new(first), IoSlice::new(second)];
            written = self.0.write_vectored(&both).await?;
        }
        if let Some(rest) = first.get(written..) {
            self.0.write_all(rest).await?;
        }
        self.write_all(&second[written.saturating_sub(first.len())..])
            .await
    }
}
