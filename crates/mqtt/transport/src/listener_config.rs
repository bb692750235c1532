//! The listeners' settings at the top level: the listeners with fixed names, and the limits of all.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use magpie_config::{Problem, Sharing};
use serde::{Deserialize, Serialize};

use crate::endpoint::Endpoint;
use crate::peer::Transport;
use crate::tls::{CertificateFiles, ClientCaFiles, TlsConfig, check_tls_options};

/// The longest idle time before the first probe that Linux accepts.
const TCP_KEEPALIVE_S_MAX: u64 = 32_767;

/// Whether clients must present a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClientCertificate {
    /// A client without a certificate is refused.
    Required,
    /// A client may omit the certificate, but one that it presents must be valid.
    Optional,
}

magpie_config::settings! {
    section = "";

    /// The settings of the MQTT listeners.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields, default)]
    pub struct ListenerConfig {
        /// Address and port for MQTT over TCP.
        #[setting(Local)]
        pub mqtt_listen: Option<SocketAddr> = Some(SocketAddr::from(([127, 0, 0, 1], 1883))),
        /// Address and port of a second TCP listener, which never expects the PROXY protocol.
        ///
        /// Use it for internal clients while a load balancer uses `mqtt_listen`.
        #[setting(Local)]
        pub mqtt_plain_listen: Option<SocketAddr> = None,
        /// Address and port for MQTT over TLS, usually port 8883. Requires `tls_cert` and `tls_key`.
        #[setting(Local)]
        pub mqtts_listen: Option<SocketAddr> = None,
        /// Address and port for MQTT over WebSocket, usually port 8083.
        ///
        /// Clients connect to `ws://HOST:PORT/mqtt`.
        #[setting(Local)]
        pub ws_listen: Option<SocketAddr> = None,
        /// Address and port for MQTT over WebSocket with TLS, usually port 8084. Requires
        /// `tls_cert` and `tls_key`.
        ///
        /// Clients connect to `wss://HOST:PORT/mqtt`.
        #[setting(Local)]
        pub wss_listen: Option<SocketAddr> = None,
        /// Like `http_listen`, over HTTPS, usually on port 9443. Requires `tls_cert` and `tls_key`.
        ///
        /// It serves the dashboard, the HTTP API, metrics and health checks. `tls_client_ca` and
        /// `proxy_protocol` do not apply to it.
        #[setting(Local)]
        pub https_listen: Option<SocketAddr> = None,
        /// PEM file with the server certificate, followed by any intermediate CA certificates.
        ///
        /// Reloaded when it changes.
        #[setting(Local)]
        pub tls_cert: Option<PathBuf> = None,
        /// PEM file with the private key for `tls_cert`, without a passphrase.
        ///
        /// Reloaded when it changes.
        #[setting(Local)]
        pub tls_key: Option<PathBuf> = None,
        /// PEM file with the CAs that sign client certificates. Setting it enables mutual TLS
        /// (mTLS) on `mqtts_listen` and `wss_listen`.
        ///
        /// Reloaded when it changes.
        #[setting(Local)]
        pub tls_client_ca: Option<PathBuf> = None,
        /// Whether a client certificate is `required` or `optional`.
        ///
        /// Applies only with `tls_client_ca`.
        #[setting(Local, visibility = Public, value_name = "required|optional")]
        pub tls_client_cert: ClientCertificate = ClientCertificate::Required,
        /// File with the revocation lists (CRLs) of the CAs in `tls_client_ca`, in PEM or DER.
        ///
        /// Reloaded when it changes, which closes the connections that it revokes.
        #[setting(Local)]
        pub tls_client_crl: Option<PathBuf> = None,
        /// The ALPN names that `mqtts_listen` accepts. An empty list ignores ALPN.
        ///
        /// A client that offers only other names is refused.
        #[serde(deserialize_with = "magpie_config::list")]
        #[setting(Local, visibility = Public, value_name = "NAME,...")]
        pub tls_alpn: Vec<String> = Transport::Tls.default_alpn(),
        /// The largest TLS record that `mqtts_listen` and `wss_listen` send, from 256B to 16KiB.
        /// Set it to the receive buffer of your smallest device.
        ///
        /// The size includes the header and the encryption.
        #[setting(Local)]
        pub tls_record_size: Option<ByteSize> = None,
        /// When nodes share the keys of TLS session tickets, so that a client resumes its TLS
        /// session on any node: `tls` (only if TLS between nodes is required), `always` or `never`.
        ///
        /// With `tls_client_ca`, no session is resumed.
        #[setting(Local, visibility = Public)]
        pub tls_ticket_sharing: Sharing = Sharing::Tls,
        /// Expect a PROXY protocol header, version 1 or 2, on all MQTT listeners except `mqtt_plain_listen` and the named ones. Set it if and only if a load balancer sends that
        /// header. If `mqtt_listen` is on loopback and another of these listeners is not, `mqtt_listen` also accepts connections without a header.
        #[setting(Local)]
        pub proxy_protocol: bool = false,
        /// Whether anonymous clients are accepted. If not set, they are accepted only on loopback, and only while there are no users, ACL rules or
        /// authenticators.
        #[setting(Local, default_text = "yes on loopback")]
        pub allow_anonymous: Option<bool> = None,
        /// Idle time before TCP keepalive probes begin; 0s disables them. Keep it longer than the
        /// clients' MQTT Keep Alive.
        ///
        /// Five unanswered probes, a minute apart, close the connection. This removes dead clients
        /// that use no MQTT Keep Alive.
        #[serde(with = "humantime_serde")]
        #[setting(Local)]
        pub tcp_keepalive: Duration = Duration::from_secs(600),
        /// Maximum number of client connections on this node. It is lowered at start to fit the
        /// process's limit of open files.
        ///
        /// Further ones are closed at once.
        #[setting(Local)]
        #[bounds(1.., "must be at least 1")]
        pub max_connections: usize = 1_000_000,
        /// Maximum number of connections that have not sent CONNECT yet.
        ///
        /// Further ones are closed at once. Each may take up to `session.connect_timeout`,
        /// handshakes included.
        #[setting(Local)]
        #[bounds(1.., "must be at least 1")]
        pub max_half_open: usize = 10_000,
        /// Like `max_half_open`, per IPv4 address or IPv6 /64 prefix.
        #[setting(Local)]
        #[bounds(1.., "must be at least 1")]
        pub max_half_open_per_address: usize = 2500,
        /// Rate limit for new connections per second on this node; 0 means no limit.
        ///
        /// A burst of the same size is allowed. Excess connections are closed; an MQTT 5 client on
        /// plain TCP receives 0x9F first.
        #[setting(Reloaded)]
        pub max_connect_rate: u32 = 0,
        /// Like `max_connect_rate`, per IPv4 address or IPv6 /64 prefix. Leave it at 0 behind a
        /// load balancer without the PROXY protocol.
        #[setting(Reloaded)]
        pub max_connect_rate_per_address: u32 = 0,
    }
}

