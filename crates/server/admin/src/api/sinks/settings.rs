//! The body that adds or changes a sink. It holds secrets, so it has no `Debug`, and no error quotes it.

use std::collections::BTreeMap;
use std::num::{NonZeroU8, NonZeroU32};

use magpie_broker::history::parse_time_ms;
use magpie_cluster::Clock;
use magpie_cluster::NewSink;
use magpie_sink::{BodyFormat, Compression, ContentType, Destination, Invalid, MqttVersion, Sasl};
use magpie_state::SinkStart;
use serde::{Deserialize, Serialize};

use crate::api::configuration::HIDDEN;
use crate::api::history_rules::stored_filter;
use crate::error::ApiError;

/// The settings of a sink.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SinkSettings {
    /// 1 to 32 topic filters. `$events/` topics match only a filter that names them. It cannot be changed later.
    pub filters: Option<Vec<String>>,
    /// The first message: `now` (the default), `all` of history, or a time in history as RFC 3339 or Unix milliseconds. It cannot be changed later.
    pub from: Option<String>,
    /// The topic for messages that the receiver rejects; by default `$events/dead-letters/NAME`. It cannot be changed later.
    pub dead_letter_topic: Option<String>,
    /// Also sends the QoS 0 messages, which are stored at most once. False for a new sink by
    /// default.
    pub qos0: Option<bool>,
    /// `http://...`, `https://...`, `kafka://HOST:PORT,.../TOPIC`, `mqtt://HOST:PORT,...` or `mqtts://HOST:PORT,...`.
    pub url: Option<String>,
    /// The most messages in one request, up to 10,000. By default, and with 0, an HTTP request holds one event instead of an array.
    pub batch: Option<u32>,
    /// How long each partition's batch waits to fill up: at most 60,000 milliseconds, by default 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub batch_wait_ms: Option<u32>,
    /// HTTP: up to two Standard Webhooks secrets. Each request is signed with all of them. An empty list removes them.
    pub secrets: Option<Vec<String>>,
    /// HTTP: extra request headers by name. Their values are never shown. They replace all stored ones, so an empty object removes those.
    pub headers: Option<BTreeMap<String, String>>,
    /// HTTP: `cloudevents` (the default), or `json` for the Content-Type `application/json`.
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    pub content_type: Option<ContentType>,
    /// The sink's own certificate chain as PEM text. An empty string removes it, and its key.
    pub client_certificate: Option<String>,
    /// Its private key as PEM text. It is never shown.
    pub client_key: Option<String>,
    /// CA certificates as PEM text, to trust instead of the system's. An empty string removes them.
    pub ca: Option<String>,
    /// Kafka: whether to connect with TLS. `ca` implies it.
    pub tls: Option<bool>,
    /// Kafka: `plain`, `scram-sha-256` or `scram-sha-512`. An empty string switches SASL off.
    pub sasl_mechanism: Option<String>,
    /// Kafka: the SASL user.
    pub sasl_username: Option<String>,
    /// Kafka: the SASL password.
    pub sasl_password: Option<String>,
    /// Kafka: `none` (the default), `gzip` or `lz4`.
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    pub compression: Option<Compression>,
    /// MQTT: the levels that precede each topic. An empty string removes them.
    pub topic_prefix: Option<String>,
    /// MQTT: the user name. An empty string removes it, and the password.
    pub username: Option<String>,
    /// MQTT: the password. It is never shown.
    pub password: Option<String>,
    /// MQTT: `5`, `3.1.1`, or `auto` (the default), which uses 3.1.1 if the broker refuses 5.
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    pub mqtt_version: Option<MqttVersion>,
    /// The most messages a second on each connection; 0 removes the limit.
    pub rate: Option<u32>,
    /// 100 rejections in a row pause the sink only if they concern this many senders, at most 255;
    /// 0 removes the condition.
    pub pause_senders: Option<u8>,
    /// An expression in the syntax of Jinja. Only the messages for which it holds are sent. An empty string removes it.
    #[serde(rename = "where", skip_serializing_if = "Option::is_none")]
    pub condition: Option<String>,
    /// HTTP: a Jinja template that renders each message as one line of the request, in place of a CloudEvent. An empty string removes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body: Option<String>,
    /// The syntax of those lines, for which values are escaped: `json` (the default), `influx` or `text`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    pub body_format: Option<BodyFormat>,
    /// Whether the template also gets deletes and the notices of erasures. False by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body_deletes: Option<bool>,
    /// The payload of a message to try `where` and `body` on. The request is refused if they fail on it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sample: Option<String>,
    /// The topic of that message; by default one that matches the first filter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sample_topic: Option<String>,
    /// The timeout of one attempt: 100 to 120,000 milliseconds, by default 15,000.
    pub timeout_ms: Option<u32>,
    /// The budget of one copy of the backlog: at least 64 KiB, by default 1 GiB.
    pub bytes_max: Option<u64>,
    /// The budget of one copy of the dead letters; by default a quarter of `bytes_max`. With 0, the sink keeps none, and deletes those that it has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letter_bytes: Option<u64>,
    /// Whether to try a new or changed destination first; true by default.
    pub probe: Option<bool>,
}

