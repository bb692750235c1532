//! Validation, storage and redaction of destinations.

use serde_json::{Value, json};

use super::SECRET;
use crate::Destination;

const HTTP: &str = "http://example.test/hook";
const MQTT: &str = "mqtt://a.test,b.test:1884";
const KAFKA: &str = "kafka://a.test:9092,[::1]:9093/my.topic-1";

fn parse(json: Value) -> Destination {
    serde_json::from_value(json).unwrap()
}

#[test]
fn an_invalid_destination_names_its_field_and_quotes_no_secret() {
    let sasl = |password| json!({"mechanism": "PLAIN", "username": "u", "password": password});
    let cases = [
        ("url", json!({})),
        ("url", json!({"url": "example.test/hook?hunter2"})),
        ("url", json!({"url": "ftp://example.test"})),
        ("url", json!({"url": "http:///hook"})),
        ("url", json!({"url": "http://example.test:99999/"})),
        ("url", json!({"url": "http://example.test/a b"})),
        ("url", json!({"url": "http://u:hunter2@example.test/"})),
        ("url", json!({"url": HTTP.repeat(100)})),
        ("url", json!({"url": "kafka://u:hunter2@a.test:9092/t"})),
        ("url", json!({"url": "kafka://a.test/t"})),
        ("url", json!({"url": "kafka://a.test:9092,/t"})),
        ("url", json!({"url": "kafka://a.test:9092"})),
        ("url", json!({"url": "kafka://a.test:9092/a/b"})),
        ("batch", json!({"url": HTTP, "batch": 0})),
        ("batch", json!({"url": KAFKA, "batch": 10_001})),
        ("timeout_ms", json!({"url": HTTP, "timeout_ms": 99})),
        ("secrets", json!({"url": HTTP, "secrets": ["hunter2"]})),
        ("secrets", json!({"url": HTTP, "secrets": ["whsec_AAAA"]})),
        ("secrets", json!({"url": HTTP, "secrets": vec![SECRET; 3]})),
        ("secrets", json!({"url": KAFKA, "secrets": [SECRET]})),
        ("headers", json!({"url": KAFKA, "headers": {"a": "b"}})),
        ("ca", json!({"url": HTTP, "ca": "hunter2"})),
        ("ca", json!({"url": KAFKA, "ca": "hunter2"})),
        ("tls", json!({"url": HTTP, "tls": true})),
        ("sasl", json!({"url": HTTP, "sasl": sasl("hunter2")})),
        ("sasl", json!({"url": KAFKA, "sasl": sasl("")})),
        ("sasl", json!({"url": MQTT, "sasl": sasl("hunter2")})),
        ("url", json!({"url": "mqtt://u:hunter2@a.test"})),
        ("url", json!({"url": "mqtt://a.test/topic"})),
        ("url", json!({"url": "mqtts://a.test:99999"})),
        ("tls", json!({"url": MQTT, "tls": true})),
        ("username", json!({"url": MQTT, "password": "hunter2"})),
        ("username", json!({"url": MQTT, "username": "a\n"})),
        ("username", json!({"url": HTTP, "username": "u"})),
        ("topic_prefix", json!({"url": MQTT, "topic_prefix": "a/#"})),
        ("topic_prefix", json!({"url": KAFKA, "topic_prefix": "a"})),
        ("compression", json!({"url": HTTP, "compression": "gzip"})),
        ("content_type", json!({"url": MQTT, "content_type": "json"})),
        ("client_key", json!({"url": KAFKA, "client_key": "hunter2"})),
        ("sasl", json!({"url": KAFKA, "sasl": sasl("hunter2\0")})),
    ];
    let headers = [
        json!({"a": "hunter2\r\nb: c"}),
        json!({"a b": "hunter2"}),
        json!({"Content-Length": "1"}),
        json!({"a": "1", "A": "2"}),
        json!({"a": "x".repeat(64 << 10)}),
    ];
    let headers = headers.map(|it| ("headers", json!({"url": HTTP, "headers": it})));
    for (field, json) in cases.into_iter().chain(headers) {
        let destination = parse(json);
        let invalid = destination.validate().expect_err(&destination.url);
        assert_eq!(invalid.field, field, "{destination:?}");
        let shown = format!("{invalid} {destination:?}");
        assert!(!shown.contains("hunter2"), "{shown}");
    }
}

#[test]
fn usual_urls_are_valid() {
    for url in [
        HTTP,
        KAFKA,
        MQTT,
        "mqtts://[::1]/",
        "HTTPS://example.test",
        "http://[::1]:80?a=b",
    ] {
        assert_eq!(parse(json!({"url": url})).validate(), Ok(()), "{url}");
    }
}

/// Clusters and backups hold this form.
#[test]
fn the_stored_form_never_changes_and_only_it_has_the_secrets() {
    let stored = r#"{"url":"https://h/p?hunter2","batch":5,"secrets":["hunter2"],"headers":{"a":"hunter2"},"ca":"pem","tls":true,"sasl":{"mechanism":"scram-sha-512","username":"u","password":"hunter2"},"timeout_ms":500}"#;
    let destination = Destination::from_bytes(stored.as_bytes()).unwrap();
    assert_eq!(destination.to_bytes(), stored.as_bytes());
    let redacted = json!({
        "url": "https://h/p?...", "batch": 5, "batch_wait_ms": null, "secrets": 1, "headers": ["a"], "ca": true, "tls": true,
        "sasl_mechanism": "scram-sha-512", "sasl_username": "u", "timeout_ms": 500,
        "client_certificate": false, "content_type": "cloudevents", "compression": null, "topic_prefix": null, "username": null, "mqtt_version": null, "rate": null,
        "pause_senders": null, "condition": null, "body": null, "body_format": null, "body_deletes": false,
    });
    assert_eq!(json!(destination.redacted()), redacted);
    let unreadable = Destination::from_bytes(br#"{"batch":"hunter2"}"#).unwrap_err();
    let shown = format!("{destination:?} {:?} {unreadable}", destination.sasl);
    assert!(!shown.contains("hunter2"), "{shown}");
}

#[test]
fn the_fields_of_format_5_keep_their_stored_form() {
    let stored = r#"{"url":"mqtts://h","batch":null,"secrets":[],"headers":{},"ca":null,"tls":false,"sasl":null,"timeout_ms":null,"client_certificate":"pem","client_key":"hunter2","content_type":"json","compression":"lz4","topic_prefix":"p","username":"u","password":"hunter2","mqtt_version":"3.1.1"}"#;
    let destination = Destination::from_bytes(stored.as_bytes()).unwrap();
    assert_eq!(destination.to_bytes(), stored.as_bytes());
    assert!(!format!("{destination:?}").contains("hunter2"));
}
