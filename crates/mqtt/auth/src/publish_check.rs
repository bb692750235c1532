//! The check before publish: an HTTP service that allows a message, denies it, or replaces its payload.

mod config;
mod turns;

use std::sync::atomic::{AtomicBool, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::HeaderValue;
use magpie_clock::Clock;
use magpie_codec::{Message, QoS, SENDER_PROPERTY, Text};
use magpie_config::Problem;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tracing::{info, warn};

pub use self::config::{OnFailure, PublishCheckConfig};
use self::turns::Turns;
use crate::web::{ANSWER_BYTES_MAX, TOO_LARGE, Web};

/// A longer reason of a denial is cut.
const REASON_BYTES_MAX: usize = 256;
/// The most bytes that JSON takes for one byte of a payload, as in `\u0001`.
const ESCAPED_BYTES_MAX: usize = 6;

/// The configured service.
#[derive(Debug)]
pub struct PublishCheck {
    config: PublishCheckConfig,
    url: String,
    access: Mutex<(Web, Option<HeaderValue>)>,
    clock: Clock,
    turns: Turns,
    /// Set while the service fails, so that an outage is logged once.
    is_down: AtomicBool,
}

/// A message to check.
#[derive(Debug)]
pub struct CheckRequest<'a> {
    /// The publisher's client id.
    pub client_id: &'a str,
    /// Its authenticated user name.
    pub username: Option<&'a str>,
    /// The QoS of the PUBLISH or the will.
    pub qos: QoS,
    /// Its RETAIN flag.
    pub retain: bool,
    /// Whether it is a Will Message.
    pub is_will: bool,
    /// The topic, payload and properties.
    pub message: &'a Message,
    /// The largest replacement of the payload.
    pub payload_bytes_max: usize,
}

/// The service's decision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Publish it as it is.
    Allow,
    /// Publish it with this payload.
    Replace(Bytes),
    /// Do not publish it, for this reason.
    Deny(Option<Text>),
    /// The service wants another payload, but its answer cannot be used, for this reason. The original must not be published in its place.
    Unusable(&'static str),
}

#[derive(Deserialize)]
#[serde(tag = "result", rename_all = "lowercase")]
enum Answer {
    Allow {
        payload: Option<String>,
        payload_base64: Option<String>,
    },
    Deny {
        reason: Option<String>,
    },
}

impl PublishCheck {
    /// Reads the configured files. Returns `None` if no service is configured. Needs a tokio runtime.
    ///
    /// # Errors
    /// A file is unusable.
    pub fn new(config: &PublishCheckConfig, clock: &Clock) -> Result<Option<Self>, Problem> {
        let Some(url) = config.url.clone() else {
            return Ok(None);
        };
        Ok(Some(Self {
            config: config.clone(),
            url,
            access: Mutex::new(config.read_files(clock)?),
            clock: clock.clone(),
            turns: Turns::new(config.concurrency),
            is_down: AtomicBool::new(false),
        }))
    }

    /// Reads the files again. It blocks on file I/O.
    ///
    /// # Errors
    /// A file is unusable. The previous contents stay in use.
    pub fn reload(&self) -> Result<(), Problem> {
        *self.access.lock() = self.config.read_files(&self.clock)?;
        Ok(())
    }

    /// Asks the service. Returns `None` if it fails, or does not answer within the timeout, which includes the wait for a turn.
    pub async fn decide(&self, request: &CheckRequest<'_>) -> Option<Verdict> {
        let asking = async {
            let user = request.username.unwrap_or(request.client_id);
            let _place = self.turns.wait(user).await;
            self.ask(request).await
        };
        let result = tokio::time::timeout(self.config.timeout, asking).await;
        let result =
            result.unwrap_or_else(|_| Err("no answer within publish_check.timeout".to_owned()));
        let failure = match &result {
            Ok(Verdict::Unusable(why)) => Some(*why),
            result => result.as_ref().err().map(String::as_str),
        };
        match (
            failure,
            self.is_down.swap(failure.is_some(), Ordering::Relaxed),
        ) {
            (Some(why), false) => {
                warn!(why, "the service of publish_check fails")
            }
            (None, true) => info!("the service of publish_check answers again"),
            _ => {}
        }
        result.ok()
    }

    async fn ask(&self, request: &CheckRequest<'_>) -> Result<Verdict, String> {
        let (web, token) = self.access.lock().clone();
        let bytes_max = ANSWER_BYTES_MAX + ESCAPED_BYTES_MAX * request.payload_bytes_max;
        match web
            .post(
                &self.url,
                token,
                document(request).to_string().into(),
                bytes_max,
            )
            .await?
        {
            (StatusCode::OK, Some(body)) => verdict(&body, request.payload_bytes_max),
            (StatusCode::OK, None) => Ok(Verdict::Unusable(TOO_LARGE)),
            // Otherwise a client could pad a message to get it past the check.
            (StatusCode::PAYLOAD_TOO_LARGE, _) => Ok(Verdict::Unusable(
                "HTTP status 413: the service must accept the largest packet",
            )),
            (status, _) => Err(format!("HTTP status {status}")),
        }
    }
}

