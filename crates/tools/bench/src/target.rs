//! The servers under load, and how a bench's connections get there.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::BytesMut;
use clap::Args;
use futures::StreamExt as _;
use magpie_client::{Options, Tls, Trust, add_transport, reason_in_words};
use magpie_client_tools::{parse_version, password_hint};
use magpie_codec::{
    Connect, ConnectProperties, Decoder, Limits, Packet, PacketId, ProtocolVersion, QoS, Subscribe,
    SubscriptionOptions, Text, TopicFilter, encode,
};
use tokio::net::TcpSocket;

use super::progress::show_progress;
use super::stream::Stream;

/// Which servers, and as whom.
#[derive(Args, Clone, Debug)]
pub(crate) struct TargetArgs {
    /// Comma-separated servers. With several, publishers connect to the first and subscribers to the others
    #[arg(
        long,
        default_value = "127.0.0.1:1883",
        value_delimiter = ',',
        value_name = "HOST:PORT"
    )]
    hosts: Vec<String>,
    /// Spread publishers over all servers, with each subscriber on a different server than its publisher, so that every message crosses nodes
    #[arg(long, conflicts_with = "local")]
    cross: bool,
    /// Spread publishers over all servers, with each subscriber on the same server as its publisher
    #[arg(long)]
    local: bool,
    /// Use TLS, and trust the CAs in this PEM file
    #[arg(long, value_name = "FILE")]
    cafile: Option<PathBuf>,
    /// Use MQTT over WebSocket with the path /mqtt
    #[arg(long)]
    ws: bool,
    /// Protocol version: mqttv5 or 5, mqttv311 or 311, mqttv31 or 31
    #[arg(short = 'V', long, default_value = "mqttv311", value_name = "VERSION", value_parser = parse_version)]
    pub(super) protocol_version: ProtocolVersion,
    /// User name
    #[arg(short = 'u', long, value_name = "NAME")]
    username: Option<String>,
    /// Password
    #[arg(short = 'P', long = "pw", value_name = "PASSWORD")]
    password: Option<String>,
    /// Prefix of every topic [default: random, so that runs do not interfere]
    #[arg(long, value_name = "PREFIX")]
    topic_prefix: Option<String>,
    /// Process ids of the servers on this machine, to measure their CPU time and memory
    #[arg(long = "pid", value_delimiter = ',', value_name = "PID")]
    pub(super) pids: Vec<u32>,
    /// Threads of the load generator
    #[arg(long, default_value_t = 1)]
    pub(super) threads: usize,
    /// Print the result as JSON
    #[arg(long)]
    pub(super) json: bool,
}

/// The servers with their names resolved.
pub(super) struct Target {
    addresses: Vec<SocketAddr>,
    /// For each address, the name, TLS and WebSocket settings of its handshakes.
    transports: Vec<Options>,
    spread: Spread,
    version: ProtocolVersion,
    username: Option<Text>,
    password: Option<String>,
    topic_prefix: String,
    /// Sets the client ids of this run apart.
    run: u32,
    sockets: AtomicU32,
}

#[derive(Clone, Copy)]
enum Spread {
    FirstAndRest,
    Cross,
    Local,
}

/// A connection after its handshake.
pub(super) struct Established {
    pub(super) stream: Stream,
    /// The bytes that arrived after the last response.
    pub(super) read: BytesMut,
    /// The server's Receive Maximum.
    pub(super) receive_maximum: u16,
    /// Whether the server had a session.
    pub(super) session_present: bool,
}

/// Whether a connection's session outlives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lifetime {
    /// A new session that ends with the connection; what there was under the name is forgotten.
    Connection,
    /// The session under the name goes on, and is kept.
    Durable,
}