impl SinkSettings {
    pub(crate) fn new_sink(&self, name: &str, clock: &Clock) -> Result<NewSink, ApiError> {
        Ok(NewSink {
            name: name.to_owned(),
            filters: self.filters()?,
            destination: self.applied_to(Destination::default())?,
            bytes_max: self.bytes_max,
            dead_letter_bytes: self.dead_letter_bytes,
            dead_letter_topic: self.dead_letter_topic.clone(),
            start: self.start(clock)?,
            stores_qos0: self.qos0 == Some(true),
        })
    }

    fn filters(&self) -> Result<Vec<String>, ApiError> {
        let filters = self.filters.clone().unwrap_or_default();
        for filter in &filters {
            stored_filter(filter).map_err(|error| error.field("filters"))?;
        }
        Ok(filters)
    }

    pub(super) fn start(&self, clock: &Clock) -> Result<SinkStart, ApiError> {
        let from_ms = match self.from.as_deref() {
            None => return Ok(SinkStart::Now),
            Some(now) if now.eq_ignore_ascii_case("now") => return Ok(SinkStart::Now),
            Some(all) if all.eq_ignore_ascii_case("all") => Some(0),
            Some(time) => parse_time_ms(time).filter(|ms| *ms <= clock.later_ms()),
        };
        let what = "the start must be now, all, or a past time such as 2026-01-31T12:00:00Z";
        let from_ms = from_ms.ok_or_else(|| ApiError::bad_request(&what).field("from"))?;
        Ok(SinkStart::History { from_ms })
    }

    /// Refuses the fields that only a new sink takes.
    pub(super) fn check_changeable(&self) -> Result<(), ApiError> {
        let fixed = [
            ("filters", self.filters.is_some()),
            ("from", self.from.is_some()),
            ("dead_letter_topic", self.dead_letter_topic.is_some()),
        ];
        match given(fixed).first() {
            Some(field) => {
                let what = format!(
                    "{field} cannot be changed: add a new sink, and remove this one when its lag is 0"
                );
                Err(ApiError::bad_request(&what).field(*field))
            }
            None => Ok(()),
        }
    }

