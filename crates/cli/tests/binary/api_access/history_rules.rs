//! History rules by `ctl` and by the API, and `ctl history show`.

use magpie_tests::Node;
use serde_json::{Value, json};

use super::{audited, guarded};

/// The exit code and the standard error of a `ctl` command.
pub(super) fn outcome(node: &Node, line: &str) -> (i32, String) {
    let (code, _, error) = node.run(&format!("ctl {line}"));
    (code, error)
}

#[test]
fn a_history_rule_is_set_changed_listed_and_removed() {
    let node = guarded(&[]).started();
    let limits = |line| {
        let rule = node.ctl(line);
        (rule["for_s"].clone(), rule["bytes_max"].clone())
    };
    assert_eq!(
        limits("history set chat/# --for 90d"),
        (json!(7_776_000), json!(10_u64 << 30))
    );
    limits("history set chat/# --for 90d --bytes 50GiB");
    // Without --bytes, a change must not cut the budget back to the default.
    assert_eq!(
        limits("history set chat/# --for 12h"),
        (json!(43_200), json!(50_u64 << 30))
    );
    audited(
        &node,
        &["history.set", r#""target":"chat/#""#, r#""for_s":43200"#],
    );

    let message = json!({ "topic": "chat/a", "payload": "x".repeat(5000) }).to_string();
    node.http.expect("POST /publish", &message, 200);
    let rule = &node.ctl("history list")["rules"][0];
    assert!(rule["bytes"].as_u64().unwrap() > 5000, "{rule}");
    assert_eq!(rule["complete_from_ms"], rule["created_ms"]);
    let table = node.prints("ctl history list");
    assert!(table.contains("chat/#  12h  50.0 GiB"), "{table}");

    node.prints("ctl history remove chat/#");
    audited(&node, &["history.remove", r#""target":"chat/#""#, "done"]);
    assert_eq!(node.ctl("history list"), json!({ "rules": [] }));
    let (code, error) = outcome(&node, "history remove chat/#");
    assert!(code == 1 && error.contains("no history rule"), "{error}");
}

#[test]
fn a_history_rule_that_is_invalid_or_without_effect_is_explained() {
    let mut node = guarded(&[]);
    node.write("config", "direct_filters = [\"chat/+/typing\"]");
    node.set("config", "config");
    node.start();
    let quiet = outcome(&node, "history set other/# --for 1d --bytes 64MiB");
    assert_eq!(quiet, (0, String::new()));
    for (arguments, expected_code, expected) in [
        ("a --for 90", 2, "such as 30min"),
        ("a --for 200y", 1, "100 years"),
        ("a --for 1d --bytes much", 2, "such as 500MiB"),
        ("a --for 1d --bytes 50", 1, "not 50 bytes"),
        ("a/#/b --for 1d", 1, "not its last level"),
        ("$share/g/a --for 1d", 1, "$share/ is a way to read"),
        ("$history/a --for 1d", 1, "$history/ is a way to read"),
        ("$SYS/# --for 1d", 0, "has no effect"),
        ("chat/# --for 1d", 0, "\"chat/+/typing\" use the direct"),
        ("chat/a --for 1d", 0, "\"chat/#\" are stored twice"),
        ("tiny --for 1d --bytes 1MiB", 0, "less than 8 MiB"),
        ("tiny --for 1d --bytes 1000TiB", 0, "GiB more than the disk"),
    ] {
        let (code, error) = outcome(&node, &format!("history set {arguments}"));
        assert!(
            code == expected_code && error.contains(expected),
            "{arguments}: {code} {error}"
        );
    }
    let rules = node.ctl("history list");
    assert_eq!(rules["rules"].as_array().unwrap().len(), 5, "{rules}");
}

#[test]
fn history_show_pages_both_ways_and_escapes_text() {
    let node = guarded(&[]).started();
    node.prints("ctl history set chat/# --for 1d");
    let publish = |message: Value| {
        let published = node.http.expect("POST /publish", &message, 200);
        published["id"].as_str().unwrap().to_owned()
    };
    let ids =
        ["one", "two", "three"].map(|it| publish(json!({ "topic": "chat/a", "payload": it })));
    let payloads = |options: &str| {
        let page = node.ctl(&format!("history show chat/a {options}"));
        let messages = page["messages"].as_array().unwrap().iter();
        let payloads: Vec<_> = messages.map(|it| it["payload"].as_str().unwrap()).collect();
        payloads.join(" ")
    };
    assert_eq!(payloads("--limit 2000"), "three two one");
    assert_eq!(payloads(&format!("--before {}", ids[2])), "two one");
    assert_eq!(payloads(&format!("--after {}", ids[0])), "two three");
    assert_eq!(
        payloads("--from 2020-01-01T00:00:00+01:00"),
        "one two three"
    );
    let table = node.prints("ctl history show chat/a --limit 2");
    assert!(table.contains(&format!("--before {}", ids[1])), "{table}");

    publish(json!({ "topic": "chat/b", "payload": "a\u{1b}[2J\nb", "sender": "\u{202e}nna" }));
    publish(json!({ "topic": "chat/b", "payload_base64": "/w==" }));
    let table = node.prints("ctl history show chat/b");
    for expected in ["\\u202enna", "a\\u001b[2J\\u000ab", "(Base64) /w=="] {
        assert!(table.contains(expected), "{table}");
    }
    assert_eq!(outcome(&node, "history show elsewhere").0, 1);
}
