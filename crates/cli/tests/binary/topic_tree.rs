//! The stream of the topic tree.

use std::io::{BufRead, BufReader};

use magpie_tests::Node;
use serde_json::{Value, json};

#[test]
fn a_payload_is_not_sent_after_its_erasure() {
    let node = Node::anonymous();
    let publish = |topic: &str, payload: &str| {
        let message = json!({ "topic": topic, "payload": payload, "qos": 1 });
        node.http.expect("POST /publish", message, 200)
    };
    let stream = node.http.begin("GET /topic-tree?filter=chat%2F%23", 200);
    let lines = BufReader::new(stream).lines().map(Result::unwrap);
    let mut lines = lines.filter_map(|it| serde_json::from_str::<Value>(&it).ok());
    for erasure in ["topic", "message"] {
        // A line may leave between a publish and its erasure. The line of a later message shows
        // whether it did, and then the attempt is repeated.
        let (topic, marker) = (format!("chat/{erasure}"), "chat/marker");
        let was_checked = (0..20).any(|_| {
            let id = publish(&topic, "SECRET")["id"].clone();
            let id = id
                .as_str()
                .filter(|_| erasure == "message")
                .unwrap_or_default();
            node.ctl(format!("erasure {erasure} {topic} {id}").trim_end());
            publish(marker, "x");
            let find = |line: &Value, topic: &str| {
                let mut topics = line["topics"].as_array()?.iter();
                topics.find(|it| it["topic"] == topic).cloned()
            };
            let line = lines.find(|it| find(it, marker).is_some()).unwrap();
            assert_eq!(find(&line, marker).unwrap()["payload_base64"], "eA==");
            assert!(!line.to_string().contains("origin"), "{line}");
            let Some(sample) = find(&line, &topic) else {
                return false;
            };
            assert_eq!(sample["payload_base64"], "", "{line}");
            true
        });
        assert!(was_checked, "{erasure}");
    }
}
