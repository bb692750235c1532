//! A network connection that carries packets without interpreting them.

use std::fmt;
use std::io;
use std::num::NonZeroU32;

use bytes::{Buf, BytesMut};
use magpie_codec::{
    DecodeError, Decoder, EncodeError, Limits, Message, Packet, ProtocolVersion, PublishHeader,
    VARIABLE_INT_MAX, encode, encode_publish,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};
use tokio::net::{TcpStream, ToSocketAddrs};

use crate::{ByteStream, Error};

/// Sends and receives raw packets. It enforces no rules about their order or their identifiers.
pub struct Connection {
    pub(crate) reader: PacketReader,
    pub(crate) writer: PacketWriter,
}

/// The direction in which [`Connection::transfer`] has moved bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transferred {
    /// From the peer.
    Read,
    /// To the peer.
    Written,
}

impl Connection {
    /// Opens a TCP connection to a server, for this protocol version. It sends nothing.
    ///
    /// # Errors
    /// The address cannot be resolved, or the connection fails.
    pub async fn open(address: impl ToSocketAddrs, version: ProtocolVersion) -> io::Result<Self> {
        Self::tcp(TcpStream::connect(address).await?, version)
    }

    /// Wraps a stream to a server, which may buffer writes until it is flushed. `limits` apply to
    /// the server's packets.
    pub fn over(
        stream: impl ByteStream + 'static,
        version: ProtocolVersion,
        limits: Limits,
    ) -> Self {
        let (read_half, write_half) = split(stream);
        let decoder = Decoder::client(version, limits);
        let mut this = Self::new(
            Box::new(read_half),
            Box::new(write_half),
            decoder,
            Some(version),
        );
        this.writer.has_own_buffer = true;
        this
    }

    /// Wraps a TCP connection to a server.
    pub(crate) fn tcp(stream: TcpStream, version: ProtocolVersion) -> io::Result<Self> {
        Self::halves(stream, Decoder::client(version, limits()), Some(version))
    }

    /// The server's end of a connection, for a scripted peer. It speaks the version of the CONNECT that it receives.
    ///
    /// # Errors
    /// The socket cannot be configured.
    pub fn accepted(stream: TcpStream) -> io::Result<Self> {
        Self::halves(stream, Decoder::server(limits()), None)
    }

    fn halves(
        stream: TcpStream,
        decoder: Decoder,
        version: Option<ProtocolVersion>,
    ) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        let (read_half, write_half) = stream.into_split();
        Ok(Self::new(
            Box::new(read_half),
            Box::new(write_half),
            decoder,
            version,
        ))
    }

    fn new(
        read_half: Box<dyn AsyncRead + Send + Sync + Unpin>,
        write_half: Box<dyn AsyncWrite + Send + Sync + Unpin>,
        decoder: Decoder,
        version: Option<ProtocolVersion>,
    ) -> Self {
        Self {
            reader: PacketReader {
                half: read_half,
                decoder,
                buf: BytesMut::new(),
            },
            writer: PacketWriter {
                half: write_half,
                version,
                packet_bytes_max: None,
                buf: BytesMut::new(),
                has_own_buffer: false,
                is_unflushed: false,
            },
        }
    }

    /// Sends a packet, after any that were [queued](Self::queue) before it.
    ///
    /// # Errors
    /// [`Error::Encode`] or [`Error::Io`].
    pub async fn send(&mut self, packet: &Packet) -> Result<(), Error> {
        self.queue(packet)?;
        self.flush().await
    }

    /// Appends a packet to those that the next [`flush`](Self::flush) sends in one write.
    ///
    /// # Errors
    /// The packet cannot be encoded.
    pub fn queue(&mut self, packet: &Packet) -> Result<(), EncodeError> {
        if self.writer.version.is_none() {
            self.writer.version = self.reader.decoder.version();
        }
        self.writer.queue(packet)
    }

    /// Like [`queue`](Self::queue), for a PUBLISH of a message that the caller keeps.
    ///
    /// # Errors
    /// The packet cannot be encoded.
    pub fn queue_publish(
        &mut self,
        header: &PublishHeader,
        message: &Message,
    ) -> Result<(), EncodeError> {
        let version = self.writer.version.unwrap_or(ProtocolVersion::V5);
        encode_publish(version, header, message, &mut self.writer.buf)
    }

    /// Sends the queued packets.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub async fn flush(&mut self) -> Result<(), Error> {
        while self.writer.has_queued() {
            self.writer.write_some().await?;
        }
        Ok(())
    }

    /// Sends raw bytes, valid or not, after the queued packets.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub async fn send_bytes(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.writer.buf.extend_from_slice(bytes);
        self.flush().await
    }

    /// Returns the next packet, or `None` when the peer has closed the connection. This method is cancel safe.
    ///
    /// # Errors
    /// [`Error::Decode`] or [`Error::Io`].
    pub async fn recv(&mut self) -> Result<Option<Packet>, Error> {
        self.reader.recv().await
    }

    /// Reads some bytes, or writes some of the queued ones. Reading comes first, because a server
    /// sends its reason before it closes the connection. This method is cancel safe.
    ///
    /// # Errors
    /// The connection has failed, or the peer has closed it.
    pub async fn transfer(&mut self) -> io::Result<Transferred> {
        tokio::select! {
            biased;
            read = self.reader.read_some() => match read? {
                0 => Err(io::ErrorKind::UnexpectedEof.into()),
                _ => Ok(Transferred::Read),
            },
            written = self.writer.write_some(), if self.writer.has_queued() => {
                written.map(|()| Transferred::Written)
            }
        }
    }

    /// Returns the next packet, if it was read already.
    ///
    /// # Errors
    /// The bytes are not valid MQTT.
    pub fn buffered(&mut self) -> Result<Option<Packet>, DecodeError> {
        self.reader.buffered()
    }

    /// The bytes that were read but not decoded, for a caller that accepts what the decoder refuses.
    pub const fn undecoded(&mut self) -> &mut BytesMut {
        &mut self.reader.buf
    }

    /// Closes the sending direction. The peer reads the bytes already sent, and then the end of the stream.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub async fn shutdown(&mut self) -> Result<(), Error> {
        Ok(self.writer.half.shutdown().await?)
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").finish_non_exhaustive()
    }
}

