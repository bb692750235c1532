//! Formats a message as JSON, with the field names of `mosquitto_sub` for `%j` and `%J`.

use jiff::Zoned;
use magpie_client::Incoming;
use magpie_codec::{PacketId, PayloadFormat};
use serde::de::IgnoredAny;

/// How the payload is embedded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Payload {
    /// A JSON string.
    Text,
    /// As it is; it must be valid JSON.
    Json,
}

/// The message as one line of JSON.
///
/// # Errors
/// A message for the user if the payload must be JSON and is not.
pub(super) fn message(
    incoming: &Incoming,
    now: &Zoned,
    payload: Payload,
) -> Result<String, String> {
    let payload = match payload {
        _ if incoming.payload.is_empty() => "null".to_owned(),
        Payload::Text => string(&String::from_utf8_lossy(&incoming.payload)),
        Payload::Json => compact(&incoming.payload)
            .ok_or_else(|| format!("the payload is not valid JSON on topic {}", incoming.topic))?,
    };
    let mut json = format!(
        "{{\"tst\":\"{}\",\"topic\":{},\"qos\":{},\"retain\":{},\"payloadlen\":{},",
        now.strftime("%Y-%m-%dT%H:%M:%S.%6f%z"),
        string(incoming.topic.as_str()),
        u8::from(incoming.qos),
        u8::from(incoming.retain),
        incoming.payload.len(),
    );
    if let Some(packet_id) = incoming.packet_id {
        json += &format!("\"mid\":{},", PacketId::number(packet_id));
    }
    let properties = properties(incoming);
    if !properties.is_empty() {
        let properties = properties.iter();
        let properties: Vec<_> = properties
            .map(|(name, value)| format!("\"{name}\":{value}"))
            .collect();
        json += &format!("\"properties\":{{{}}},", properties.join(","));
    }
    Ok(json + "\"payload\":" + &payload + "}")
}

/// The message's MQTT 5 properties, with their values as JSON.
fn properties(incoming: &Incoming) -> Vec<(&'static str, String)> {
    let mut found = Vec::new();
    let mut note = |name, value: Option<String>| found.extend(value.map(|value| (name, value)));
    if let Some(properties) = incoming.properties.as_deref() {
        let format = properties.payload_format.map(indicator);
        note("payload-format-indicator", format.map(|it| it.to_string()));
        let expiry = properties.expiry_interval_s;
        note("message-expiry-interval", expiry.map(|it| it.to_string()));
        note(
            "content-type",
            properties.content_type.as_deref().map(string),
        );
        let topic = properties.response_topic.as_ref();
        note("response-topic", topic.map(|topic| string(topic.as_str())));
        let correlation = properties.correlation_data.as_deref();
        let correlation = correlation.map(String::from_utf8_lossy);
        note("correlation-data", correlation.map(|data| string(&data)));
        let user = properties.user_properties.iter();
        let user: Vec<_> = user
            .map(|(name, value)| format!("{}:{}", string(name), string(value)))
            .collect();
        let user = (!user.is_empty()).then(|| format!("{{{}}}", user.join(",")));
        note("user-properties", user);
    }
    note("topic-alias", incoming.topic_alias.map(|it| it.to_string()));
    for id in &incoming.subscription_ids {
        note("subscription-identifier", Some(id.to_string()));
    }
    found
}

fn string(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Removes the whitespace between tokens, and keeps numbers and the order of keys as they are. `None` if the payload is not JSON.
fn compact(payload: &[u8]) -> Option<String> {
    serde_json::from_slice::<IgnoredAny>(payload).ok()?;
    let mut is_string = false;
    let mut is_escaped = false;
    let text = std::str::from_utf8(payload).ok()?;
    let kept = text.chars().filter(|letter| {
        let was_string = is_string;
        if *letter == '"' && !is_escaped {
            is_string = !is_string;
        }
        is_escaped = was_string && *letter == '\\' && !is_escaped;
        was_string || !letter.is_ascii_whitespace()
    });
    Some(kept.collect())
}

/// Indents compact JSON, with one line per member of an object and arrays on one line.
pub(super) fn pretty(compact: &str) -> Vec<u8> {
    let mut text = Vec::with_capacity(compact.len() * 2);
    let mut open = Vec::new();
    let mut is_string = false;
    let mut is_escaped = false;
    let mut before = 0;
    let begin_line = |text: &mut Vec<u8>, depth: usize| {
        text.push(b'\n');
        text.extend(std::iter::repeat_n(b'\t', depth));
    };
    for byte in compact.bytes() {
        if is_string {
            is_string = byte != b'"' || is_escaped;
            is_escaped = byte == b'\\' && !is_escaped;
            text.push(byte);
            before = byte;
            continue;
        }
        if before == b'{' && byte != b'}' {
            begin_line(&mut text, open.len());
        }
        match byte {
            b'}' => {
                open.pop();
                begin_line(&mut text, open.len());
            }
            b']' => drop(open.pop()),
            b'{' | b'[' => open.push(byte),
            b'"' => is_string = true,
            _ => {}
        }
        text.push(byte);
        match byte {
            b':' => text.push(b'\t'),
            b',' if open.last() == Some(&b'{') => begin_line(&mut text, open.len()),
            b',' => text.push(b' '),
            _ => {}
        }
        before = byte;
    }
    text
}

/// The Payload Format Indicator's value on the wire.
pub(super) const fn indicator(format: PayloadFormat) -> u8 {
    match format {
        PayloadFormat::Unspecified => 0,
        PayloadFormat::Utf8 => 1,
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn only_whitespace_between_tokens_is_removed() {
        for (text, expected) in [
            (
                " { \"a b\" : [ 1.0 , \" \\\" x\\\\\" ] }\n",
                r#"{"a b":[1.0," \" x\\"]}"#,
            ),
            ("12345678901234567890123", "12345678901234567890123"),
            (r#"{"b":1,"a":2}"#, r#"{"b":1,"a":2}"#),
        ] {
            assert_eq!(compact(text.as_bytes()).unwrap(), expected);
        }
        for text in ["", "{", "nonsense", "1 2", "{\"a\":1}x"] {
            assert_eq!(compact(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn pretty_is_as_mosquitto_sub_prints_it() {
        let text = r#"{"a":"x,{\"}","b":{"c":[1,{"d":2}],"e":{}}}"#;
        let expected = "{\n\t\"a\":\t\"x,{\\\"}\",\n\t\"b\":\t{\n\t\t\"c\":\t[1, {\n\t\t\t\t\"d\":\t2\n\t\t\t}],\n\t\t\"e\":\t{\n\t\t}\n\t}\n}";
        assert_eq!(String::from_utf8(pretty(text)).unwrap(), expected);
    }
}
