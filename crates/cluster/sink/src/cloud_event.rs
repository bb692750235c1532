//! Writes messages as [CloudEvents 1.0](https://cloudevents.io) in the JSON format.
//!
//! The envelope is written directly, so that a JSON payload is copied byte for byte. Extension attributes must be scalars, which is why the user
//! properties are a string that holds JSON.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::io::{self, Write as _};
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use magpie_codec::AmendmentKind;
use magpie_codec::{Message, MessageProperties, PayloadFormat};
use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};

use crate::Event;
use crate::event::{is_disallowed, user_properties, user_properties_json};

/// A guess at the size of an event without its message.
const ENVELOPE_BYTES: usize = 256;
/// The last millisecond of the year 9999, where RFC 3339 ends.
const TIME_MS_MAX: u64 = 253_402_300_799_999;
/// JSON payloads that nest deeper are sent as text. Common parsers stop at 64 levels, the envelope included.
const DEPTH_MAX: u8 = 32;

/// Encodes the events of one sink.
pub(crate) struct Encoder {
    /// The attributes that all events share.
    head: String,
}

impl Encoder {
    pub(crate) fn new(sink_name: &str) -> Self {
        let source = serde_json::Value::from(format!("/magpie/sinks/{sink_name}"));
        let head = format!(r#"{{"specversion":"1.0","type":"magpie.message","source":{source}"#);
        Self { head }
    }

    /// A body of the type `application/cloudevents+json`.
    pub(crate) fn one(&self, event: &Event) -> Vec<u8> {
        let mut out = Vec::with_capacity(ENVELOPE_BYTES + event.message.bytes());
        self.write(event, &mut out).expect("writes to memory");
        out
    }

    /// A body of the type `application/cloudevents-batch+json`.
    pub(crate) fn batch(&self, events: &[&Event]) -> Vec<u8> {
        let sizes = events.iter().map(|it| ENVELOPE_BYTES + it.message.bytes());
        let mut out = Vec::with_capacity(sizes.sum());
        out.push(b'[');
        for (at, event) in events.iter().enumerate() {
            if at > 0 {
                out.push(b',');
            }
            self.write(event, &mut out).expect("writes to memory");
        }
        out.push(b']');
        out
    }

    fn write(&self, event: &Event, out: &mut Vec<u8>) -> io::Result<()> {
        let message = &*event.message;
        let time = UNIX_EPOCH + Duration::from_millis(event.published_ms.min(TIME_MS_MAX));
        write!(
            out,
            r#"{},"id":"{}","time":"{}","qos":{},"retain":{}"#,
            self.head,
            event.id,
            humantime::format_rfc3339_millis(time),
            event.qos as u8,
            event.retain,
        )?;
        write_texts(event, out)?;
        if let Some(properties) = &message.properties {
            write_properties(properties, out)?;
        }
        write_data(message, out)?;
        out.write_all(b"}")
    }
}

/// Writes the attributes that hold a publisher's text. Disallowed characters become U+FFFD, and the attribute `originals` has the exact values.
fn write_texts(event: &Event, out: &mut Vec<u8>) -> io::Result<()> {
    let (message, properties) = (&event.message, event.message.properties.as_deref());
    let texts = [
        ("subject", Some(message.topic.as_text())),
        ("sender", message.sender.as_ref()),
        ("clientid", event.client_id.as_ref()),
        ("edits", message.amended_id(AmendmentKind::Edit)),
        ("deletes", message.amended_id(AmendmentKind::Delete)),
        // The publisher's Content Type is any text, so it cannot be `datacontenttype`, which tells parsers how to read `data`.
        (
            "mqttcontenttype",
            properties.and_then(|it| it.content_type.as_ref()),
        ),
        (
            "responsetopic",
            properties.and_then(|it| Some(it.response_topic.as_ref()?.as_text())),
        ),
    ];
    let mut originals = BTreeMap::new();
    for (name, text) in texts
        .into_iter()
        .filter_map(|it| Some((it.0, it.1?.as_str())))
    {
        if text.contains(is_disallowed) {
            originals.insert(name, text);
            write_text(name, &text.replace(is_disallowed, "\u{fffd}"), out)?;
        } else {
            write_text(name, text, out)?;
        }
    }
    if !originals.is_empty() {
        let json = serde_json::to_string(&originals)?;
        write_text("originals", &escape_disallowed(&json), out)?;
    }
    Ok(())
}

fn write_properties(properties: &MessageProperties, out: &mut Vec<u8>) -> io::Result<()> {
    if let Some(data) = &properties.correlation_data {
        write_text("correlationdata", &STANDARD.encode(data), out)?;
    }
    if let Some(seconds) = properties.expiry_interval_s {
        // Integers of CloudEvents have 32 bits with a sign; that is 68 years.
        let seconds = i32::try_from(seconds).unwrap_or(i32::MAX);
        write!(out, r#","expiryinterval":{seconds}"#)?;
    }
    if user_properties(properties).next().is_some() {
        let pairs = user_properties_json(properties);
        write_text("userproperties", &escape_disallowed(&pairs), out)?;
    }
    Ok(())
}

/// Rewrites JSON text, so that an attribute can hold it. It parses to the same value.
fn escape_disallowed(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for char in json.chars() {
        if !is_disallowed(char) {
            escaped.push(char);
            continue;
        }
        for unit in char.encode_utf16(&mut [0; 2]) {
            write!(escaped, "\\u{unit:04x}").expect("writes to memory");
        }
    }
    escaped
}

fn write_data(message: &Message, out: &mut Vec<u8>) -> io::Result<()> {
    let format = message.properties.as_ref().and_then(|it| it.payload_format);
    match std::str::from_utf8(&message.payload) {
        Ok(text) if is_portable_json(text) => {
            out.write_all(br#","datacontenttype":"application/json","data":"#)?;
            out.write_all(text.as_bytes())
        }
        Ok(text) if format == Some(PayloadFormat::Utf8) || !has_binary_controls(text) => {
            out.write_all(br#","datacontenttype":"text/plain; charset=utf-8""#)?;
            write_text("data", text, out)
        }
        _ => {
            out.write_all(br#","datacontenttype":"application/octet-stream""#)?;
            write_text("data_base64", &STANDARD.encode(&message.payload), out)
        }
    }
}

fn write_text(name: &str, text: &str, out: &mut Vec<u8>) -> io::Result<()> {
    write!(out, r#","{name}":"#)?;
    Ok(serde_json::to_writer(out, text)?)
}

/// Binary formats such as Protobuf are often valid UTF-8 by chance.
fn has_binary_controls(text: &str) -> bool {
    let mut bytes = text.bytes();
    bytes.any(|byte| byte < b' ' && !matches!(byte, b'\t' | b'\n' | b'\r'))
}

/// Whether the text is one JSON value that any receiver can parse. Deep nesting, unpaired surrogates and numbers beyond the range of a double would
/// let one publisher make a whole request unreadable.
fn is_portable_json(text: &str) -> bool {
    let mut parser = serde_json::Deserializer::from_str(text);
    Depth(DEPTH_MAX).deserialize(&mut parser).is_ok() && parser.end().is_ok()
}

/// Parses and discards a value that has at most this many levels. [`de::IgnoredAny`] would skip the checks of strings and numbers.
#[derive(Clone, Copy)]
struct Depth(u8);

impl Depth {
    fn inner<E: de::Error>(self) -> Result<Self, E> {
        let levels = self.0.checked_sub(1);
        levels.map(Self).ok_or_else(|| E::custom("too deep"))
    }
}

impl<'de> DeserializeSeed<'de> for Depth {
    type Value = ();

    fn deserialize<D: de::Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Depth {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let inner = self.inner::<A::Error>()?;
        while items.next_element_seed(inner)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        let inner = self.inner::<A::Error>()?;
        while entries.next_entry_seed(inner, inner)?.is_some() {}
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }
}
