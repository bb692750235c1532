//! Generated conditions, templates and values. A condition is compared with a model, and a line
//! with what the parser of its format reads back.

use std::cmp::Ordering;

use influxdb_line_protocol::{FieldValue, parse_lines};
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};

use super::event;
use super::shapes::{hostile_text, line, shape};
use crate::{BodyFormat, Shaped};

fn value() -> impl Strategy<Value = Value> {
    prop_oneof![
        3 => (-3..4).prop_map(Value::from),
        2 => select(vec![-2.5, 0.0, 1.0, 21.5, 1e300, 1e-9]).prop_map(Value::from),
        1 => select(vec![json!(i64::MIN), json!(u64::MAX)]),
        2 => select(vec!["21.5", "-20", "7", "nan", "inf"]).prop_map(Value::from),
        2 => hostile_text().prop_map(Value::from),
        2 => select(vec![json!(null), json!(true), json!([1]), json!({"a": null})]),
    ]
}

/// `None` if the two have no order.
fn order(a: &Value, b: &Value) -> Option<Ordering> {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) => a.as_f64()?.partial_cmp(&b.as_f64()?),
        (Value::String(a), Value::String(b)) => Some(a.cmp(b)),
        _ => None,
    }
}

/// Ways to write one value, with the words and brackets that could be taken for an operand's end.
const OPERANDS: [&str; 8] = [
    "json.X",
    "json['X']",
    "(json.X)",
    "json.if.X",
    "json.X | default(1 < 2)",
    "[json.X, '<'][0]",
    "{'in': json.X}['in']",
    "(json.X if json.not is not none and 1 <= 2 else 0)",
];
/// Conditions that hold exactly if `C` does.
const PLACES: [&str; 7] = [
    "C",
    "not not C",
    "true and C or false",
    "1 not in [2] and\nC",
    "true if C else false",
    "[C][0]",
    "range(1 if C else 0) | list",
];
type Holds = fn(Ordering) -> bool;
const OPERATORS: [(&str, &str, Holds); 4] = [
    ("<", "lt", Ordering::is_lt),
    ("<=", "le", Ordering::is_le),
    (">", "gt", Ordering::is_gt),
    (">=", "ge", Ordering::is_ge),
];

/// A value in a template, with its result: `None` if it must fail.
fn printed(value: &Value) -> impl Strategy<Value = (&'static str, Option<Value>)> + use<> {
    select(vec![
        ("json.a", Some(value.clone())),
        ("json.a if true", Some(value.clone())),
        ("[json.a]", Some(json!([value]))),
        ("{'k': [json.a, none]}", Some(json!({"k": [value, null]}))),
        ("{'k': json.absent}", None),
        ("[[json.absent]]", None),
        ("{'k': 1 if false}", None),
        ("'nan' | float", None),
        ("['inf' | float]", None),
        ("1e308 * 10", None),
    ])
}