impl ListenerConfig {
    /// The names of the listeners that these settings can open. The key of each address is the name with `_listen`.
    pub const NAMES: [&str; 5] = ["mqtt", "mqtt_plain", "mqtts", "ws", "wss"];

    /// The MQTT listeners that have an address.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let listeners = Self::NAMES.into_iter().zip([
            (self.mqtt_listen, Transport::Tcp, self.proxy_protocol),
            (self.mqtt_plain_listen, Transport::Tcp, false),
            (self.mqtts_listen, Transport::Tls, self.proxy_protocol),
            (self.ws_listen, Transport::Ws, self.proxy_protocol),
            (self.wss_listen, Transport::Wss, self.proxy_protocol),
        ]);
        let endpoints = listeners.filter_map(|(name, (address, transport, has_proxy_header))| {
            Some(Endpoint {
                name: name.to_owned(),
                key: format!("{name}_listen"),
                address: address?,
                transport,
                has_proxy_header,
                proxy_certificates_from: Vec::new(),
                tls: transport.has_tls().then(|| self.tls(transport)),
            })
        });
        endpoints.collect()
    }

    /// Whether a listener with `proxy_protocol` also accepts connections without a header.
    /// `mqtt_listen` is always open, so the machine's own programs must be able to use it when the
    /// setting is meant for another listener.
    pub fn is_proxy_header_optional(&self, endpoint: &Endpoint) -> bool {
        let is_local = |address: &SocketAddr| address.ip().is_loopback();
        let others = [self.mqtts_listen, self.ws_listen, self.wss_listen];
        endpoint.name == "mqtt"
            && is_local(&endpoint.address)
            && !others.iter().flatten().all(is_local)
    }

    /// The server's certificate, which HTTPS and named listeners use too.
    pub fn certificate(&self) -> CertificateFiles {
        CertificateFiles {
            section: String::new(),
            chain: self.tls_cert.clone(),
            key: self.tls_key.clone(),
        }
    }

    fn tls(&self, transport: Transport) -> TlsConfig {
        let client_ca = self.tls_client_ca.clone().map(|ca| ClientCaFiles {
            section: String::new(),
            ca,
            crl: self.tls_client_crl.clone(),
            presence: self.tls_client_cert,
        });
        TlsConfig {
            certificate: self.certificate(),
            client_ca,
            alpn: if transport.is_websocket() {
                transport.default_alpn()
            } else {
                self.tls_alpn.clone()
            },
            record_size: self.tls_record_size,
        }
    }

    /// Adds the problems of these settings to `problems`, without reading their files.
    pub fn check(&self, problems: &mut Vec<Problem>) {
        if self.mqtt_listen.is_some() && self.mqtt_listen == self.mqtt_plain_listen {
            problems.push(Problem::new(
                "mqtt_plain_listen",
                "is the same address as mqtt_listen",
            ));
        }
        let is_off = self.tcp_keepalive.is_zero();
        if !is_off && !(1..=TCP_KEEPALIVE_S_MAX).contains(&self.tcp_keepalive.as_secs()) {
            let what = "must be 0s, or from 1s to 9h";
            problems.push(Problem::new("tcp_keepalive", what));
        }
        if self.tls_client_crl.is_some() && self.tls_client_ca.is_none() {
            problems.push(Problem::new("tls_client_crl", "needs tls_client_ca"));
        }
        check_tls_options("", &self.tls_alpn, self.tls_record_size, problems);
    }
}