/// DISCONNECT is the same in all versions.
pub(super) const DISCONNECT: [u8; 2] = [0xe0, 0];
/// How long the server is asked to keep a durable session, in seconds.
const SESSION_EXPIRY_S: u32 = 3600;
/// How long a handshake may take.
const ANSWER_WAIT: Duration = Duration::from_secs(30);
const HANDSHAKE_FAILED: &str = "the handshake failed (a TLS port needs --cafile, a WebSocket port needs --ws, and a plain one neither)";
/// Connections from one source address to one server: the kernel has about 28,000 ports for them.
const PORTS_PER_SOURCE: u32 = 20_000;

impl Target {
    pub(super) async fn new(args: &TargetArgs) -> anyhow::Result<Self> {
        let tls = args.cafile.as_deref().map(trusting).transpose()?;
        let mut addresses = Vec::new();
        let mut transports = Vec::new();
        for host in &args.hosts {
            let mut found = tokio::net::lookup_host(host)
                .await
                .with_context(|| format!("cannot resolve {host}, which should be HOST:PORT"))?;
            let address = found
                .next()
                .with_context(|| format!("{host} has no address"))?;
            let name = host.rsplit_once(':').map_or(host.as_str(), |it| it.0);
            addresses.push(address);
            transports.push(Options {
                tls: tls.clone(),
                websocket_path: args.ws.then(|| "/mqtt".to_owned()),
                ..Options::new(name.trim_matches(['[', ']']), address.port())
            });
        }
        let spread = match (args.cross, args.local) {
            (true, _) => Spread::Cross,
            (_, true) => Spread::Local,
            _ => Spread::FirstAndRest,
        };
        if matches!(spread, Spread::Cross) && addresses.len() < 2 {
            bail!("--cross needs at least two --hosts");
        }
        let run = run_id();
        Ok(Self {
            addresses,
            transports,
            spread,
            version: args.protocol_version,
            username: args.username.as_deref().map(Text::try_from).transpose()?,
            password: args.password.clone(),
            topic_prefix: args
                .topic_prefix
                .clone()
                .unwrap_or_else(|| format!("bench/{run:08x}")),
            run,
            sockets: AtomicU32::new(0),
        })
    }

    pub(super) const fn version(&self) -> ProtocolVersion {
        self.version
    }

    /// A topic of this run.
    pub(super) fn topic(&self, rest: &str) -> String {
        format!("{}/{rest}", self.topic_prefix)
    }

    /// The server of a publisher.
    pub(super) fn publisher_host(&self, publisher: usize) -> usize {
        match self.spread {
            Spread::FirstAndRest => 0,
            Spread::Cross | Spread::Local => publisher % self.addresses.len(),
        }
    }

    /// The server of a subscriber, which hears this publisher or, if it hears several, is paired with it.
    pub(super) fn subscriber_host(&self, publisher: usize, subscriber: usize) -> usize {
        let hosts = self.addresses.len();
        match self.spread {
            _ if hosts == 1 => 0,
            Spread::FirstAndRest => 1 + subscriber % (hosts - 1),
            Spread::Local => self.publisher_host(publisher),
            Spread::Cross => {
                let step = 1 + (subscriber / hosts) % (hosts - 1);
                (self.publisher_host(publisher) + step) % hosts
            }
        }
    }

    /// The server of the n-th connection where nothing is published.
    pub(super) fn any_host(&self, connection: usize) -> usize {
        connection % self.addresses.len()
    }

    /// Opens a connection and waits for CONNACK.
    pub(super) async fn connect(
        &self,
        host: usize,
        name: &str,
        lifetime: Lifetime,
    ) -> anyhow::Result<Established> {
        let address = self.addresses[host];
        tokio::time::timeout(ANSWER_WAIT, self.handshake(host, name, lifetime))
            .await
            .with_context(|| format!("{address} does not answer"))?
            .with_context(|| format!("cannot connect to {address}"))
    }