fn value_and_expression() -> impl Strategy<Value = (Value, (&'static str, Option<Value>))> {
    value().prop_flat_map(|value| (Just(value.clone()), printed(&value)))
}

fn text_of(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn a_comparison_gives_the_right_answer_or_fails(
        links in prop::collection::vec((value(), select(&OPERANDS[..]), 0..4_usize), 2..4),
        place in select(&PLACES[..]),
        is_test in any::<bool>(),
    ) {
        let operand = |at: usize| links[at].1.replace('X', ["a", "b", "c"][at]);
        let mut comparison = operand(0);
        let mut expected = Some(true);
        for at in 1..links.len() {
            let (operator, test, holds) = OPERATORS[links[at].2];
            comparison = if is_test && links.len() == 2 {
                format!("({comparison}) is {test}({})", operand(at))
            } else {
                format!("{comparison}{operator}{}", operand(at))
            };
            if expected == Some(true) {
                expected = order(&links[at - 1].0, &links[at].0).map(holds);
            }
        }
        let mut payload = json!({"not": 1});
        for (name, link) in ["a", "b", "c"].into_iter().zip(&links) {
            payload[name] = link.0.clone();
            payload["if"][name] = link.0.clone();
        }
        let condition = place.replace('C', &comparison);
        let shaped = shape(&condition, "", BodyFormat::Json).apply(&event(1, "a", payload.to_string()));
        let holds = match shaped {
            Shaped::Sent(_) => Some(true),
            Shaped::Filtered => Some(false),
            Shaped::Failed(why) => {
                prop_assert!(why.contains("needs two numbers or two texts"), "{condition}: {why}");
                None
            }
        };
        prop_assert_eq!(holds, expected, "{} for {}", condition, payload);
    }

    #[test]
    fn a_json_line_has_exactly_the_values((value, (expression, expected)) in value_and_expression()) {
        let template = format!(r#"{{"v": {{{{ {expression} }}}}, "t": "<{{{{ {expression} }}}}{{{{ 1 if false }}}}>"}}"#);
        let line = line(&shape("", &template, BodyFormat::Json), "a", &json!({"a": value}).to_string());
        let parsed = line.ok().map(|it| serde_json::from_str::<Value>(&it).unwrap());
        prop_assert_eq!(parsed, expected.map(|it| json!({"t": format!("<{}>", text_of(&it)), "v": it})));
    }

    #[test]
    fn a_text_line_has_exactly_the_values((value, (expression, expected)) in value_and_expression()) {
        let template = format!("<{{{{ {expression} }}}}{{{{ 1 if false }}}}>");
        let line = line(&shape("", &template, BodyFormat::Text), "a", &json!({"a": value}).to_string());
        let is_break = |it: char| it.is_control() || it == '\u{2028}';
        prop_assert_eq!(line.ok(), expected.map(|it| format!("<{}>", text_of(&it).replace(is_break, " "))));
    }

    #[test]
    fn an_influx_line_has_exactly_the_values(
        (value, (expression, expected)) in value_and_expression(),
        field in select(vec!["V", "Vi", "Vu", "\"V\"", "V{{ 1 if false }}"]),
    ) {
        let template = format!("m,t=1 v={},w=1 5", field.replace('V', &format!("{{{{ {expression} }}}}")));
        let line = line(&shape("", &template, BodyFormat::Influx), "a", &json!({"a": value}).to_string());
        let string = |it: &Value| json!(text_of(it).replace('\n', r"\n").replace('\r', r"\r"));
        let expected = expected.and_then(|it| match (field, &it) {
            ("Vi", _) => it.as_i64().map(Value::from),
            ("Vu", _) => it.as_u64().map(Value::from),
            ("\"V\"", _) => Some(string(&it)),
            (_, Value::Null) => None,
            (_, Value::Number(number)) => number.as_f64().map(Value::from),
            (_, Value::Bool(_)) => Some(it),
            _ => Some(string(&it)),
        });
        let read = line.as_ref().ok().map(|line| {
            let point = parse_lines(line).next().unwrap().unwrap();
            assert_eq!((point.field_set.len(), point.timestamp), (2, Some(5)), "{line}");
            match &point.field_set[0].1 {
                FieldValue::I64(it) => json!(it),
                FieldValue::U64(it) => json!(it),
                FieldValue::F64(it) => json!(it),
                FieldValue::Boolean(it) => json!(it),
                FieldValue::String(it) => json!(it.as_str()),
            }
        });
        prop_assert_eq!(read, expected, "{:?}", line);
    }
}

#[test]
fn comparisons_are_strict_in_statements_and_filters_too() {
    for template in [
        "{% if json.a > 1 %}yes{% endif %}",
        "{% if false %}{% elif 1 < json.a %}yes{% endif %}",
        "{%- set high = json.a > 1 -%}{{ 'yes' if high }}",
        "{% for it in [json.a] if it > 1 %}yes{% endfor %}",
        "{% with a = json.a, b = json.a >= 2 %}{{ 'yes' if b }}{% endwith %}",
        "{{ 'yes' if [json.a] | select('>', 1) | list }}",
        "{{ 'yes' if [json.a, 1] | max == 2 }}",
        "{{'yes' if 1 < json.a != 3 not in [4]}}",
        "{# a < b #}{% raw %}{% endraw %}{{ 'yes' if json.a>1}}",
    ] {
        let shape = shape("", template, BodyFormat::Text);
        assert_eq!(
            line(&shape, "a", r#"{"a": 2}"#).as_deref(),
            Ok("yes"),
            "{template}"
        );
        let why = line(&shape, "a", r#"{"a": "2"}"#).unwrap_err();
        assert!(
            why.contains("needs two numbers or two texts, in line 1"),
            "{template}: {why}"
        );
    }
}

#[test]
fn no_filter_makes_an_ordinary_value_of_a_missing_one() {
    for (expression, bad) in [
        ("json.a | int", r#"{"a": "NaN"}"#),
        ("json.a | int", r#"{"a": null}"#),
        ("json.a | float | int", r#"{"a": "inf"}"#),
        ("json.a | float | int | string", r#"{"a": null}"#),
        ("[json.a] | join(',')", "{}"),
        ("[json] | map(attribute='a') | sum", "{}"),
        ("[json] | sum(attribute='a')", "{}"),
        ("2 if json.a is ne(1) else 0", "{}"),
        ("0 if json.a is eq(1) else 2", "{}"),
    ] {
        let shape = shape("", &format!("{{{{ {expression} }}}}"), BodyFormat::Text);
        assert_eq!(
            line(&shape, "a", r#"{"a": 2}"#).as_deref(),
            Ok("2"),
            "{expression}"
        );
        assert!(line(&shape, "a", bad).is_err(), "{expression}");
    }
    let shape = shape("", "{{ json.a | int(7) }}", BodyFormat::Text);
    assert_eq!(line(&shape, "a", r#"{"a": "NaN"}"#).as_deref(), Ok("7"));
}
