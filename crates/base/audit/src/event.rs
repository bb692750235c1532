//! Audit events, and their lines in the file.

use std::net::SocketAddr;

use serde::Serialize;
use serde_json::Value;

use crate::escape;

/// A client's text is truncated to this length.
const TEXT_BYTES_MAX: usize = 256;

/// An operator's change.
#[derive(Debug, Clone)]
pub struct Change<'a> {
    /// `subject.verb`, as in `user.add`.
    pub action: &'static str,
    /// The name of the changed object; may be empty.
    pub target: &'a str,
    /// The source address of the request.
    pub remote: Option<SocketAddr>,
    /// The name of the API key of the request, if it had one.
    pub key: Option<&'a str>,
    /// `done`, or the reason for the failure.
    pub outcome: &'a str,
    /// Further details, without secrets; `null` if there are none.
    pub details: Value,
}

/// A refused access.
#[derive(Debug, Clone, Copy)]
pub struct Refusal<'a> {
    /// The refused operation.
    pub what: What,
    /// The reason, without secrets: `no rule allows it`, `wrong password`.
    pub why: &'static str,
    /// Client id; may be empty.
    pub client: &'a str,
    /// The user name, claimed or authenticated; for the API, the name of the key.
    pub user: Option<&'a str>,
    /// The client's address.
    pub remote: Option<SocketAddr>,
    /// The name of the client's MQTT listener.
    pub listener: Option<&'a str>,
    /// Topic Name, Topic Filter, or the path of the API.
    pub topic: Option<&'a str>,
    /// The client certificate that was presented, if it may be the cause.
    pub certificate: Option<&'a str>,
}

/// An operation that can be refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum What {
    /// Connecting.
    Connect,
    /// Publishing to a topic.
    Publish,
    /// Subscribing to a Topic Filter.
    Subscribe,
    /// Setting a Will Message.
    Will,
    /// Staying connected after a permission or the credentials were revoked.
    Stay,
    /// Calling the API.
    Api,
    /// Reading the history of a topic.
    History,
}

impl What {
    pub(crate) const ALL: [Self; 7] = [
        Self::Connect,
        Self::Publish,
        Self::Subscribe,
        Self::Will,
        Self::Stay,
        Self::Api,
        Self::History,
    ];

    /// The name in log lines and metrics.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Connect => "connect",
            Self::Publish => "publish",
            Self::Subscribe => "subscribe",
            Self::Will => "will",
            Self::Stay => "stay",
            Self::Api => "api",
            Self::History => "history",
        }
    }
}

impl Change<'_> {
    pub(crate) fn trace(&self) {
        // `?` quotes the names and escapes their control characters.
        tracing::info!(
            target: "audit",
            action = self.action,
            on = ?self.target,
            remote = self.remote.map(tracing::field::display),
            key = self.key,
            outcome = ?self.outcome,
            details = (!self.details.is_null()).then(|| tracing::field::display(&self.details)),
            "operator"
        );
    }
}

impl Refusal<'_> {
    pub(crate) fn trace(&self, repeated: u64) {
        tracing::info!(
            target: "audit",
            what = self.what.name(),
            why = self.why,
            client = ?cut(self.client),
            user = self.user.map(|user| tracing::field::debug(cut(user))),
            remote = self.remote.map(tracing::field::display),
            listener = self.listener,
            topic = self.topic.map(|topic| tracing::field::debug(cut(topic))),
            certificate = self.certificate.map(|it| tracing::field::debug(cut(it))),
            repeated = (repeated > 0).then_some(repeated),
            "refused"
        );
    }
}

/// A line of the file, its line feed included.
pub(crate) struct Line(pub(crate) Vec<u8>);

#[derive(Serialize)]
struct ChangeLine<'a> {
    time: String,
    node: &'a str,
    event: &'static str,
    action: &'static str,
    target: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    remote: Option<SocketAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    outcome: &'a str,
    #[serde(skip_serializing_if = "Value::is_null")]
    details: &'a Value,
}

#[derive(Serialize)]
struct RefusalLine<'a> {
    time: String,
    node: &'a str,
    event: &'static str,
    what: &'static str,
    why: &'static str,
    client: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    remote: Option<SocketAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    topic: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    listener: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    certificate: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    repeated: Option<u64>,
}

impl Line {
    pub(crate) fn of_change(node: &str, change: &Change<'_>) -> Self {
        Self::of(&ChangeLine {
            time: now(),
            node,
            event: "change",
            action: change.action,
            target: change.target,
            remote: change.remote,
            key: change.key,
            outcome: change.outcome,
            details: &change.details,
        })
    }

    pub(crate) fn of_refusal(node: &str, refusal: &Refusal<'_>, repeated: u64) -> Self {
        Self::of(&RefusalLine {
            time: now(),
            node,
            event: "refused",
            what: refusal.what.name(),
            why: refusal.why,
            client: cut(refusal.client),
            user: refusal.user.map(cut),
            remote: refusal.remote,
            topic: refusal.topic.map(cut),
            listener: refusal.listener,
            certificate: refusal.certificate.map(cut),
            repeated: (repeated > 0).then_some(repeated),
        })
    }

    fn of(line: &impl Serialize) -> Self {
        let json = serde_json::to_string(line).expect("plain data always has a JSON form");
        Self(format!("{}\n", escape(&json)).into_bytes())
    }
}

/// In UTC, to the millisecond.
fn now() -> String {
    humantime::format_rfc3339_millis(magpie_failpoint::wall_clock()).to_string()
}

/// Truncates to [`TEXT_BYTES_MAX`], at a character boundary.
pub(crate) fn cut(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]
}
