//! The description of a receiver: how it is stored, validated and shown.

mod choices;

use std::collections::BTreeMap;
use std::fmt;
use std::num::{NonZeroU8, NonZeroU32};
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

pub use self::choices::{BodyFormat, Compression, ContentType, Mechanism, MqttVersion, Sasl};

/// The largest value of [`Destination::batch`].
pub const BATCH_MAX: u32 = 10_000;
const TIMEOUT_MS_DEFAULT: u32 = 15_000;
const TIMEOUT_MS: RangeInclusive<u32> = 100..=120_000;
const BATCH_WAIT_MS_MAX: u32 = 60_000;
const URL_BYTES_MAX: usize = 2048;
/// The limit of a whole description, which every node stores.
const STORED_BYTES_MAX: usize = 64 << 10;

/// Where and how a sink delivers. It holds secrets, so `Debug` shows the [redacted](Self::redacted) view.
///
/// Its JSON form is stored by the cluster: a new field needs a new data format, and is left out while it has its default.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Destination {
    /// `http://...`, `https://...`, `kafka://HOST:PORT,.../TOPIC`, `mqtt://HOST:PORT,...` or `mqtts://HOST:PORT,...`.
    pub url: String,
    /// The most messages in one request. Without it, an HTTP request holds one event instead of an array.
    pub batch: Option<u32>,
    /// How long each partition's batch waits to fill up.
    #[serde(skip_serializing_if = "is_default")]
    pub batch_wait_ms: Option<NonZeroU32>,
    /// HTTP: the Standard Webhooks secrets. Every request is signed with each.
    pub secrets: Vec<String>,
    /// HTTP: extra request headers. Their values are secret.
    pub headers: BTreeMap<String, String>,
    /// CA certificates in PEM, which replace those of the system.
    pub ca: Option<String>,
    /// Kafka: connect with TLS. A CA implies it.
    pub tls: bool,
    /// Kafka: the credentials.
    pub sasl: Option<Sasl>,
    /// The time limit of one attempt; 15 s by default.
    pub timeout_ms: Option<u32>,
    /// The sink's certificate chain in PEM. It implies TLS.
    #[serde(skip_serializing_if = "is_default")]
    pub client_certificate: Option<String>,
    /// Its private key in PEM.
    #[serde(skip_serializing_if = "is_default")]
    pub client_key: Option<String>,
    /// HTTP: the Content-Type of requests.
    #[serde(skip_serializing_if = "is_default")]
    pub content_type: ContentType,
    /// Kafka: the compression.
    #[serde(skip_serializing_if = "is_default")]
    pub compression: Compression,
    /// MQTT: the levels that precede each topic.
    #[serde(skip_serializing_if = "is_default")]
    pub topic_prefix: Option<String>,
    /// MQTT: the user name.
    #[serde(skip_serializing_if = "is_default")]
    pub username: Option<String>,
    /// MQTT: the password.
    #[serde(skip_serializing_if = "is_default")]
    pub password: Option<String>,
    /// MQTT: the protocol version.
    #[serde(skip_serializing_if = "is_default")]
    pub mqtt_version: MqttVersion,
    /// The most messages a second on each connection.
    #[serde(skip_serializing_if = "is_default")]
    pub rate: Option<NonZeroU32>,
    /// Rejections pause the sink only if they concern this many senders.
    #[serde(skip_serializing_if = "is_default")]
    pub pause_senders: Option<NonZeroU8>,
    /// An expression that selects the messages to send.
    #[serde(rename = "where", skip_serializing_if = "is_default")]
    pub condition: Option<String>,
    /// HTTP: a template that renders each message as one line.
    #[serde(skip_serializing_if = "is_default")]
    pub body: Option<String>,
    /// The syntax of those lines.
    #[serde(skip_serializing_if = "is_default")]
    pub body_format: BodyFormat,
    /// Whether the template also gets deletes and the notices of erasures.
    #[serde(skip_serializing_if = "is_default")]
    pub body_deletes: bool,
}

