//! The connection options of `pub`, `sub` and `rr`: server, credentials, protocol version and will.

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use magpie_client::{Client, Error, Options};
use magpie_codec::{Disconnect, ProtocolVersion, QoS, ReasonCode, Text, TopicName, Will};

use super::properties::Properties;
use super::server_url::ServerUrl;
use super::tls_args::TlsArgs;

/// The connection options, named as in `mosquitto_pub` and `mosquitto_sub`.
#[derive(Args, Debug)]
pub(crate) struct ConnectArgs {
    /// Host name or address of the server [default: localhost]
    #[arg(short = 'h', long, value_name = "HOST")]
    host: Option<String>,
    /// Port of the server [default: 1883; 8883 with TLS, 8083 with WebSocket, 8084 with both]
    #[arg(short = 'p', long)]
    port: Option<u16>,
    /// Server, credentials and topic as a URL: `mqtt://USER:PASSWORD@HOST:PORT/TOPIC`, or mqtts://, ws://, wss://. User, password and port are
    /// optional. Other options override the URL
    #[arg(short = 'L', long, value_name = "URL")]
    url: Option<ServerUrl>,
    /// Connect to this Unix domain socket instead of a host and port
    #[arg(long, value_name = "PATH", conflicts_with_all = ["host", "port"])]
    unix: Option<PathBuf>,
    /// Use MQTT over WebSocket with the path /mqtt. For another path, use -L `ws://HOST:PORT/PATH` together with -t
    #[arg(long)]
    ws: bool,
    /// Local address to connect from
    #[arg(short = 'A', long = "bind-address", value_name = "ADDRESS")]
    bind_address: Option<IpAddr>,
    /// Accepted for compatibility; Nagle's algorithm is always off
    #[arg(long)]
    nodelay: bool,
    #[command(flatten)]
    tls: TlsArgs,
    /// Client identifier [default: random]
    #[arg(
        short = 'i',
        long = "id",
        value_name = "ID",
        conflicts_with = "id_prefix",
        allow_hyphen_values = true
    )]
    pub(crate) client_id: Option<String>,
    /// Use this prefix followed by the process id as the client identifier
    #[arg(short = 'I', long, value_name = "PREFIX", allow_hyphen_values = true)]
    pub(crate) id_prefix: Option<String>,
    /// User name
    #[arg(short = 'u', long, value_name = "NAME", allow_hyphen_values = true)]
    pub(crate) username: Option<String>,
    /// Password
    #[arg(
        short = 'P',
        long = "pw",
        value_name = "PASSWORD",
        allow_hyphen_values = true
    )]
    pub(crate) password: Option<String>,
    /// Protocol version: mqttv5 or 5, mqttv311 or 311, mqttv31 or 31. -D forces MQTT 5. By default, rr and any command with -x use MQTT 5; pub and
    /// sub --remove-retained try MQTT 5 and fall back to 3.1.1; sub uses 3.1.1
    #[arg(short = 'V', long, value_name = "VERSION", value_parser = parse_version)]
    protocol_version: Option<ProtocolVersion>,
    /// Use a persistent session (requires -i or -I)
    #[arg(short = 'c', long)]
    pub(crate) disable_clean_session: bool,
    /// Keep Alive in seconds; 0 disables it
    #[arg(short = 'k', long, default_value_t = 60, value_name = "SECONDS")]
    pub(crate) keepalive: u16,
    /// Session Expiry Interval in seconds, -1 for never (MQTT 5)
    #[arg(short = 'x', long, value_name = "SECONDS", allow_negative_numbers = true, value_parser = parse_expiry)]
    pub(crate) session_expiry_interval: Option<u32>,
    /// Seconds to wait for the server to accept the connection
    #[arg(long, default_value = "10", value_name = "SECONDS", value_parser = parse_seconds)]
    pub(crate) connect_timeout: Duration,
    /// Topic of the will
    #[arg(long, value_name = "TOPIC")]
    pub(crate) will_topic: Option<String>,
    /// Payload of the will [default: empty]
    #[arg(
        long,
        value_name = "PAYLOAD",
        requires = "will_topic",
        allow_hyphen_values = true
    )]
    pub(crate) will_payload: Option<String>,
    /// QoS of the will
    #[arg(long, default_value = "0", value_name = "QOS", requires = "will_topic", value_parser = parse_qos)]
    pub(crate) will_qos: QoS,
    /// Retain the will
    #[arg(long, requires = "will_topic")]
    pub(crate) will_retain: bool,
    /// Set an MQTT 5 property: COMMAND PROPERTY VALUE, or COMMAND user-property NAME VALUE
    #[arg(short = 'D', long = "property", num_args = 3..=4, allow_negative_numbers = true, value_names = ["COMMAND", "PROPERTY", "VALUE"])]
    pub(crate) properties: Vec<String>,
    /// Print debug messages
    #[arg(short = 'd', long)]
    debug: bool,
    /// Do not print errors
    #[arg(long)]
    quiet: bool,
}