    async fn handshake(
        &self,
        host: usize,
        name: &str,
        lifetime: Lifetime,
    ) -> anyhow::Result<Established> {
        let is_durable = lifetime == Lifetime::Durable;
        let properties = (is_durable && self.version.has_properties()).then(|| {
            Box::new(ConnectProperties {
                session_expiry_interval_s: SESSION_EXPIRY_S,
                ..ConnectProperties::default()
            })
        });
        let mut stream = self.open(host).await?;
        let connect = Connect {
            version: self.version,
            is_bridge: false,
            client_id: Text::try_from(format!("bench-{:08x}-{name}", self.run))?,
            clean_start: !is_durable,
            keep_alive_s: 0,
            username: self.username.clone(),
            password: self.password.clone().map(Into::into),
            will: None,
            properties,
        };
        let mut read = BytesMut::new();
        let mut out = BytesMut::new();
        encode(
            self.version,
            &Packet::Connect(Box::new(connect)),
            None,
            &mut out,
        )?;
        stream.write_all(&out).await?;
        let answer = receive(&mut stream, self.version, &mut read).await;
        match answer.context(HANDSHAKE_FAILED)? {
            Packet::ConnAck(connack) if connack.reason.is_error() => {
                let words = reason_in_words(connack.reason);
                match password_hint(connack.reason, self.password.as_deref().map(str::as_bytes)) {
                    Some(hint) => bail!("{words}; {hint}"),
                    None => bail!("{words}"),
                }
            }
            Packet::ConnAck(connack) => {
                let receive_maximum = connack
                    .properties
                    .and_then(|properties| properties.receive_maximum);
                let receive_maximum = receive_maximum.map_or(u16::MAX, std::num::NonZeroU16::get);
                Ok(Established {
                    stream,
                    read,
                    receive_maximum,
                    session_present: connack.session_present,
                })
            }
            other => bail!("unexpected {:?}", other.packet_type()),
        }
    }

    async fn open(&self, host: usize) -> anyhow::Result<Stream> {
        let address = self.addresses[host];
        let number = self.sockets.fetch_add(1, Ordering::Relaxed);
        let socket = if address.is_ipv4() {
            TcpSocket::new_v4()?
        } else {
            TcpSocket::new_v6()?
        };
        if magpie_platform::net::HAS_LOOPBACK_NETWORK
            && address.ip() == IpAddr::V4(Ipv4Addr::LOCALHOST)
            && number >= PORTS_PER_SOURCE
        {
            // All of 127.0.0.0/8 is this machine.
            let source = u32::from(Ipv4Addr::LOCALHOST) + number / PORTS_PER_SOURCE;
            socket.bind(SocketAddr::new(Ipv4Addr::from(source).into(), 0))?;
        }
        let stream = socket.connect(address).await?;
        stream.set_nodelay(true)?;
        // A TLS handshake is large, and there is one future for each waiting connection.
        let transport = Box::pin(async {
            // Each client stands for a device, which cannot resume the TLS session of another one.
            let mut options = self.transports[host].clone();
            options.tls = options.tls.as_ref().map(Tls::with_own_sessions);
            add_transport(stream, &options).await
        });
        Ok(Stream(transport.await.context(HANDSHAKE_FAILED)?))
    }

    /// Ends the session under a name.
    async fn forget(&self, host: usize, name: &str) -> anyhow::Result<()> {
        let mut established = self.connect(host, name, Lifetime::Connection).await?;
        established.stream.write_all(&DISCONNECT).await?;
        Ok(())
    }

