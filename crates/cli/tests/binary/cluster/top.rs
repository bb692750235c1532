//! `ctl top`, and the users in alarms.

use magpie_tests::{Cluster, Node, until};
use serde_json::{Value, json};

fn retained(node: &Node) -> Value {
    retained_in(&node.ctl("top"))
}

fn retained_in(top: &Value) -> Value {
    let mut limits = top["limits"].as_array().unwrap().iter();
    limits.find(|it| it["name"] == "retained").unwrap().clone()
}

#[test]
fn every_node_names_the_heaviest_users_of_partitions_that_it_lacks() {
    let settings = [("replication_factor", "1"), ("cluster.retained_max", "30")];
    let cluster = Cluster::calm_with(&settings);
    let [first, _, last] = &cluster.nodes;
    // The partitions get 6, 8 and 10 of these topics, so two nodes raise the alarm.
    for number in 0..24 {
        let sender = if number < 20 { "eve\"s" } else { "ann" };
        let topic = format!("status/{number}");
        let message =
            json!({ "topic": topic, "payload": "x", "qos": 1, "retain": true, "sender": sender });
        first.http.expect("POST /publish", message, 200);
    }
    let users = json!([{ "user": "eve\"s", "amount": 20 }, { "user": "ann", "amount": 4 }]);
    let complete =
        json!({ "name": "retained", "in_bytes": false, "users": users, "missing_partitions": [] });
    for node in &cluster.nodes {
        until("the list is complete", || retained(node) == complete);
        assert!(!node.http.metrics().contains("\"ann\""));
    }
    let table = first.prints("ctl top");
    let row = ["retained", "20", "eve\"s"];
    let has_row = table.lines().any(|it| it.split_whitespace().eq(row));
    assert!(has_row, "{table}");
    let alarms = last.prints("ctl alarms");
    let named = Vec::from_iter(alarms.lines().filter(|it| it.contains("retained_max")));
    let names = r#"Heaviest users: "eve\"s" (20), "ann" (4)"#;
    assert!(
        matches!(named[..], [one] if one.ends_with(names)),
        "{alarms}"
    );

    last.freeze();
    let (code, printed) = first.sh("magpie ctl top --json 2>/dev/null");
    assert_eq!(code, 1, "{printed}");
    let partial = retained_in(&serde_json::from_str(&printed).unwrap());
    assert_eq!(partial["missing_partitions"].as_array().unwrap().len(), 1);
    assert_eq!(partial["users"][0]["user"], "eve\"s");
}