    /// The names of the secret fields that the request sets.
    pub(super) fn credentials(&self) -> Vec<&'static str> {
        given([
            ("secrets", self.secrets.is_some()),
            ("headers", self.headers.is_some()),
            ("sasl_password", self.sasl_password.is_some()),
            ("client_key", self.client_key.is_some()),
            ("password", self.password.is_some()),
        ])
    }

    /// The credentials of the changed destination that this request does not set, as `--clear` names them.
    pub(super) fn kept_credentials(&self, new: &Destination) -> Vec<&'static str> {
        given([
            ("secrets", !new.secrets.is_empty() && self.secrets.is_none()),
            ("headers", !new.headers.is_empty() && self.headers.is_none()),
            ("sasl", new.sasl.is_some() && self.sasl_password.is_none()),
            ("login", new.password.is_some() && self.password.is_none()),
        ])
    }

    /// A valid destination with the given fields, and otherwise those of `known`.
    pub(super) fn applied_to(&self, known: Destination) -> Result<Destination, ApiError> {
        if self.url.as_deref().is_some_and(|url| url.ends_with("?...")) {
            let what = "this is the URL as it is listed, without its query: give the whole URL";
            return Err(ApiError::bad_request(&what).field("url"));
        }
        let texts = [
            &self.url,
            &self.sasl_password,
            &self.client_key,
            &self.password,
        ]
        .into_iter()
        .flatten();
        let headers = self.headers.iter().flat_map(BTreeMap::values);
        if texts
            .chain(headers)
            .chain(self.secrets.iter().flatten())
            .any(|it| it == HIDDEN)
        {
            let what = format!(
                "{HIDDEN} is no secret: give the real one, or leave its field out to keep it"
            );
            return Err(ApiError::bad_request(&what));
        }
        // A secret goes with the setting that it belongs to.
        let unless_removed = |secret: Option<String>, owner: &Option<String>| {
            secret.filter(|_| owner.as_deref() != Some(""))
        };
        let keeps_body = self.body.as_deref() != Some("");
        let known_wait_ms = known.batch_wait_ms.filter(|_| self.batch != Some(0));
        let destination = Destination {
            condition: replaced(known.condition, self.condition.as_ref()),
            body: replaced(known.body, self.body.as_ref()),
            body_format: (self.body_format)
                .or_else(|| keeps_body.then_some(known.body_format))
                .unwrap_or_default(),
            body_deletes: self
                .body_deletes
                .unwrap_or(keeps_body && known.body_deletes),
            url: self.url.clone().unwrap_or(known.url),
            batch: self.batch.or(known.batch).filter(|batch| *batch > 0),
            batch_wait_ms: self.batch_wait_ms.map_or(known_wait_ms, NonZeroU32::new),
            secrets: self.secrets.clone().unwrap_or(known.secrets),
            headers: self.headers.clone().unwrap_or(known.headers),
            ca: replaced(known.ca, self.ca.as_ref()),
            tls: self.tls.unwrap_or(known.tls),
            sasl: self.sasl(known.sasl)?,
            timeout_ms: self.timeout_ms.or(known.timeout_ms),
            client_certificate: replaced(
                known.client_certificate,
                self.client_certificate.as_ref(),
            ),
            client_key: replaced(
                unless_removed(known.client_key, &self.client_certificate),
                self.client_key.as_ref(),
            ),
            content_type: self.content_type.unwrap_or(known.content_type),
            compression: self.compression.unwrap_or(known.compression),
            topic_prefix: replaced(known.topic_prefix, self.topic_prefix.as_ref()),
            username: replaced(known.username, self.username.as_ref()),
            password: replaced(
                unless_removed(known.password, &self.username),
                self.password.as_ref(),
            ),
            mqtt_version: self.mqtt_version.unwrap_or(known.mqtt_version),
            rate: self.rate.map_or(known.rate, NonZeroU32::new),
            pause_senders: self
                .pause_senders
                .map_or(known.pause_senders, NonZeroU8::new),
        };
        destination.validate()?;
        Ok(destination)
    }

    fn sasl(&self, known: Option<Sasl>) -> Result<Option<Sasl>, ApiError> {
        let known = known.filter(|_| self.sasl_mechanism.as_deref() != Some(""));
        let mechanism = self.sasl_mechanism.as_deref().filter(|it| !it.is_empty());
        let mechanism = mechanism.map(str::parse).transpose()?;
        let mechanism = mechanism.or_else(|| Some(known.as_ref()?.mechanism));
        let (username, password) = known.map(|it| (it.username, it.password)).unzip();
        let username = self.sasl_username.clone().or(username);
        let password = self.sasl_password.clone().or(password);
        let missing = match (mechanism, username, password) {
            (None, None, None) => return Ok(None),
            (Some(mechanism), Some(username), Some(password)) => {
                return Ok(Some(Sasl {
                    mechanism,
                    username,
                    password,
                }));
            }
            (None, ..) => "sasl_mechanism",
            (_, None, _) => "sasl_username",
            (.., None) => "sasl_password",
        };
        Err(ApiError::bad_request(&"SASL needs a mechanism, a user and a password").field(missing))
    }
}

/// An empty string removes a setting.
fn replaced(known: Option<String>, given: Option<&String>) -> Option<String> {
    given.cloned().or(known).filter(|it| !it.is_empty())
}

fn given<const N: usize>(fields: [(&'static str, bool); N]) -> Vec<&'static str> {
    let given = fields.into_iter().filter(|(_, is_given)| *is_given);
    given.map(|(name, _)| name).collect()
}

impl From<Invalid> for ApiError {
    fn from(invalid: Invalid) -> Self {
        let field = match invalid.field {
            "sasl" => "sasl_mechanism",
            field => field,
        };
        Self::bad_request(&invalid).field(field)
    }
}