    /// Ends it through the first server that can, from `first` on. Those that failed before come last: a silent one takes long to fail.
    async fn forget_anywhere(
        &self,
        first: usize,
        name: &str,
        has_failed: &[AtomicBool],
    ) -> anyhow::Result<()> {
        let (mut hosts, doubtful): (Vec<_>, Vec<_>) = (first..first + self.addresses.len())
            .map(|host| self.any_host(host))
            .partition(|host| !has_failed[*host].load(Ordering::Relaxed));
        hosts.extend(doubtful);
        let mut outcome = Ok(());
        for host in hosts {
            outcome = self.forget(host, name).await;
            has_failed[host].store(outcome.is_err(), Ordering::Relaxed);
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    /// Deletes the named sessions, `at_a_time` at once, each starting with the given server. A failure does not block the others. Remaining sessions are
    /// reported on standard error, because they are not part of the measurement.
    pub(super) async fn forget_all(
        &self,
        sessions: impl Iterator<Item = (usize, String)>,
        at_a_time: usize,
    ) {
        let (mut ended, mut left) = (0, 0);
        let mut first_failure = None;
        let has_failed: Vec<_> = self
            .addresses
            .iter()
            .map(|_| AtomicBool::new(false))
            .collect();
        let mut outcomes = futures::stream::iter(sessions)
            .map(async |(host, name)| self.forget_anywhere(host, &name, &has_failed).await)
            .buffer_unordered(at_a_time);
        while let Some(outcome) = outcomes.next().await {
            if (ended + left) % 256 == 0 {
                show_progress(&format!("{ended} sessions ended"));
            }
            match outcome {
                Ok(()) => ended += 1,
                Err(error) => {
                    left += 1;
                    first_failure.get_or_insert(error);
                }
            }
            if ended == 0 && left >= at_a_time {
                // Nobody answers.
                break;
            }
        }
        show_progress("");
        if let Some(error) = first_failure {
            eprintln!(
                "magpie bench: sessions are left on the server, as bench-{:08x}-...: {error:#}\n\
                 `magpie ctl sessions list` shows them, `magpie ctl sessions delete` ends them",
                self.run
            );
        }
    }

    /// Sends one SUBSCRIBE for each filter, all at once, and waits for their SUBACKs.
    pub(super) async fn subscribe(
        &self,
        established: &mut Established,
        filters: &[String],
        qos: QoS,
    ) -> anyhow::Result<()> {
        let options = SubscriptionOptions {
            qos,
            ..SubscriptionOptions::default()
        };
        let mut out = BytesMut::new();
        for (id, filter) in (1..).zip(filters) {
            let subscribe = Packet::Subscribe(Subscribe {
                packet_id: PacketId::new(id).context("too many subscriptions at once")?,
                subscription_id: None,
                user_properties: Vec::new(),
                filters: vec![(TopicFilter::try_from(filter.as_str())?, options)],
            });
            encode(self.version, &subscribe, None, &mut out)?;
        }
        let Established { stream, read, .. } = established;
        stream.write_all(&out).await?;
        for filter in filters {
            let answer = tokio::time::timeout(ANSWER_WAIT, receive(stream, self.version, read))
                .await
                .with_context(|| format!("no answer to the subscription to {filter}"))??;
            match answer {
                Packet::SubAck(suback) => match suback.reasons[..] {
                    [granted] if u8::from(granted) == u8::from(qos) => {}
                    [reason] if reason.is_error() && !self.version.has_properties() => {
                        bail!("the subscription to {filter} was refused; -V 5 shows the reason")
                    }
                    [reason] => bail!("the subscription to {filter}: {}", reason_in_words(reason)),
                    _ => bail!("a SUBACK with {} reason codes", suback.reasons.len()),
                },
                other => bail!("unexpected {:?}", other.packet_type()),
            }
        }
        Ok(())
    }
}

/// The TLS settings of a client that trusts only the CAs in a file.
pub(super) fn trusting(cafile: &Path) -> anyhow::Result<Tls> {
    let trust = Trust::Signed {
        by: &[cafile],
        or_by_trusted: false,
        for_any_host: false,
    };
    Tls::new(trust, None).map_err(anyhow::Error::msg)
}

/// A number that sets the client ids and topics of this run apart.
pub(super) fn run_id() -> u32 {
    std::process::id()
        ^ std::time::UNIX_EPOCH
            .elapsed()
            .map_or(0, |now| now.subsec_nanos())
}

/// Reads the next packet.
async fn receive(
    stream: &mut Stream,
    version: ProtocolVersion,
    read: &mut BytesMut,
) -> anyhow::Result<Packet> {
    let mut decoder = Decoder::client(version, Limits::default());
    loop {
        if let Some(packet) = decoder.decode(read)? {
            return Ok(packet);
        }
        if stream.read_buf(read).await? == 0 {
            bail!("the server closed the connection");
        }
    }
}