/// The protocol version that a command uses if the user asks for none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DefaultVersion {
    V3_1_1,
    V5,
    /// MQTT 5, or 3.1.1 if the server does not support it. The exit codes are those of 3.1.1 either way.
    V5WithFallback,
}

/// Connects and reconnects with the user's options.
pub(crate) struct Connector {
    pub(crate) options: Options,
    /// MQTT 3.1.1 may be tried if the server does not support MQTT 5.
    may_fall_back: bool,
    /// The version whose CONNACK codes are the exit codes for a refused connection.
    exit_code_version: ProtocolVersion,
}

impl ConnectArgs {
    /// Builds the client's options. A generated client identifier begins with `name`. `has_topics` says whether topics were given outside the URL.
    ///
    /// # Errors
    /// When a text or topic is not valid, or options contradict each other.
    pub(crate) fn connector(
        &self,
        name: &str,
        properties: &Properties,
        default_version: DefaultVersion,
        has_topics: bool,
    ) -> anyhow::Result<Connector> {
        if self.disable_clean_session && self.client_id.is_none() && self.id_prefix.is_none() {
            bail!("a persistent session (-c) needs a client identifier (-i)");
        }
        let needs_v5 = properties.any || self.session_expiry_interval.is_some();
        let version = match self.protocol_version {
            Some(version) if !properties.any => version,
            Some(_) => ProtocolVersion::V5,
            None if !needs_v5 && default_version == DefaultVersion::V3_1_1 => {
                ProtocolVersion::V3_1_1
            }
            None => ProtocolVersion::V5,
        };
        let client_id = match (&self.client_id, &self.id_prefix) {
            (Some(client_id), _) => client_id.clone(),
            (None, Some(prefix)) => format!("{prefix}{}", std::process::id()),
            // Random, because processes in different containers have the same process id.
            (None, None) => format!("{name}-{:08x}", getrandom::u32()?),
        };
        let mut connect = properties.connect.clone();
        if let Some(expiry_s) = self.session_expiry_interval {
            connect.session_expiry_interval_s = expiry_s;
        } else if self.disable_clean_session && connect.session_expiry_interval_s == 0 {
            // This is what Clean Session 0 means in MQTT 3.1.1.
            connect.session_expiry_interval_s = u32::MAX;
        }
        let url = self.url.as_ref();
        let username = self.username.as_ref();
        let username = username.or_else(|| url?.username.as_ref());
        let password = self.password.as_ref();
        let password = password.or_else(|| url?.password.as_ref());
        let options = Options {
            version,
            client_id: Text::try_from(client_id).context("the client identifier")?,
            clean_start: !self.disable_clean_session,
            keep_alive_s: self.keepalive,
            username: username
                .map(|name| Text::try_from(name.as_str()))
                .transpose()
                .context("the user name")?,
            password: password.cloned().map(Into::into),
            will: self.will(properties)?,
            properties: connect,
            connect_timeout: self.connect_timeout,
            unix_socket: self.unix.clone(),
            local_address: self.bind_address,
            tls: self.tls.tls(self.is_tls_implied())?,
            websocket_path: self.websocket_path(has_topics),
            ..Options::new(self.host(), self.port())
        };
        let is_chosen = self.protocol_version.is_some() || needs_v5;
        let may_fall_back = !is_chosen && default_version == DefaultVersion::V5WithFallback;
        Ok(Connector {
            options,
            may_fall_back,
            exit_code_version: if may_fall_back {
                ProtocolVersion::V3_1_1
            } else {
                version
            },
        })
    }

    /// Whether the URL's scheme or port 8883 implies TLS.
    fn is_tls_implied(&self) -> bool {
        let is_tls_port = self.unix.is_none() && self.port() == 8883;
        is_tls_port || self.url.as_ref().is_some_and(|url| url.is_tls)
    }

