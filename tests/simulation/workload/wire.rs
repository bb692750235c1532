//! A connection that carries MQTT packets.

use anyhow::bail;
use bytes::BytesMut;
use magpie_codec::{ConnAck, Decoder, Disconnect, Limits, Packet, ProtocolVersion, encode};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use turmoil::net::TcpStream;

/// A TCP connection, with or without TLS.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Socket for T {}

pub(super) struct Wire {
    socket: Box<dyn Socket>,
    version: ProtocolVersion,
    decoder: Decoder,
    unread: BytesMut,
}

impl Wire {
    pub(super) fn new(socket: impl Socket, version: ProtocolVersion) -> Self {
        Self {
            socket: Box::new(socket),
            version,
            decoder: Decoder::client(version, Limits::default()),
            unread: BytesMut::new(),
        }
    }

    /// The server's end.
    pub(super) fn accepted(socket: TcpStream, version: ProtocolVersion) -> Self {
        Self {
            decoder: Decoder::server(Limits::default()),
            ..Self::new(socket, version)
        }
    }

    pub(super) async fn send(&mut self, packets: Vec<Packet>) -> anyhow::Result<()> {
        let mut bytes = BytesMut::new();
        for packet in &packets {
            encode(self.version, packet, None, &mut bytes).expect("a valid packet");
        }
        self.socket.write_all(&bytes).await?;
        Ok(self.socket.flush().await?)
    }

    /// Cancel safe.
    pub(super) async fn receive(&mut self) -> anyhow::Result<Packet> {
        loop {
            let decoded = self.decoder.decode(&mut self.unread);
            if let Some(packet) = decoded.expect("the broker sends valid packets") {
                return Ok(packet);
            }
            self.unread.reserve(4096);
            if self.socket.read_buf(&mut self.unread).await? == 0 {
                bail!("closed by the broker");
            }
        }
    }

    /// Sends DISCONNECT, and ignores all packets until the broker closes the connection.
    pub(super) async fn disconnect(&mut self) -> anyhow::Result<()> {
        self.send(vec![Packet::Disconnect(Disconnect::default())])
            .await?;
        loop {
            self.receive().await?;
        }
    }
}

/// Whether a CONNACK reports lost queued messages.
pub(crate) fn reports_loss(connack: &ConnAck) -> bool {
    let mut properties = connack.properties.iter().flat_map(|it| &it.user_properties);
    properties.any(|it| it.0.as_str() == "magpie-lost")
}
