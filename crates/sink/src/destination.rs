//! The description of a receiver: how it is stored, validated and shown.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{http, kafka, trust};

/// The largest value of [`Destination::batch`].
pub const BATCH_MAX: u32 = 10_000;
const TIMEOUT_MS_DEFAULT: u32 = 15_000;
const TIMEOUT_MS: RangeInclusive<u32> = 100..=120_000;
const URL_BYTES_MAX: usize = 2048;
/// The limit of a whole description, which every node stores.
const STORED_BYTES_MAX: usize = 64 << 10;

/// Where and how a sink delivers. It holds secrets, so `Debug` shows the [redacted](Self::redacted) view.
///
/// Its JSON form is stored by the cluster: a new field needs a default and a new data format.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Destination {
    /// `http://...`, `https://...` or `kafka://HOST:PORT,.../TOPIC`.
    pub url: String,
    /// The most messages in one request. Without it, an HTTP request holds one event instead of an array.
    pub batch: Option<u32>,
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
}

/// Credentials for Kafka.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Sasl {
    /// How the password is proven.
    pub mechanism: Mechanism,
    /// The Kafka user.
    pub username: String,
    /// `Debug` leaves it out.
    pub password: String,
}

/// A SASL mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Mechanism {
    /// `plain`, which sends the password itself.
    Plain,
    /// `scram-sha-256`.
    ScramSha256,
    /// `scram-sha-512`.
    ScramSha512,
}

/// A [`Destination`] without its secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redacted {
    /// The URL, with `...` in place of its query.
    pub url: String,
    /// As [`Destination::batch`].
    pub batch: Option<u32>,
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

/// A validated destination.
pub(crate) enum Protocol {
    Http(Box<http::Target>),
    Kafka(kafka::Target),
}

impl Destination {
    /// Checks everything that needs no connection.
    ///
    /// # Errors
    /// The first invalid field.
    pub fn validate(&self) -> Result<(), Invalid> {
        self.parse().map(drop)
    }

    /// The view for the API and the log.
    #[must_use]
    pub fn redacted(&self) -> Redacted {
        Redacted {
            url: redacted_url(&self.url),
            batch: self.batch,
            secrets: self.secrets.len(),
            headers: self.headers.keys().cloned().collect(),
            ca: self.ca.is_some(),
            tls: self.uses_tls(),
            sasl_mechanism: self.sasl.as_ref().map(|sasl| sasl.mechanism),
            sasl_username: self.sasl.as_ref().map(|sasl| sasl.username.clone()),
            timeout_ms: self.effective_timeout_ms(),
        }
    }

    /// The stored form, with the secrets.
    #[must_use]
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

    pub(crate) fn parse(&self) -> Result<Protocol, Invalid> {
        self.check_limits()?;
        let protocol = match self.scheme().as_str() {
            "http" | "https" => Protocol::Http(Box::new(http::Target::parse(self)?)),
            "kafka" => Protocol::Kafka(kafka::Target::parse(self)?),
            _ => {
                let what = "must begin with http://, https:// or kafka://";
                return Err(Invalid::new("url", what));
            }
        };
        self.ca.as_deref().map(trust::parse).transpose()?;
        Ok(protocol)
    }

    pub(crate) fn uses_tls(&self) -> bool {
        self.tls || self.ca.is_some() || self.scheme() == "https"
    }

    pub(crate) fn effective_timeout_ms(&self) -> u32 {
        self.timeout_ms.unwrap_or(TIMEOUT_MS_DEFAULT)
    }

    fn scheme(&self) -> String {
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
        if !TIMEOUT_MS.contains(&self.effective_timeout_ms()) {
            return Err(Invalid::new("timeout_ms", "must be 100 ms to 2 minutes"));
        }
        if self.to_bytes().len() > STORED_BYTES_MAX {
            let field = if self.ca.is_some() { "ca" } else { "headers" };
            let what = "the CA, headers and credentials of a sink must fit into 64 KiB";
            return Err(Invalid::new(field, what));
        }
        Ok(())
    }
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

impl fmt::Debug for Sasl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sasl")
            .field("mechanism", &self.mechanism)
            .field("username", &self.username)
            .finish_non_exhaustive()
    }
}

impl Mechanism {
    const fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::ScramSha256 => "scram-sha-256",
            Self::ScramSha512 => "scram-sha-512",
        }
    }
}

impl fmt::Display for Mechanism {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Mechanism {
    type Err = Invalid;

    /// Ignores case, because Kafka's own settings are upper case.
    fn from_str(text: &str) -> Result<Self, Invalid> {
        let what = "the mechanism must be plain, scram-sha-256 or scram-sha-512";
        [Self::Plain, Self::ScramSha256, Self::ScramSha512]
            .into_iter()
            .find(|mechanism| mechanism.name().eq_ignore_ascii_case(text))
            .ok_or_else(|| Invalid::new("sasl", what))
    }
}

impl TryFrom<String> for Mechanism {
    type Error = Invalid;

    fn try_from(text: String) -> Result<Self, Invalid> {
        text.parse()
    }
}

impl From<Mechanism> for String {
    fn from(mechanism: Mechanism) -> Self {
        mechanism.name().to_owned()
    }
}
