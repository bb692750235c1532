//! `magpie ctl dump` and its route. The simulation checks dumps under faults.

use std::fs;

use magpie_tests::Node;
use serde_json::{Value, json};

const SETTINGS: [(&str, &str); 2] = [("cluster.chats", "true"), ("audit_log", "audit")];

fn start() -> Node {
    let node = Node::new(&SETTINGS).started();
    node.prints("ctl history set chat/# --for 1d --edit-within 1h --announce-erasures");
    node
}

fn publish(node: &Node, mut message: Value) -> String {
    if message["topic"].is_null() {
        message["topic"] = json!("chat/1");
    }
    let published = node.http.expect("POST /publish", message, 200);
    published["id"].as_str().unwrap().to_owned()
}

fn dump(node: &Node, flags: &str) -> Vec<Value> {
    let text = node.prints(&format!("ctl dump {flags}"));
    text.lines().map(|it| it.parse().unwrap()).collect()
}

/// The sorted values of a field, in the lines that have it.
fn column(lines: &[Value], field: &str) -> Vec<String> {
    let values = lines.iter().filter_map(|it| it[field].as_str());
    let mut values = Vec::from_iter(values.map(str::to_owned));
    values.sort();
    values
}

#[test]
fn a_dump_has_each_message_of_its_subject_once() {
    let node = start();
    node.prints("ctl history set chat/+ --for 1d");
    node.prints("ctl history set $app/log --for 1d");
    // These two senders have the same CRC-32.
    for (topic, sender, payload) in [
        ("chat/1", "plumless", "a"),
        ("chat/1", "buckeroo", "b"),
        ("chat/2", "plumless", "c"),
        ("$app/log", "plumless", "d"),
        (format!("chat/{}", "x".repeat(60_000)).as_str(), "ann", "e"),
        (format!("chat/{}", "x".repeat(60_000)).as_str(), "ann", "f"),
    ] {
        publish(
            &node,
            json!({"topic": topic, "sender": sender, "payload": payload}),
        );
    }
    let erased = json!({"topic": "chat/1", "payload": "erased", "key": "k"});
    let first = node.http.expect("POST /publish", &erased, 200);
    assert_eq!(first.get("duplicate"), None);
    let id = first["id"].as_str().unwrap();
    node.prints(&format!("ctl erasure message chat/1 {id}"));
    let again = node.http.expect("POST /publish", &erased, 200);
    assert_eq!(again, json!({"id": id, "duplicate": true}));

    let payloads = |flags| column(&dump(&node, flags), "payload").join(" ");
    assert_eq!(payloads(""), "a b c d e f");
    assert_eq!(payloads("--user plumless"), "a c d");
    assert_eq!(payloads("--topic chat/1"), "a b");
    let (_, output) = node.sh("{ magpie ctl dump; echo exit $? >&2; } | true");
    assert!(
        output.contains("incomplete") && output.contains("exit 1"),
        "{output}"
    );
    magpie_tests::until("the dump is audited", || {
        let log = fs::read_to_string(node.path("audit")).unwrap();
        log.lines()
            .any(|it| it.contains(r#""action":"dump""#) && it.contains("plumless"))
    });

    let mut request = json!({"all": true, "limit": 1});
    let mut lines = Vec::new();
    loop {
        let mut page = node.http.expect("POST /dump", &request, 200);
        lines.extend(page["lines"].as_array_mut().unwrap().pop());
        if page["next"].is_null() {
            break;
        }
        request["after"] = page["next"].take();
    }
    assert_eq!(lines, dump(&node, ""));
    for (request, field) in [
        (json!({"user": "ann", "after": request["after"]}), "after"),
        (json!({"all": true, "after": "17"}), "after"),
        (json!({"user": null}), "user"),
        (json!({"all": true, "user": "ann"}), "all"),
        (json!({"user": ""}), "user"),
        (json!({"topic": "chat/#"}), "topic"),
        (json!({"topic": "chat/1", "user": "ann"}), "topic"),
    ] {
        assert_eq!(node.http.expect("POST /dump", request, 400)["field"], field);
    }
}

#[test]
fn a_dump_imports_to_the_same_chat() {
    let old = start();
    let put = |path: &str, body| old.http.expect(&format!("PUT /users/{path}"), body, 200);
    put(
        "ann/memberships/chat%2F1",
        json!({"publish": true, "history": "all"}),
    );
    let first = publish(
        &old,
        json!({"sender": "ann", "payload": "\u{202e}\u{1b}\n", "qos": 2}),
    );
    put("ben/memberships/chat%2F1", json!({"receipts": true}));
    put("bot/memberships/chat%2F%23", json!({"qos": 0}));
    let deleted = publish(&old, json!({"sender": "ben", "payload": "secret"}));
    for message in [
        json!({"edits": first, "sender": "ann", "payload": "edited"}),
        json!({"edits": deleted, "payload": "secret too"}),
        json!({"deletes": deleted, "sender": "ben"}),
        json!({"user_properties": {"replies-to": first}, "mentions": ["ann", "ben"]}),
        json!({"user_properties": {"replies-to": "17"}, "payload_base64": "/w=="}),
        json!({"user_properties": {"reacts-to": first, "magpie-quiet": "1"}, "expiry_s": 900}),
        json!({"user_properties": {"event-target": first, "event-type": "pin"}}),
    ] {
        publish(&old, message);
    }
    let last = publish(&old, json!({"content_type": "a", "correlation_data": "b"}));
    put("ann/chats/chat%2F1", json!({"read": last, "clear": first}));
    put("ann/memberships/chat%2F1", json!({"receipts": true}));
    put(
        "ben/chats/chat%2F1",
        json!({"read": deleted, "muted_until_ms": 1_u64 << 45}),
    );

    let lines = dump(&old, "");
    assert!(!json!(lines).to_string().contains("secret"));
    for field in [
        "edits",
        "replies_to",
        "reacts_to",
        "event_target",
        "cleared",
    ] {
        assert_eq!(column(&lines, field), [first.as_str()], "{field}");
    }
    assert_eq!(column(&lines, "receipt"), ["0"]);
    let (code, output) = old.sh(
        "magpie ctl dump | magpie import - --partitions 2 --to imported \
         && magpie restore imported --data-dir new --yes",
    );
    assert_eq!(code, 0, "{output}");
    let new = Node::at(&old.path(""), "new", &SETTINGS).started();
    assert_eq!(with_ranks(dump(&new, "")), with_ranks(lines));
}

/// Replaces each id by the number of messages up to it.
fn with_ranks(mut lines: Vec<Value>) -> Vec<Value> {
    let ids = column(&lines, "id");
    for (field, value) in lines.iter_mut().flat_map(|it| it.as_object_mut().unwrap()) {
        if field == "deletes" {
            // Its original is gone, and so has no place among the messages.
            *value = json!(true);
        } else if let Some(id) = value.as_str().filter(|it| it.len() == ids[0].len()) {
            *value = json!(ids.partition_point(|it| it.as_str() <= id));
        }
    }
    lines
}
