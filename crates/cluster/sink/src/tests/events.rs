//! The JSON form of a message.

use serde_json::{Value, json};

use super::{event, full_event};
use crate::Event;
use crate::cloud_event::Encoder;

fn encode(event: &Event) -> String {
    String::from_utf8(Encoder::new("orders").one(event)).unwrap()
}

fn parse(event: &Event) -> Value {
    serde_json::from_str(&encode(event)).unwrap()
}

#[test]
fn an_event_has_everything_of_its_message() {
    let event = full_event();
    let expected = json!({
        "specversion": "1.0",
        "type": "magpie.message",
        "source": "/magpie/sinks/orders",
        "id": event.id.to_string(),
        "time": "2027-01-15T08:00:00.123Z",
        "subject": "chat/\"ä\"\\",
        "qos": 2,
        "retain": true,
        "sender": "ann\u{fffd}\u{fffd}x-forged: 1",
        "originals": r#"{"sender":"ann\r\nx-forged: 1"}"#,
        "clientid": "phone-1",
        "mqttcontenttype": "text/x-chat",
        "responsetopic": "replies",
        "correlationdata": "/wA=",
        "expiryinterval": 60,
        "userproperties": r#"[["a","1"],["a","\"2\""]]"#,
        "datacontenttype": "text/plain; charset=utf-8",
        "data": "hi",
    });
    assert_eq!(parse(&event), expected);
}

#[test]
fn json_is_copied_byte_for_byte() {
    let deepest = format!("{}{}", "[".repeat(32), "]".repeat(32));
    for payload in [
        r#"{"z": 1.10, "a": 123456789012345678901234567890, "z": "\u00e4"}"#,
        " [true, null, -1e3]\r\n",
        "\"quoted\"",
        "21.5",
        deepest.as_str(),
    ] {
        let expected = format!(r#","datacontenttype":"application/json","data":{payload}}}"#);
        let encoded = encode(&event(1, "a", payload));
        assert!(encoded.ends_with(&expected), "{encoded}");
    }
}

#[test]
fn text_that_could_break_a_receivers_parser_stays_text() {
    let too_deep = format!("{}{}", "[".repeat(33), "]".repeat(33));
    for payload in [
        "",
        "line\n\tnext",
        r#"1,"id":"forged""#,
        r#"{"a":1}{"a":2}"#,
        r#""\ud800""#,
        r#"{"\ud800":1}"#,
        "1e999",
        "NaN",
        "\u{feff}{}",
        too_deep.as_str(),
    ] {
        let event = parse(&event(1, "a", payload));
        assert_eq!(event["datacontenttype"], "text/plain; charset=utf-8");
        assert_eq!(event["data"], payload);
    }
}

#[test]
fn anything_else_is_base64() {
    for (payload, expected) in [(b"\xff\xfe", "//4="), (b"\x08\x01", "CAE=")] {
        let event = parse(&event(1, "a", payload));
        assert_eq!(event["datacontenttype"], "application/octet-stream");
        assert_eq!(event["data_base64"], expected);
        assert_eq!(event.get("data"), None);
    }
}

#[test]
fn a_time_beyond_rfc_3339_is_clamped() {
    let mut event = event(1, "a", "");
    event.published_ms = u64::MAX;
    assert_eq!(parse(&event)["time"], "9999-12-31T23:59:59.999Z");
}

#[test]
fn no_attribute_has_a_disallowed_character_and_nothing_is_lost() {
    let odd = "a\u{1}\u{7f}\u{85}\u{fdd0}\u{ffff}\u{1fffe}\\ä";
    let (mut event, text) = (
        event(1, odd, ""),
        magpie_codec::Text::try_from(odd).unwrap(),
    );
    event.client_id = Some(text.clone());
    let message = std::sync::Arc::make_mut(&mut event.message);
    message.sender = Some(text.clone());
    let properties = message.properties.get_or_insert_default();
    properties.content_type = Some(text.clone());
    properties.response_topic = Some(message.topic.clone());
    properties.user_properties.push((text.clone(), text));

    let event = parse(&event);
    let inner = |name: &str| {
        let text = event[name].as_str().unwrap();
        assert!(
            text.chars().all(|it| it == 'ä' || it.is_ascii_graphic()),
            "{text:?}"
        );
        serde_json::from_str::<Value>(text).unwrap()
    };
    assert_eq!(inner("userproperties"), json!([[odd, odd]]));
    for name in [
        "subject",
        "sender",
        "clientid",
        "mqttcontenttype",
        "responsetopic",
    ] {
        assert_eq!(event[name], format!("a{}\\ä", "\u{fffd}".repeat(6)));
        assert_eq!(inner("originals")[name], odd);
    }
}
