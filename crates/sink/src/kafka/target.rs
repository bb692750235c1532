//! Validates a Kafka destination.

use hyper::http::uri::Authority;

use crate::{Destination, Invalid};

const SERVERS_MAX: usize = 16;
/// Kafka's own limit.
const TOPIC_BYTES_MAX: usize = 249;

/// The parts of `kafka://HOST:PORT,.../TOPIC`.
pub(crate) struct Target {
    pub(super) servers: Vec<String>,
    pub(super) topic: String,
}

impl Target {
    pub(crate) fn parse(destination: &Destination) -> Result<Self, Invalid> {
        let (_, rest) = destination.url.split_once("://").unwrap_or_default();
        let (servers, topic) = rest.split_once('/').unwrap_or((rest, ""));
        let servers: Vec<_> = servers.split(',').map(str::to_owned).collect();
        let sasl = destination.sasl.as_ref();
        let (field, what) = if rest.contains('@') {
            ("url", "must not contain a user name or password; use SASL")
        } else if !servers.iter().all(|server| is_server(server)) || topic.is_empty() {
            ("url", "must have the form kafka://HOST:PORT,.../TOPIC")
        } else if servers.len() > SERVERS_MAX {
            ("url", "has more than 16 servers; a few are enough")
        } else if !is_topic(topic) {
            let what =
                "a Kafka topic has at most 249 letters, digits, dots, dashes and underscores";
            ("url", what)
        } else if !destination.secrets.is_empty() {
            ("secrets", "are for HTTP; Kafka authenticates with SASL")
        } else if !destination.headers.is_empty() {
            ("headers", "are for HTTP; Kafka authenticates with SASL")
        } else if sasl
            .is_some_and(|it| !is_credential(&it.username) || !is_credential(&it.password))
        {
            let what = "needs a user name and a password, without control characters";
            ("sasl", what)
        } else {
            let topic = topic.to_owned();
            return Ok(Self { servers, topic });
        };
        Err(Invalid::new(field, what))
    }
}

fn is_server(text: &str) -> bool {
    let server = text.parse::<Authority>();
    server.is_ok_and(|it| !it.host().is_empty() && it.port_u16().is_some_and(|port| port > 0))
}

fn is_topic(text: &str) -> bool {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    text.len() <= TOPIC_BYTES_MAX && text.bytes().all(is_legal) && text != "." && text != ".."
}

fn is_credential(text: &str) -> bool {
    !text.is_empty() && !text.contains(char::is_control)
}
