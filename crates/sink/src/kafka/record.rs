//! Turns a message into a Kafka record: the topic is the key, the payload is the value, and everything else is in headers.

use std::collections::BTreeMap;

use magpie_codec::{ID_PROPERTY, MessageProperties, SENDER_PROPERTY, TIME_PROPERTY};
use rskafka::chrono::DateTime;
use rskafka::record::Record;

use crate::Event;
use crate::event::{user_properties, user_properties_json};

const CONTENT_TYPE: &str = "content-type";

pub(crate) fn record(event: &Event) -> Record {
    let message = &*event.message;
    let mut headers = Headers::default();
    headers.set(ID_PROPERTY, event.id.to_string());
    headers.set(TIME_PROPERTY, event.published_ms.to_string());
    headers.set("magpie-qos", (event.qos as u8).to_string());
    if event.retain {
        headers.set("magpie-retain", "true");
    }
    if let Some(sender) = &message.sender {
        headers.set(SENDER_PROPERTY, sender.as_str());
    }
    if let Some(properties) = &message.properties {
        headers.set_properties(properties);
    }
    let time = i64::try_from(event.published_ms).ok();
    let time = time.and_then(DateTime::from_timestamp_millis);
    Record {
        key: Some(message.topic.as_str().into()),
        // A null value would be a tombstone.
        value: Some(message.payload.to_vec()),
        headers: headers.0,
        timestamp: time.unwrap_or_default(),
    }
}

#[derive(Default)]
struct Headers(BTreeMap<String, Vec<u8>>);

impl Headers {
    fn set(&mut self, name: &str, value: impl Into<Vec<u8>>) {
        self.0.insert(name.to_owned(), value.into());
    }

    fn set_properties(&mut self, properties: &MessageProperties) {
        if let Some(content_type) = &properties.content_type {
            self.set(CONTENT_TYPE, content_type.as_str());
        }
        if let Some(topic) = &properties.response_topic {
            self.set("magpie-response-topic", topic.as_str());
        }
        if let Some(data) = &properties.correlation_data {
            self.set("magpie-correlation-data", data.to_vec());
        }
        if let Some(seconds) = properties.expiry_interval_s {
            self.set("magpie-expiry-interval", seconds.to_string());
        }
        // A publisher must not forge the broker's headers, and the library allows each name once.
        let mut is_complete = true;
        for [name, value] in user_properties(properties) {
            if is_reserved(name) || self.0.contains_key(name) {
                is_complete = false;
            } else {
                self.set(name, value);
            }
        }
        if !is_complete {
            let pairs = user_properties_json(properties);
            self.set("magpie-user-properties", pairs);
        }
    }
}

fn is_reserved(name: &str) -> bool {
    let prefix = name.get(.."magpie-".len());
    prefix.is_some_and(|prefix| prefix.eq_ignore_ascii_case("magpie-"))
}