/// The receiving half.
pub(crate) struct PacketReader {
    half: Box<dyn AsyncRead + Send + Sync + Unpin>,
    decoder: Decoder,
    buf: BytesMut,
}

impl PacketReader {
    pub(crate) async fn recv(&mut self) -> Result<Option<Packet>, Error> {
        loop {
            if let Some(packet) = self.buffered()? {
                return Ok(Some(packet));
            }
            if self.read_some().await? == 0 {
                return Ok(None);
            }
        }
    }

    async fn read_some(&mut self) -> io::Result<usize> {
        self.buf.reserve(READ_BYTES);
        self.half.read_buf(&mut self.buf).await
    }

    /// The next packet, if it was read already.
    pub(crate) fn buffered(&mut self) -> Result<Option<Packet>, DecodeError> {
        self.decoder.decode(&mut self.buf)
    }

    /// Reads and discards bytes until the connection closes or fails.
    pub(crate) async fn discard_rest(&mut self) {
        self.buf.clear();
        while let Ok(1..) = self.read_some().await {
            self.buf.clear();
        }
    }
}

/// The sending half. The caller is responsible for bounding its buffer.
pub(crate) struct PacketWriter {
    half: Box<dyn AsyncWrite + Send + Sync + Unpin>,
    /// `None` on a scripted server that has not received CONNECT yet.
    version: Option<ProtocolVersion>,
    /// The other end's Maximum Packet Size.
    pub(crate) packet_bytes_max: Option<NonZeroU32>,
    buf: BytesMut,
    /// The stream itself buffers writes, as TLS and WebSocket do.
    has_own_buffer: bool,
    is_unflushed: bool,
}

impl PacketWriter {
    pub(crate) fn queue(&mut self, packet: &Packet) -> Result<(), EncodeError> {
        let version = self.version.unwrap_or(ProtocolVersion::V5);
        encode(version, packet, self.packet_bytes_max, &mut self.buf)
    }

    pub(crate) fn has_queued(&self) -> bool {
        !self.buf.is_empty() || self.is_unflushed
    }

    pub(crate) fn queued_bytes(&self) -> usize {
        self.buf.len()
    }

    /// Waits until the socket accepts some of the queued bytes. This method is cancel safe.
    pub(crate) async fn write_some(&mut self) -> io::Result<()> {
        if self.buf.is_empty() {
            self.half.flush().await?;
            self.is_unflushed = false;
            return Ok(());
        }
        let written = self.half.write(&self.buf).await?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        self.buf.advance(written);
        self.is_unflushed = self.has_own_buffer;
        Ok(())
    }

    pub(crate) async fn shutdown(&mut self) -> io::Result<()> {
        self.half.shutdown().await
    }
}

const READ_BYTES: usize = 16 * 1024;

/// A client receives only what it asked for, so only the protocol's own size limit applies.
pub(crate) fn limits() -> Limits {
    const FIXED_HEADER_BYTES_MAX: usize = 5;
    Limits {
        packet_bytes_max: VARIABLE_INT_MAX as usize + FIXED_HEADER_BYTES_MAX,
        ..Limits::default()
    }
}
