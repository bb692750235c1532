//! A message that blocks a bridge between two clusters, and `ctl sink skip`. The simulation has the other ways in which receivers fail.

use magpie_tests::{Node, until};
use serde_json::{Value, json};

fn payloads(node: &Node, topic: &str) -> Vec<Value> {
    let page = node.ctl(&format!("history show {topic}"));
    page["messages"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["payload"].clone())
        .collect()
}

#[test]
fn the_message_that_blocks_a_sink_is_named_and_can_be_skipped() {
    let settings = [("allow_anonymous", "true"), ("partitions", "1")];
    let (ours, theirs) = (
        Node::new(&settings).started(),
        Node::new(&settings).started(),
    );
    theirs.ctl("history set chat/# --for 1d");
    theirs.ctl("acl add allow all #");
    theirs.ctl("acl add deny publish chat/m");
    ours.ctl("history set $events/dead-letters/# --for 1d");
    let added = ours.ctl(&format!(
        "sink add out --filter chat/# --url mqtt://127.0.0.1:{} --rate 500 --pause-senders 3",
        theirs.port
    ));
    assert_eq!(added["rate"], 500);
    assert_eq!(added["pause_senders"], 3);
    ours.ctl("sink pause out");
    let publish = |topic| {
        ours.http.expect(
            "POST /publish",
            json!({ "topic": topic, "payload": topic, "qos": 1 }),
            200,
        )["id"]
            .clone()
    };
    let [_, denied, behind] = ["chat/a", "chat/m", "chat/z"].map(publish);
    let (denied, behind) = (denied.as_str().unwrap(), behind.as_str().unwrap());
    let refusal = ours.try_ctl(&format!("sink skip out {denied}"), "");
    assert!(refusal.unwrap_err().contains("resume it"));
    ours.ctl("sink resume out");

    let sink = || ours.ctl("sink list")["sinks"][0].take();
    until("the message is named", || {
        sink()["blocking"][0]["id"] == denied
    });
    assert_eq!(sink()["blocking"][0]["topic"], "chat/m");
    let skip = format!("sink skip out {denied}");
    assert!(ours.prints("ctl sink list").contains(&skip));
    assert!(ours.http.get("/alarms").to_string().contains(&skip));
    let refusal = ours
        .try_ctl(&format!("sink skip out {behind}"), "")
        .unwrap_err();
    assert!(refusal.contains("does not block"), "{refusal}");

    ours.ctl(&skip);
    until("the sink continues", || {
        payloads(&theirs, "chat/z") == ["chat/z"]
    });
    until("the dead letter is kept", || {
        payloads(&ours, "$events/dead-letters/out") == ["chat/m"]
    });
    assert_eq!(
        (&sink()["dead_letters"], &sink()["blocking"]),
        (&json!(1), &json!([]))
    );
}

#[test]
fn a_bridge_that_would_loop_is_refused() {
    let node = Node::new(&[("allow_anonymous", "true"), ("partitions", "1")]).started();
    let add = format!(
        "sink add out --filter chat/# --url mqtt://127.0.0.1:{} --mqtt-version 3.1.1",
        node.port
    );
    assert!(node.try_ctl(&add, "").unwrap_err().contains("without end"));
    node.ctl(&format!("{add} --topic-prefix copy"));
    let refusal = node.try_ctl("sink set out --topic-prefix chat", "");
    assert!(refusal.unwrap_err().contains("without end"));
}
