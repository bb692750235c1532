//! Validates an MQTT destination.

use bytes::Bytes;
use magpie_codec::{Text, TopicName};

use crate::event::is_disallowed;
use crate::{Destination, Invalid, MqttVersion, stream};

const PREFIX_BYTES_MAX: usize = 256;

/// The brokers of `mqtt://HOST:PORT,...`, and how to talk to them.
pub(crate) struct Target {
    pub(super) servers: Vec<String>,
    /// Empty, or with a slash at its end.
    pub(super) topic_prefix: String,
    pub(super) username: Option<Text>,
    pub(super) password: Option<Bytes>,
    pub(super) version: MqttVersion,
}

impl Target {
    pub(crate) fn parse(destination: &Destination) -> Result<Self, Invalid> {
        let (_, servers) = destination.url.split_once("://").unwrap_or_default();
        if servers.contains('@') {
            let what =
                "must not contain a user name or password; use --username and --password-file";
            return Err(Invalid::new("url", what));
        }
        let port = if destination.uses_tls() { 8883 } else { 1883 };
        let form = "mqtt://HOST:PORT,... without a path; for topics, see --topic-prefix";
        let username = destination.username.as_deref().map(|name| {
            let text = Text::try_from(name)
                .ok()
                .filter(|it| !it.contains(is_disallowed));
            text.ok_or_else(|| Invalid::new("username", "must not contain control characters"))
        });
        if destination.password.is_some() && username.is_none() {
            return Err(Invalid::new("username", "a password needs a user name"));
        }
        Ok(Self {
            servers: stream::servers(servers.trim_end_matches('/'), Some(port), form)?,
            topic_prefix: destination
                .topic_prefix
                .as_deref()
                .map(prefix)
                .transpose()?
                .unwrap_or_default(),
            username: username.transpose()?,
            password: destination.password.clone().map(Bytes::from),
            version: destination.mqtt_version,
        })
    }
}

fn prefix(text: &str) -> Result<String, Invalid> {
    if text.len() > PREFIX_BYTES_MAX
        || text.contains(is_disallowed)
        || TopicName::try_from(text).is_err()
    {
        let what = format!(
            "must be topic levels of at most {PREFIX_BYTES_MAX} bytes, without wildcards or control characters"
        );
        return Err(Invalid::new("topic_prefix", what));
    }
    Ok(format!("{}/", text.strip_suffix('/').unwrap_or(text)))
}