    fn host(&self) -> &str {
        let from_url = self.url.as_ref().map(|url| url.host.as_str());
        self.host.as_deref().or(from_url).unwrap_or("localhost")
    }

    fn port(&self) -> u16 {
        let url = self.url.as_ref();
        let is_tls = self.tls.is_on() || url.is_some_and(|url| url.is_tls);
        let default_port = match (self.is_websocket(), is_tls) {
            (false, false) => 1883,
            (false, true) => 8883,
            (true, false) => 8083,
            (true, true) => 8084,
        };
        self.port.or_else(|| url?.port).unwrap_or(default_port)
    }

    fn is_websocket(&self) -> bool {
        self.ws || self.url.as_ref().is_some_and(|url| url.is_websocket)
    }

    /// The path of a `ws://` URL is the WebSocket path if topics are given with `-t`. Otherwise it is the topic, as in `mosquitto_pub`.
    fn websocket_path(&self, has_topics: bool) -> Option<String> {
        let url = self.url.as_ref().filter(|url| url.is_websocket);
        let path = url.and_then(|url| url.path.as_ref());
        let path = path.filter(|_| has_topics);
        let path = path.map_or_else(|| "/mqtt".to_owned(), |path| format!("/{path}"));
        self.is_websocket().then_some(path)
    }

    /// The topic in the URL. `has_topics` is as for [`connector`](Self::connector).
    pub(crate) fn url_topic(&self, has_topics: bool) -> Option<&str> {
        let url = self.url.as_ref()?;
        url.path
            .as_deref()
            .filter(|_| !(url.is_websocket && has_topics))
    }

    /// The topic to publish to: the one given with `-t`, or else the one in the URL.
    pub(crate) fn topic(&self, given: Option<&str>) -> anyhow::Result<TopicName> {
        let topic = given.or_else(|| self.url_topic(false));
        let topic = topic.context("no topic: add one with -t, or after the host in the URL")?;
        TopicName::try_from(topic).with_context(|| format!("the topic {topic:?}"))
    }

    fn will(&self, properties: &Properties) -> anyhow::Result<Option<Will>> {
        let Some(topic) = &self.will_topic else {
            return Ok(None);
        };
        Ok(Some(Will {
            topic: TopicName::try_from(topic.as_str())
                .with_context(|| format!("the will's topic {topic:?}"))?,
            payload: self.will_payload.clone().unwrap_or_default().into(),
            qos: self.will_qos,
            retain: self.will_retain,
            delay_interval_s: properties.will_delay_interval_s,
            properties: properties.will.clone().map(Box::new),
        }))
    }

    /// Prints a message to standard error, unless `--quiet` is set.
    pub(crate) fn report(&self, command: &str, what: &dyn std::fmt::Display) {
        if !self.quiet {
            eprintln!("magpie {command}: {what}");
        }
    }

    /// Prints a message to standard error if `--debug` is set.
    pub(crate) fn debug(&self, command: &str, text: impl FnOnce() -> String) {
        if self.debug {
            eprintln!("magpie {command}: {}", text());
        }
    }

    /// Reports an error, and returns its exit code.
    pub(crate) fn fail(&self, command: &str, error: &Error, connector: &Connector) -> ExitCode {
        self.report(command, error);
        if let Error::Refused { reason, .. } = error
            && let Some(hint) = password_hint(*reason, connector.options.password.as_deref())
        {
            self.report(command, &hint);
        }
        ExitCode::from(exit_code(error, connector.exit_code_version))
    }
}

impl Connector {
    /// Connects, and falls back to MQTT 3.1.1 if that is allowed and the server seems not to support MQTT 5.
    ///
    /// # Errors
    /// As [`Client::connect`].
    pub(crate) async fn connect(&mut self) -> Result<Client, Error> {
        let outcome = Client::connect(self.options.clone()).await;
        match outcome {
            Err(error) if self.may_fall_back && suggests_no_v5(&error) => {
                self.options.version = ProtocolVersion::V3_1_1;
                Client::connect(self.options.clone()).await
            }
            outcome => {
                // A server that once accepted MQTT 5 and later closes the connection is restarting, so there is no fallback any more.
                self.may_fall_back &= outcome.is_err();
                outcome
            }
        }
    }