/// A [`Destination`] without its secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redacted {
    /// The URL, with `...` in place of its query.
    pub url: String,
    /// As [`Destination::batch`].
    pub batch: Option<u32>,
    /// As [`Destination::batch_wait_ms`].
    pub batch_wait_ms: Option<NonZeroU32>,
    /// The number of secrets.
    pub secrets: usize,
    /// The names of the extra headers.
    pub headers: Vec<String>,
    /// Whether the sink has a CA of its own.
    pub ca: bool,
    /// Whether connections use TLS.
    pub tls: bool,
    /// The mechanism, if SASL is used.
    pub sasl_mechanism: Option<Mechanism>,
    /// The user, if SASL is used.
    pub sasl_username: Option<String>,
    /// The time limit of one attempt.
    pub timeout_ms: u32,
    /// Whether the sink has a client certificate.
    pub client_certificate: bool,
    /// As [`Destination::content_type`], for HTTP.
    pub content_type: Option<ContentType>,
    /// As [`Destination::compression`], for Kafka.
    pub compression: Option<Compression>,
    /// As [`Destination::topic_prefix`].
    pub topic_prefix: Option<String>,
    /// As [`Destination::username`].
    pub username: Option<String>,
    /// As [`Destination::mqtt_version`], for MQTT.
    pub mqtt_version: Option<MqttVersion>,
    /// As [`Destination::rate`].
    pub rate: Option<NonZeroU32>,
    /// As [`Destination::pause_senders`].
    pub pause_senders: Option<NonZeroU8>,
    /// As [`Destination::condition`].
    pub condition: Option<String>,
    /// As [`Destination::body`].
    pub body: Option<String>,
    /// As [`Destination::body_format`], with a template.
    pub body_format: Option<BodyFormat>,
    /// As [`Destination::body_deletes`].
    pub body_deletes: bool,
}

/// Why a destination is unusable. It quotes no secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {what}")]
pub struct Invalid {
    /// The field of [`Destination`].
    pub field: &'static str,
    /// The problem and its remedy.
    pub what: String,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Kind {
    Http,
    Kafka,
    Mqtt,
}

impl Destination {
    /// The view for the API and the log.
    pub fn redacted(&self) -> Redacted {
        let is = |kind| self.kind() == Some(kind);
        Redacted {
            url: redacted_url(&self.url),
            batch: self.batch,
            batch_wait_ms: self.batch_wait_ms,
            secrets: self.secrets.len(),
            headers: self.headers.keys().cloned().collect(),
            ca: self.ca.is_some(),
            tls: self.uses_tls(),
            sasl_mechanism: self.sasl.as_ref().map(|sasl| sasl.mechanism),
            sasl_username: self.sasl.as_ref().map(|sasl| sasl.username.clone()),
            timeout_ms: self.effective_timeout_ms(),
            client_certificate: self.client_certificate.is_some(),
            content_type: is(Kind::Http).then_some(self.content_type),
            compression: is(Kind::Kafka).then_some(self.compression),
            topic_prefix: self.topic_prefix.clone(),
            username: self.username.clone(),
            mqtt_version: is(Kind::Mqtt).then_some(self.mqtt_version),
            rate: self.rate,
            pause_senders: self.pause_senders,
            condition: self.condition.clone(),
            body: self.body.clone(),
            body_format: self.body.is_some().then_some(self.body_format),
            body_deletes: self.body_deletes,
        }
    }

    /// Whether it is another MQTT broker.
    pub fn is_bridge(&self) -> bool {
        self.kind() == Some(Kind::Mqtt)
    }

    /// The stored form, with the secrets.
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all fields are serializable")
    }

