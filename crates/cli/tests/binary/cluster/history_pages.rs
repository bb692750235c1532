//! Pages of history over HTTP and MQTT.

use std::slice;

use magpie_client::Client;
use magpie_codec::QoS;
use magpie_tests::Node;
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
async fn a_page_is_the_same_over_http_and_mqtt_and_errors_name_their_field() {
    let node = &Node::new(&[("partitions", "4")]).started();
    let nodes = slice::from_ref(node);
    assert_eq!(get(node, "chat%2Fa").0, 404);
    node.ctl("history set chat/# --for 1h");
    close_cluster(nodes);
    node.ctl("acl add allow history chat/a");
    until_rules(nodes, 2);
    let mut ann = connected(node, "phone", "ann").await;
    let mut ids = Vec::new();
    for round in 0..10 {
        let message = json!({"topic": "chat/a", "payload": round.to_string(), "sender": "ben"});
        let id = api(node, "POST", "/publish", &message).1["id"].take();
        let (_, mut page) = get(node, "chat%2Fa?limit=1");
        assert_eq!(
            [&page["messages"][0]["id"], &page["messages"][0]["sender"]],
            [&id, &message["sender"]]
        );
        let mut over_mqtt = request(&mut ann, "chat/a", r#"{"limit": 1}"#).await;
        // Any entry of the log moves `upto`, also between the two requests.
        for upto in [page["upto"].take(), over_mqtt["upto"].take()] {
            assert!(upto.as_str() >= id.as_str(), "{upto} {id}");
        }
        assert_eq!(over_mqtt, page);
        ids.push(id.as_str().unwrap().to_owned());
    }
    for topic in ["$history/chat/a", "$from/gap"] {
        let forged = json!({"topic": topic});
        assert_eq!(api(node, "POST", "/publish", &forged).0, 400);
    }
    let explained = node.ctl("explain publish ann $from/gap");
    assert!(
        explained["why"].to_string().contains("only nodes"),
        "{explained}"
    );

    let allowed = |topic| node.ctl(&format!("explain history ann {topic}"))["allowed"].take();
    assert_eq!(
        ["chat/a", "chat/b", "open/a"].map(allowed),
        [true, false, false]
    );
    for (history, code) in [("none", json!("not_authorized")), ("all", Value::Null)] {
        change(
            node,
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
        let (found, body) = get(node, path);
        assert_eq!(
            (found, body["field"].as_str()),
            (status, field),
            "{path}: {body}"
        );
    }
    assert_eq!(get(node, &format!("chat%2Fa/{}", ids[7])).1["payload"], "7");

    let page = get(node, &format!("chat%2Fa?after={}", ids[0]));
    let found = page.1["messages"].as_array().unwrap().iter();
    assert_eq!(
        found
            .map(|it| it["id"].as_str().unwrap())
            .collect::<Vec<_>>(),
        ids[1..]
    );
}