/// The fields have the names of `POST /publish`.
fn document(request: &CheckRequest<'_>) -> Value {
    let mut fields = Map::new();
    let mut put_bytes = |name: &str, bytes: &[u8]| match std::str::from_utf8(bytes) {
        Ok(text) => fields.insert(name.to_owned(), text.into()),
        Err(_) => fields.insert(format!("{name}_base64"), STANDARD.encode(bytes).into()),
    };
    let (message, properties) = (request.message, request.message.properties.as_deref());
    put_bytes("payload", &message.payload);
    if let Some(data) = properties.and_then(|it| it.correlation_data.as_ref()) {
        put_bytes("correlation_data", data);
    }
    let pairs = properties.iter().flat_map(|it| &it.user_properties);
    let pairs = pairs.map(|(name, value)| [name.as_str(), value.as_str()]);
    let others = [
        ("topic", json!(message.topic.as_str())),
        ("qos", json!(request.qos as u8)),
        ("retain", json!(request.retain)),
        ("will", json!(request.is_will)),
        ("client_id", json!(request.client_id)),
        ("username", json!(request.username)),
        (
            "expiry_s",
            json!(properties.and_then(|it| it.expiry_interval_s)),
        ),
        (
            "content_type",
            json!(properties.and_then(|it| it.content_type.as_deref())),
        ),
        (
            "response_topic",
            json!(properties.and_then(|it| Some(it.response_topic.as_ref()?.as_str()))),
        ),
        (
            "user_properties",
            json!(Vec::from_iter(pairs.filter(|it| it[0] != SENDER_PROPERTY))),
        ),
    ];
    fields.extend(others.map(|(name, value)| (name.to_owned(), value)));
    fields.into()
}

/// Errors do not quote the answer, which may repeat the message.
fn verdict(body: &[u8], payload_bytes_max: usize) -> Result<Verdict, String> {
    #[derive(Deserialize)]
    struct Head {
        result: String,
    }
    let body = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body);
    let invalid = r#"the answer is not {"result": "allow"} or {"result": "deny"}, with strings for payload and reason"#;
    // The service has decided even if another field is invalid, such as a text that ends inside a surrogate pair.
    let Ok(answer) = serde_json::from_slice(body) else {
        return match serde_json::from_slice(body)
            .map(|it: Head| it.result)
            .as_deref()
        {
            Ok("deny") => Ok(Verdict::Deny(None)),
            Ok("allow") => Ok(Verdict::Unusable(invalid)),
            _ => Err(invalid.to_owned()),
        };
    };
    let payload = match answer {
        Answer::Deny { reason } => {
            let reason = reason
                .map(|it| it[..it.floor_char_boundary(REASON_BYTES_MAX)].replace(is_unsafe, " "));
            return Ok(Verdict::Deny(reason.and_then(|it| it.try_into().ok())));
        }
        Answer::Allow {
            payload,
            payload_base64,
        } => match (payload, payload_base64) {
            (None, None) => return Ok(Verdict::Allow),
            (Some(text), None) => Ok(text.into_bytes()),
            (None, Some(text)) => STANDARD
                .decode(text)
                .map_err(|_| "payload_base64 is not Base64"),
            (Some(_), Some(_)) => Err("the answer has both payload and payload_base64"),
        },
    };
    Ok(match payload {
        Ok(payload) if payload.len() <= payload_bytes_max => Verdict::Replace(payload.into()),
        Ok(_) => {
            Verdict::Unusable("the new payload makes the message larger than the largest packet")
        }
        Err(why) => Verdict::Unusable(why),
    })
}

/// A client may close its connection for a control character or a noncharacter in a Reason String.
fn is_unsafe(char: char) -> bool {
    char.is_control()
        || ('\u{fdd0}'..='\u{fdef}').contains(&char)
        || u32::from(char) & 0xfffe == 0xfffe
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_well_formed_answer_is_a_verdict() {
        let deny = |reason: &str| Verdict::Deny(reason.try_into().ok());
        let long = format!(r#"{{"result": "deny", "reason": "{}"}}"#, "€".repeat(999));
        for (answer, expected) in [
            (
                "\u{feff}{\"result\": \"allow\", \"score\": 1}\r\n",
                Verdict::Allow,
            ),
            (r#"{"result": "allow", "payload": null}"#, Verdict::Allow),
            (
                r#"{"result": "allow", "payload": "***"}"#,
                Verdict::Replace("***".into()),
            ),
            (
                r#"{"result": "allow", "payload_base64": "/w=="}"#,
                Verdict::Replace(vec![0xff].into()),
            ),
            (r#"{"result": "deny"}"#, Verdict::Deny(None)),
            (r#"{"result": "deny", "reason": 7}"#, Verdict::Deny(None)),
            (
                r#"{"result": "deny", "reason": "a\nb\u0000"}"#,
                deny("a b "),
            ),
            (&long, deny(&"€".repeat(85))),
        ] {
            assert_eq!(verdict(answer.as_bytes(), 3), Ok(expected), "{answer}");
        }
        for answer in ["", "allow", r#"{"result": "ok"}"#] {
            assert!(verdict(answer.as_bytes(), 3).is_err(), "{answer}");
        }
        for answer in [
            r#"{"result": "allow", "payload": "long"}"#,
            r#"{"result": "allow", "payload": {"a": 1}}"#,
            r#"{"result": "allow", "payload": "\ud83d"}"#,
            r#"{"result": "allow", "payload_base64": "?"}"#,
            r#"{"result": "allow", "payload": "", "payload_base64": ""}"#,
        ] {
            assert!(
                matches!(verdict(answer.as_bytes(), 3), Ok(Verdict::Unusable(_))),
                "{answer}"
            );
        }
    }
}
