//! What a change of the rules takes from clients: said before; and a set of rules takes nothing that one of it allows.

use magpie_codec::QoS;
use magpie_tests::Node;
use serde_json::{Value, json};

use super::rights::{connected, next_text};

fn losers(foreseen: &Value) -> Vec<(&str, &str)> {
    let clients = foreseen["clients"].as_array().unwrap().iter();
    let told = clients.map(|it| (it["id"].as_str().unwrap(), it["loses"].as_str().unwrap()));
    let mut told: Vec<_> = told.collect();
    told.sort_unstable();
    told
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_rules_come_with_a_word_before_and_all_at_once() {
    let node = &Node::new(&[]).started();
    for name in ["ann", "bea", "backend"] {
        node.add_user(name, name);
    }
    let mut ann = connected(node, "phone", "ann").await;
    ann.subscribe("a/ann/#", QoS::AtLeastOnce).await.unwrap();
    let mut bea = connected(node, "tablet", "bea").await;
    bea.subscribe("$share/all/b", QoS::AtLeastOnce)
        .await
        .unwrap();
    let backend = connected(node, "backend", "backend").await;
    let send = async |text: &'static str| {
        let sent = backend.publish("a/ann/x", text, QoS::AtLeastOnce, false, None);
        sent.await.unwrap();
    };
    send("before").await;
    assert_eq!(next_text(&mut ann).await, "before");

    let add = "acl add --dry-run allow subscribe a/%u/#";
    let foreseen = node.ctl(add);
    assert_eq!(foreseen["closes"], true);
    assert_eq!(foreseen["connected"], 3);
    let expected = [("backend", "publishing"), ("tablet", "subscription")];
    assert_eq!(losers(&foreseen), expected, "{foreseen}");
    assert_eq!(node.ctl("acl list")["rules"], json!([]));

    // The first of them alone would end two connections.
    let rules = "allow publish user:backend #\nallow subscribe everybody a/%u/#\nallow subscribe user:bea b\n";
    let foreseen = node.try_ctl("acl add --file - --dry-run", rules).unwrap();
    assert_eq!(foreseen["losing"], 0, "{foreseen}");
    let added = node.try_ctl("acl add --file -", rules).unwrap();
    assert_eq!(added["rules"].as_array().unwrap().len(), 3);
    assert_eq!(node.ctl("acl list")["rules"], added["rules"]);
    send("after").await;
    assert_eq!(next_text(&mut ann).await, "after");
    let sent = backend.publish("b", "to the group", QoS::AtLeastOnce, false, None);
    sent.await.unwrap();
    assert_eq!(next_text(&mut bea).await, "to the group");

    let explain = |arguments: &str| {
        let told = node.ctl(&format!("explain {arguments}"));
        (told["allowed"] == true, told["rules"].clone())
    };
    let rule = |number: usize| json!([added["rules"][number]]);
    let own = explain("subscribe ann a/ann/#");
    assert_eq!(own, (true, rule(1)));
    assert_eq!(explain("subscribe ann a/#"), (false, json!([])));
    assert_eq!(explain("publish backend b"), (true, rule(0)));
    assert_eq!(explain("publish - b"), (false, json!([])));

    let last = added["rules"][2]["id"].to_string();
    let foreseen = node.ctl(&format!("acl remove --dry-run {last}"));
    assert_eq!(losers(&foreseen), [("tablet", "subscription")]);
    assert_eq!(foreseen["clients"][0]["filter"], "b");
}
