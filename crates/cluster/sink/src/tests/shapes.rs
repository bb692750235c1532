//! Conditions and templates.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::{BodyFormat, Shape, Shaped};

const INFLUX: &str =
    r#"m,device={{ levels[1] }} a={{ json.a }},b="{{ json.a }}!",c=1 {{ time_ms }}"#;

fn destination(condition: &str, body: &str, body_format: BodyFormat) -> Destination {
    let given = |text: &str| Some(text.to_owned()).filter(|it| !it.is_empty());
    Destination {
        url: "http://receiver/".to_owned(),
        condition: given(condition),
        body: given(body),
        body_format,
        ..Destination::default()
    }
}

pub(super) fn shape(condition: &str, body: &str, format: BodyFormat) -> Shape {
    Shape::new(&destination(condition, body, format)).unwrap()
}

pub(super) fn line(shape: &Shape, topic: &str, payload: &str) -> Result<String, String> {
    match shape.apply(&event(1, topic, payload)) {
        Shaped::Sent(line) => Ok(line.unwrap()),
        Shaped::Failed(why) => Err(why),
        Shaped::Filtered => panic!("there is no condition"),
    }
}

#[test]
fn a_condition_selects_messages_and_fails_on_those_that_lack_its_fields() {
    let shape = shape("json.t > 30 and levels[0] == 'a'", "", BodyFormat::Json);
    let apply = |topic, payload: &str| shape.apply(&event(1, topic, payload));
    assert_eq!(apply("a/1", r#"{"t": 30.5}"#), Shaped::Sent(None));
    assert_eq!(apply("a/1", r#"{"t": 30}"#), Shaped::Filtered);
    assert_eq!(apply("b/1", r#"{"t": 31}"#), Shaped::Filtered);
    let missing = "the condition fails: a value is missing, in line 1";
    assert_eq!(apply("a/1", "{}"), Shaped::Failed(missing.to_owned()));
    let invalid = format!("{missing}; the payload is not JSON");
    assert_eq!(apply("a/1", "{secret"), Shaped::Failed(invalid));
}

#[test]
fn notices_of_erasures_pass_a_condition_and_reach_a_template_only_on_request() {
    let mut notice = event(1, "a", "");
    let pairs = [("magpie-erased", "topic"), ("magpie-erased-upto", "7")];
    Arc::make_mut(&mut notice.message).properties = Some(Box::new(MessageProperties {
        user_properties: pairs
            .map(|it| (Text::from_static(it.0), Text::from_static(it.1)))
            .into(),
        ..MessageProperties::default()
    }));
    let apply = |body, body_deletes| {
        let destination = Destination {
            body_deletes,
            ..destination("json.t > 30", body, BodyFormat::Json)
        };
        Shape::new(&destination).unwrap().apply(&notice)
    };
    assert_eq!(apply("", false), Shaped::Sent(None));
    assert_eq!(apply("{{ [erased, deletes] }}", false), Shaped::Filtered);
    let line = r#"["topic",null,"7"]"#.to_owned();
    assert_eq!(
        apply("{{ [erased, deletes, erased_upto] }}", true),
        Shaped::Sent(Some(line))
    );
}

#[test]
fn mistakes_are_refused_with_their_field() {
    for (condition, body, expected) in [
        ("json.t >", "", "where: syntax error"),
        ("true) %}x{% if (true", "", "where: syntax error"),
        (
            "t > 30",
            "",
            "where: there is no variable t; a field of the payload is json.t",
        ),
        ("json.t is numbr", "", "where: unknown test"),
        ("", "{{ json.t | rond }}", "body: unknown filter"),
        ("", "{{ json.t | e }}", "body: unknown filter"),
        ("", "{{ json.t | escape }}", "body: unknown filter"),
        (
            "",
            "[{% set x %}{{ id }}{% endset %}{{ x }}]",
            "body: must not have a set",
        ),
        ("", "{{ topic ", "body: syntax error"),
        ("", "m v={{ json.v }}", "body: is not a template of JSON"),
    ] {
        let error = destination(condition, body, BodyFormat::Json).validate();
        let error = error.unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn the_work_and_the_output_of_one_message_are_bounded() {
    let nested = "[{% for a in json %}{% for b in json %}{% endfor %}{% endfor %}]";
    let many = json!(vec![0; 2000]).to_string();
    let error = line(&shape("", nested, BodyFormat::Json), "a", &many).unwrap_err();
    assert!(error.contains("too many steps"), "{error}");
    let twice = shape("", "{{ payload }}{{ payload }}", BodyFormat::Text);
    let error = line(&twice, "a", &"x".repeat(600_000)).unwrap_err();
    assert!(
        error.contains("exceeds 1 MiB") || error.contains("too many steps"),
        "{error}"
    );
    let once = shape("", "{{ payload }}", BodyFormat::Text);
    assert_eq!(
        line(&once, "a", &"x".repeat(600_000)).unwrap().len(),
        600_000
    );
}

#[test]
fn a_safe_value_is_not_escaped_but_cannot_add_a_line() {
    let shape = shape("", "{\n\"a\": {{ payload | safe }}\n}\n", BodyFormat::Json);
    assert_eq!(line(&shape, "a", "[1,\n2]").unwrap(), r#"{ "a": [1, 2] }"#);
    assert!(line(&shape, "a", "1}\n{\"a\": 2").is_err());
}

#[test]
fn a_preview_invents_the_fields_of_its_sample() {
    let shape = shape(
        "json.t > 30",
        "{{ [json.at.x, json.at, topic] }}",
        BodyFormat::Json,
    );
    let preview = shape.preview("a/1".try_into().unwrap(), None, 0);
    assert_eq!(preview.payload, r#"{"at":{"x":1},"t":1}"#);
    assert_eq!(preview.holds, Ok(false));
    assert_eq!(preview.line, Ok(Some(r#"[1,{"x":1},"a/1"]"#.to_owned())));
}

#[test]
fn a_preview_recognizes_a_template_that_no_payload_can_satisfy() {
    for (body, is_malformed) in [
        (r#"{"a": {{ json.t }},}"#, true),
        ("{'a': {{ json.t }}}", true),
        (r#"{"a": ${payload.t}}"#, true),
        (r#"{"a": {{ json.t | tojson }}, "b": {{ null }}}"#, false),
        (r#"{"a": {{ json.t[3] }}}"#, false),
    ] {
        let preview = shape("", body, BodyFormat::Json).preview("a".try_into().unwrap(), None, 0);
        assert_eq!(preview.malformation().is_some(), is_malformed, "{body}");
    }
}

#[test]
fn a_number_keeps_its_digits() {
    let shape = shape("", "{{ json }}", BodyFormat::Json);
    assert_eq!(
        line(&shape, "a", "96.65009237804111").unwrap(),
        "96.65009237804111"
    );
}

#[test]
fn the_clearing_of_a_retained_message_passes_a_condition() {
    let clearing = Event {
        retain: true,
        ..event(1, "a", "")
    };
    let apply = |body| shape("json.t > 30", body, BodyFormat::Json).apply(&clearing);
    assert_eq!(apply(""), Shaped::Sent(None));
    assert_eq!(apply("[{{ json.t }}]"), Shaped::Filtered);
}

/// Splits at the separators that are neither escaped nor, with `has_strings`, in quotes.
fn split(text: &str, separator: char, has_strings: bool) -> Vec<String> {
    let (mut parts, mut is_quoted, mut chars) = (vec![String::new()], false, text.chars());
    while let Some(char) = chars.next() {
        is_quoted ^= has_strings && char == '"';
        if char == separator && !is_quoted {
            parts.push(String::new());
            continue;
        }
        let escaped = (char == '\\').then(|| chars.next()).flatten();
        parts
            .last_mut()
            .unwrap()
            .extend([char].into_iter().chain(escaped));
    }
    parts
}

pub(super) fn hostile_text() -> impl Strategy<Value = String> {
    r#"["\\ ,=\n\r\x00{}:#a!é\x{2028}]{0,8}"#
}

fn hostile_value() -> impl Strategy<Value = Value> {
    prop_oneof![
        hostile_text().prop_map(Value::from),
        hostile_text().prop_map(|it| json!({ it.clone(): [it] })),
        any::<i64>().prop_map(Value::from),
    ]
}

proptest! {
    #[test]
    fn a_value_stays_one_member_of_json(value in hostile_value()) {
        let template = r#"{"a": {{ json.a }}, "text": "\"{{ json.a }}\""}"#;
        let payload = json!({ "a": value }).to_string();
        let line = line(&shape("", template, BodyFormat::Json), "a", &payload).unwrap();
        prop_assert!(!line.contains(['\n', '\r']));
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let expected = json!({"a": value, "text": format!("\"{text}\"")});
        prop_assert_eq!(serde_json::from_str::<Value>(&line).unwrap(), expected);
    }

    #[test]
    fn a_value_stays_one_tag_or_field_of_influx(value in hostile_value(), level in r#"["\\ ,=\na]{0,4}"#) {
        let payload = json!({ "a": value }).to_string();
        let line = line(&shape("", INFLUX, BodyFormat::Influx), &format!("d/{level}"), &payload);
        prop_assert_eq!(line.is_err(), level.is_empty() || level.contains(['\\', '\n']));
        if let Ok(line) = line {
            prop_assert!(!line.contains(['\n', '\r']));
            let name = &split(&line, ' ', false)[0];
            prop_assert_eq!(split(name, ',', false).len(), 2);
            prop_assert_eq!(split(name, '=', false).len(), 2);
            let rest = split(&line[name.len() + 1..], ' ', true);
            prop_assert_eq!(&rest[1..], ["1800000000123"]);
            let fields = split(&rest[0], ',', true);
            let keys = fields.iter().map(|it| split(it, '=', true)[0].clone());
            prop_assert_eq!(Vec::from_iter(keys), ["a", "b", "c"]);
        }
    }

    #[test]
    fn a_text_stays_one_line(text in hostile_text()) {
        let line = line(&shape("", "<{{ payload }}>", BodyFormat::Text), "a", &text).unwrap();
        prop_assert_eq!(line.chars().count(), text.chars().count() + 2);
        let breaks = ['\n', '\r', '\0', '\u{2028}'];
        prop_assert!(!line.contains(breaks));
    }
}