    /// The DISCONNECT after a signal or a timeout. As with `mosquitto_sub`, it asks for the will to be published, which only MQTT 5 can do.
    pub(crate) fn on_interrupt(&self, mut disconnect: Disconnect) -> Disconnect {
        if self.options.will.is_some() && self.options.version == ProtocolVersion::V5 {
            disconnect.reason = ReasonCode::DisconnectWithWill;
        }
        disconnect
    }
}

/// The likely cause of a refused login, if the password has whitespace around it.
pub fn password_hint(reason: ReasonCode, password: Option<&[u8]>) -> Option<String> {
    let is_login = matches!(
        reason,
        ReasonCode::BadUserNameOrPassword | ReasonCode::NotAuthorized
    );
    let password = str::from_utf8(password.filter(|_| is_login)?).ok()?;
    magpie_config::padded_secret(password).map(|what| format!("the password {what}"))
}

/// Whether an error suggests that the server does not support MQTT 5. Such a server should refuse with a CONNACK [MQTT-3.1.2-2 v3.1.1], which does
/// not decode as MQTT 5; many just close the connection.
fn suggests_no_v5(error: &Error) -> bool {
    match error {
        Error::Refused { reason, .. } => *reason == ReasonCode::UnsupportedProtocolVersion,
        Error::Decode(_) | Error::Closed | Error::Io(_) => true,
        _ => false,
    }
}

/// The exit codes of `mosquitto_pub` and `mosquitto_sub`: the CONNACK code in `version` for a refused connection, 7 for a lost one, and 1 for
/// everything else.
fn exit_code(error: &Error, version: ProtocolVersion) -> u8 {
    const CONNECTION_LOST: u8 = 7;
    match error {
        Error::Refused { reason, .. } if version.has_properties() => u8::from(*reason),
        Error::Refused { reason, .. } => reason.return_code(),
        Error::Disconnected { .. } | Error::Closed | Error::Io(_) | Error::KeepAliveTimeout => {
            CONNECTION_LOST
        }
        _ => 1,
    }
}

/// A QoS from the command line.
pub fn parse_qos(text: &str) -> Result<QoS, String> {
    text.parse()
        .ok()
        .and_then(QoS::from_u8)
        .ok_or_else(|| "the QoS is 0, 1 or 2".to_owned())
}

/// A protocol version in any spelling that `mosquitto_pub` accepts.
pub fn parse_version(text: &str) -> Result<ProtocolVersion, String> {
    match text {
        "mqttv5" | "5" | "5.0" => Ok(ProtocolVersion::V5),
        "mqttv311" | "311" | "3.1.1" | "4" => Ok(ProtocolVersion::V3_1_1),
        "mqttv31" | "31" | "3.1" | "3" => Ok(ProtocolVersion::V3_1),
        _ => Err("the versions are mqttv5, mqttv311 and mqttv31".to_owned()),
    }
}

/// A number of seconds, which may have a fraction.
pub(crate) fn parse_seconds(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text
        .parse()
        .map_err(|_| "not a number of seconds".to_owned())?;
    Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())
}

fn parse_expiry(text: &str) -> Result<u32, String> {
    match text {
        "-1" | "∞" => Ok(u32::MAX),
        _ => text
            .parse()
            .map_err(|_| "not a number of seconds, and not -1 for never".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_those_of_the_connack() {
        let refused = Error::Refused {
            reason: ReasonCode::NotAuthorized,
            detail: None,
        };
        assert_eq!(exit_code(&refused, ProtocolVersion::V3_1_1), 5);
        assert_eq!(exit_code(&refused, ProtocolVersion::V5), 0x87);
        assert_eq!(exit_code(&Error::Closed, ProtocolVersion::V5), 7);
        assert_eq!(exit_code(&Error::Ended, ProtocolVersion::V5), 1);
    }

    #[test]
    fn versions_and_times_have_many_spellings() {
        assert_eq!(parse_version("5"), parse_version("mqttv5"));
        assert_eq!(parse_version("311"), Ok(ProtocolVersion::V3_1_1));
        assert!(parse_version("6").is_err());
        assert_eq!(parse_seconds("0.5"), Ok(Duration::from_millis(500)));
        assert!(parse_seconds("-1").is_err());
        assert_eq!(parse_expiry("-1"), Ok(u32::MAX));
    }
}
