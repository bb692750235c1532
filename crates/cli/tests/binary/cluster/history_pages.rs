//! Pages of history on three nodes, over HTTP and MQTT.

use magpie_client::Client;
use magpie_codec::QoS;
use magpie_tests::{Cluster, Node};
use serde_json::{Value, json};

use super::groups::{api, change, close_cluster, until_rules};
use super::rights::{connected, next_text};

fn get(node: &Node, path: &str) -> (u16, Value) {
    api(node, "GET", &format!("/messages/{path}"), &Value::Null)
}

async fn request(client: &mut Client, topic: &str, request: &'static str) -> Value {
    let topic = format!("$history/{topic}");
    client
        .publish(topic, request, QoS::AtLeastOnce, false, None)
        .await
        .unwrap();
    let mut answer: Value = serde_json::from_str(&next_text(client).await).unwrap();
    answer.as_object_mut().unwrap().remove("request_id");
    answer
}

#[tokio::test(flavor = "multi_thread")]
async fn an_acknowledged_message_is_in_the_next_page_of_every_node() {
    let mut cluster = Cluster::calm_with(&[("partitions", "4")]);
    let nodes = &cluster.nodes;
    assert_eq!(get(&nodes[0], "chat%2Fa").0, 404);
    nodes[0].ctl("history set chat/# --for 1h");
    close_cluster(nodes);
    nodes[0].ctl("acl add allow history chat/a");
    until_rules(nodes, 2);
    let mut ann = connected(&nodes[2], "phone", "ann").await;
    let mut ids = Vec::new();
    for round in 0..30 {
        let message = json!({"topic": "chat/a", "payload": round.to_string(), "sender": "ben"});
        let id = api(&nodes[round % 3], "POST", "/publish", &message).1["id"].take();
        let (_, mut page) = get(&nodes[(round + 1) % 3], "chat%2Fa?limit=1");
        assert_eq!(
            [&page["messages"][0]["id"], &page["messages"][0]["sender"]],
            [&id, &message["sender"]]
        );
        let mut over_mqtt = request(&mut ann, "chat/a", r#"{"limit": 1}"#).await;
        // Any entry of the log moves `upto`, and the nodes apply it at different times.
        for upto in [page["upto"].take(), over_mqtt["upto"].take()] {
            assert!(upto.as_str() >= id.as_str(), "{upto} {id}");
        }
        assert_eq!(over_mqtt, page);
        ids.push(id.as_str().unwrap().to_owned());
    }
    for topic in ["$history/chat/a", "$from/gap"] {
        let forged = json!({"topic": topic});
        assert_eq!(api(&nodes[0], "POST", "/publish", &forged).0, 400);
    }
    let explained = nodes[0].ctl("explain publish ann $from/gap");
    assert!(
        explained["why"].to_string().contains("only nodes"),
        "{explained}"
    );

    let allowed = |topic| nodes[1].ctl(&format!("explain history ann {topic}"))["allowed"].take();
    assert_eq!(
        ["chat/a", "chat/b", "open/a"].map(allowed),
        [true, false, false]
    );
    for (history, code) in [("none", json!("not_authorized")), ("all", Value::Null)] {
        change(
            &nodes[0],
            &format!("membership add ann chat/b --history {history}"),
        );
        assert_eq!(allowed("chat/b"), code.is_null());
        assert_eq!(request(&mut ann, "chat/b", "").await["code"], code);
    }

    for (path, status, field) in [
        ("other", 404, None),
        ("chat%2F%23", 400, Some("topic")),
        ("chat/a", 400, Some("id")),
        ("chat%2Fa?before=x", 400, Some("before")),
        ("chat%2Fa?from=noon", 400, Some("from")),
        ("chat%2Fa?from=2001-01-01T02:00:00+02:00", 200, None),
    ] {
        let (found, body) = get(&nodes[1], path);
        assert_eq!(
            (found, body["field"].as_str()),
            (status, field),
            "{path}: {body}"
        );
    }
    assert_eq!(
        get(&nodes[1], &format!("chat%2Fa/{}", ids[7])).1["payload"],
        "7"
    );

    cluster.nodes[0].kill();
    let path = format!("chat%2Fa?after={}", ids[0]);
    let mut page = get(&cluster.nodes[1], &path);
    for _ in 0..100 {
        if page.0 != 503 {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        page = get(&cluster.nodes[1], &path);
    }
    let found = page.1["messages"].as_array().unwrap().iter();
    assert_eq!(
        found
            .map(|it| it["id"].as_str().unwrap())
            .collect::<Vec<_>>(),
        ids[1..]
    );
}
