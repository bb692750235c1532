//! The client's connection options.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use magpie_codec::{Connect, ConnectProperties, ProtocolVersion, Text, Will};

use crate::Tls;

/// The server address, credentials and protocol settings of a connection.
///
/// `Debug` does not show the password.
#[derive(Clone)]
pub struct Options {
    /// Host name or address.
    pub host: String,
    /// The server's TCP port; not used with a Unix socket.
    pub port: u16,
    /// A Unix socket to connect to instead of host and port; default none.
    pub unix_socket: Option<PathBuf>,
    /// The local address to connect from. By default, the system chooses it.
    pub local_address: Option<IpAddr>,
    /// The TLS settings. The default is plain TCP.
    pub tls: Option<Tls>,
    /// The server's path for MQTT over WebSocket, such as `/mqtt`. By default, WebSocket is not used.
    pub websocket_path: Option<String>,
    /// The protocol version; default 5.0.
    pub version: ProtocolVersion,
    /// The Client Identifier. It is empty by default, so that the server assigns one.
    pub client_id: Text,
    /// Clean Start; default true.
    pub clean_start: bool,
    /// Keep Alive in seconds; 0 turns it off; default 60. A Server Keep Alive replaces it.
    pub keep_alive_s: u16,
    /// The User Name of CONNECT; `None` sends none.
    pub username: Option<Text>,
    /// The Password, which may be any bytes. MQTT 3 allows it only with a user name.
    pub password: Option<Bytes>,
    /// The Will Message, which the server publishes if the connection ends without a normal DISCONNECT.
    pub will: Option<Will>,
    /// The Session Expiry Interval, Receive Maximum and other CONNECT properties. They are sent only in MQTT 5.
    pub properties: ConnectProperties,
    /// How long host lookup, TCP, TLS and CONNACK may take together; default 10 s.
    pub connect_timeout: Duration,
    /// When incoming messages are acknowledged; default [`Acknowledge::Automatically`].
    pub acknowledge: Acknowledge,
    /// How many incoming messages may wait for [`Client::next`](crate::Client::next), at least 1; default 10,000. At the limit, reading pauses, which also
    /// delays the acknowledgements of the client's own messages.
    pub incoming_max: usize,
}

/// When PUBACK or PUBREC for an incoming message is sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Acknowledge {
    /// As soon as the message is queued for [`Client::next`](crate::Client::next).
    #[default]
    Automatically,
    /// When the user calls [`Handle::acknowledge`](crate::Handle::acknowledge).
    ByHand,
}

impl Options {
    /// Options with their defaults.
    pub fn new(host: impl Into<String>, port: u16) -> Self {
        Self {
            host: host.into(),
            port,
            unix_socket: None,
            local_address: None,
            tls: None,
            websocket_path: None,
            version: ProtocolVersion::V5,
            client_id: Text::default(),
            clean_start: true,
            keep_alive_s: 60,
            username: None,
            password: None,
            will: None,
            properties: ConnectProperties::default(),
            connect_timeout: Duration::from_secs(10),
            acknowledge: Acknowledge::default(),
            incoming_max: 10_000,
        }
    }

    pub(crate) fn to_connect(&self) -> Connect {
        let properties = (self.properties != ConnectProperties::default())
            .then(|| Box::new(self.properties.clone()));
        Connect {
            version: self.version,
            is_bridge: false,
            client_id: self.client_id.clone(),
            clean_start: self.clean_start,
            keep_alive_s: self.keep_alive_s,
            username: self.username.clone(),
            password: self.password.clone(),
            will: self.will.clone().map(Box::new),
            properties,
        }
    }
}

impl std::fmt::Debug for Options {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Options")
            .field("host", &self.host)
            .field("port", &self.port)
            .field("unix_socket", &self.unix_socket)
            .field("websocket_path", &self.websocket_path)
            .field("connect", &self.to_connect())
            .field("acknowledge", &self.acknowledge)
            .finish_non_exhaustive()
    }
}
