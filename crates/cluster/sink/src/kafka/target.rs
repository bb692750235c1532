//! Validates a Kafka destination.

use crate::{Destination, Invalid, stream};

const FORM: &str = "kafka://HOST:PORT,.../TOPIC";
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
        if rest.contains('@') {
            return Err(Invalid::new(
                "url",
                "must not contain a user name or password; use SASL",
            ));
        }
        let (servers, topic) = rest.split_once('/').unwrap_or((rest, ""));
        let servers = stream::servers(servers, None, FORM)?;
        if topic.is_empty() {
            return Err(Invalid::new("url", format!("must have the form {FORM}")));
        }
        if !is_topic(topic) {
            let what =
                "a Kafka topic has at most 249 letters, digits, dots, dashes and underscores";
            return Err(Invalid::new("url", what));
        }
        let sasl = destination.sasl.as_ref();
        if sasl.is_some_and(|it| !is_credential(&it.username) || !is_credential(&it.password)) {
            let what = "needs a user name and a password, without control characters";
            return Err(Invalid::new("sasl", what));
        }
        let topic = topic.to_owned();
        Ok(Self { servers, topic })
    }
}

fn is_topic(text: &str) -> bool {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    text.len() <= TOPIC_BYTES_MAX && text.bytes().all(is_legal) && text != "." && text != ".."
}

fn is_credential(text: &str) -> bool {
    !text.is_empty() && !text.contains(char::is_control)
}