    /// Reads what [`to_bytes`](Self::to_bytes) wrote.
    ///
    /// # Errors
    /// The bytes are something else.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Invalid> {
        // The parser's error could quote a secret.
        serde_json::from_slice(bytes).map_err(|_| {
            let what = "the stored destination is unreadable; remove the sink and add it again";
            Invalid::new("url", what)
        })
    }

    /// Checks what all protocols have in common.
    pub(crate) fn checked_kind(&self) -> Result<Kind, Invalid> {
        self.check_limits()?;
        let what = "must begin with http://, https://, kafka://, mqtt:// or mqtts://";
        let kind = self.kind().ok_or_else(|| Invalid::new("url", what))?;
        self.check_settings(kind).map(|()| kind)
    }

    pub(crate) fn uses_tls(&self) -> bool {
        self.tls_setting().is_some() || matches!(self.scheme().as_str(), "https" | "mqtts")
    }

    pub(crate) fn effective_timeout_ms(&self) -> u32 {
        self.timeout_ms.unwrap_or(TIMEOUT_MS_DEFAULT)
    }

    /// A field that asks for TLS.
    fn tls_setting(&self) -> Option<&'static str> {
        let fields = [
            ("tls", self.tls),
            ("ca", self.ca.is_some()),
            ("client_certificate", self.client_certificate.is_some()),
        ];
        fields.into_iter().find(|it| it.1).map(|it| it.0)
    }

    fn kind(&self) -> Option<Kind> {
        match self.scheme().as_str() {
            "http" | "https" => Some(Kind::Http),
            "kafka" => Some(Kind::Kafka),
            "mqtt" | "mqtts" => Some(Kind::Mqtt),
            _ => None,
        }
    }

    /// Refuses settings that would have no effect with this URL.
    fn check_settings(&self, kind: Kind) -> Result<(), Invalid> {
        let settings = [
            ("secrets", !self.secrets.is_empty(), Kind::Http),
            ("headers", !self.headers.is_empty(), Kind::Http),
            ("content_type", !is_default(&self.content_type), Kind::Http),
            ("body", self.body.is_some(), Kind::Http),
            ("sasl", self.sasl.is_some(), Kind::Kafka),
            ("compression", !is_default(&self.compression), Kind::Kafka),
            ("topic_prefix", self.topic_prefix.is_some(), Kind::Mqtt),
            ("username", self.username.is_some(), Kind::Mqtt),
            ("password", self.password.is_some(), Kind::Mqtt),
            ("mqtt_version", !is_default(&self.mqtt_version), Kind::Mqtt),
        ];
        if let Some((field, _, owner)) = settings.into_iter().find(|it| it.1 && it.2 != kind) {
            let owner = match owner {
                Kind::Http => "HTTP",
                Kind::Kafka => "Kafka",
                Kind::Mqtt => "MQTT",
            };
            let advice = match kind {
                _ if !matches!(
                    field,
                    "secrets" | "headers" | "sasl" | "username" | "password"
                ) =>
                {
                    "remove it, or set it to its default"
                }
                Kind::Http => "an HTTP receiver takes its login in an Authorization header",
                Kind::Kafka => "Kafka authenticates with SASL",
                Kind::Mqtt => "an MQTT broker takes a user name and a password",
            };
            return Err(Invalid::new(
                field,
                format!("this setting is only for {owner}; {advice}"),
            ));
        }
        match (self.tls_setting(), self.scheme().as_str()) {
            (Some(field), scheme @ ("http" | "mqtt")) => Err(Invalid::new(
                field,
                format!("needs a URL that begins with {scheme}s://"),
            )),
            _ => Ok(()),
        }
    }

    pub(crate) fn scheme(&self) -> String {
        let (scheme, _) = self.url.split_once("://").unwrap_or_default();
        scheme.to_ascii_lowercase()
    }

    fn check_limits(&self) -> Result<(), Invalid> {
        if self.url.len() > URL_BYTES_MAX {
            let what = format!("is longer than {URL_BYTES_MAX} bytes");
            return Err(Invalid::new("url", what));
        }
        if self.batch.is_some_and(|it| it == 0 || it > BATCH_MAX) {
            return Err(Invalid::new("batch", format!("must be 1 to {BATCH_MAX}")));
        }
        if let Some(wait_ms) = self.batch_wait_ms {
            if wait_ms.get() > BATCH_WAIT_MS_MAX {
                return Err(Invalid::new("batch_wait_ms", "must be at most 1 minute"));
            }
            if self.kind() == Some(Kind::Http) && self.batch.is_none() {
                let what = "needs batch (--batch), because a request holds one message without it";
                return Err(Invalid::new("batch_wait_ms", what));
            }
        }
        if !TIMEOUT_MS.contains(&self.effective_timeout_ms()) {
            return Err(Invalid::new("timeout_ms", "must be 100 ms to 2 minutes"));
        }
        if self.to_bytes().len() > STORED_BYTES_MAX {
            let field = if self.ca.is_some() { "ca" } else { "headers" };
            let what = "the certificates, headers and credentials of a sink must fit into 64 KiB";
            return Err(Invalid::new(field, what));
        }
        Ok(())
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Also safe for a URL that validation refuses, such as one with a password.
fn redacted_url(url: &str) -> String {
    let (url, query) = match url.split_once(['?', '#']) {
        Some((url, _)) => (url, "?..."),
        None => (url, ""),
    };
    let (scheme, rest) = url.split_at(url.find("://").map_or(0, |at| at + 3));
    let authority = rest.split('/').next().unwrap_or_default();
    let host_at = authority.rfind('@').map_or(0, |at| at + 1);
    format!("{scheme}{}{query}", &rest[host_at..])
}

impl Invalid {
    pub(crate) fn new(field: &'static str, what: impl Into<String>) -> Self {
        let what = what.into();
        Self { field, what }
    }
}

impl fmt::Debug for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.redacted().fmt(f)
    }
}
