//! Each source of the permission to read history, and its revocation.

use std::time::Duration;

use magpie_access::{Action, Effect, User};
use magpie_broker::history::PageQuery;
use magpie_codec::{Packet, Text, TopicFilter, TopicName};
use magpie_state::{MembershipChange, MembershipOptions, VisibleHistory};
use serde_json::json;

use super::{QOS0, QOS1, VERSIONS, payloads, with_history};
use crate::access::user;
use crate::authentication::with_tokens;
use crate::client::{Greeting, TestClient};
use crate::node::TestNode;
use crate::token_acl::{ann, echoing_authenticator};

const DENIED: &str = "not_authorized";

impl TestClient {
    /// The payloads that the client may read of a topic, oldest first. Both directions and a list must agree on them.
    async fn visible(&mut self, topic: &str) -> String {
        let forwards = self
            .pages(topic, json!({"limit": 1, "from": 0}), "after")
            .await;
        let mut backwards = self.pages(topic, json!({"limit": 1}), "before").await;
        backwards.reverse();
        assert_eq!(forwards, backwards);
        let row = self.read("", json!({"topics": [{"topic": topic}]})).await["topics"][0].take();
        match forwards.last().unwrap().as_str() {
            DENIED => assert_eq!(row["code"], DENIED),
            "" => assert_eq!((&row["count"], row["newest"].is_null()), (&json!(0), true)),
            newest => assert_eq!(
                (&row["count"], &row["newest"]["payload"]),
                (&json!(forwards.len()), &json!(newest))
            ),
        }
        forwards.join(" ")
    }

    /// Waits until the node's connections enforce the last change of the ACL.
    async fn comes_to_see(&mut self, topic: &str, expected: &str) {
        for _ in 0..1000 {
            if payloads(&self.read(topic, json!({"from": 0})).await) == expected {
                return assert_eq!(self.visible(topic).await, expected);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("the history of {topic} is not {expected}");
    }
}

/// A node with the user ann, and the superuser root with its client.
async fn with_users() -> (TestNode, TestClient) {
    let node = with_history(|config| config.history.requests_per_second = 0).await;
    node.set_user("ann", user("ann")).await;
    node.set_user(
        "root",
        User {
            is_superuser: true,
            ..user("root")
        },
    )
    .await;
    let (root, _) = TestClient::greet(node.address, "root", Greeting::user("root", "root")).await;
    (node, root)
}

#[tokio::test]
async fn only_an_allow_of_history_grants_it_and_any_deny_of_reading_revokes_it() {
    for version in VERSIONS {
        let (node, mut root) = with_users().await;
        node.keep("$events/#", 3600).await;
        root.say_all("chat/ann", "1 2").await;
        let greeting = Greeting {
            version,
            ..Greeting::user("ann", "ann")
        };
        let (mut ann, _) = TestClient::greet(node.address, "phone", greeting).await;
        assert_eq!(ann.visible("chat/ann").await, "1 2");
        assert_eq!(ann.visible("$events/push/0").await, DENIED);

        node.allow("#").await;
        node.allow_subscribing("chat/#").await;
        ann.comes_to_see("chat/ann", DENIED).await;
        // It needs no rule, and later changes of the ACL do not disconnect its client.
        ann.subscribe("$history/#", QOS0).await;
        let allow = node
            .add_rule(Effect::Allow, Action::History, "chat/%u")
            .await;
        ann.comes_to_see("chat/ann", "1 2").await;
        assert_eq!(ann.visible("chat/ben").await, DENIED);
        node.add_rule(Effect::Deny, Action::Publish, "chat/ann")
            .await;
        for action in [Action::History, Action::Subscribe, Action::All] {
            let deny = node.add_rule(Effect::Deny, action, "chat/+").await;
            ann.comes_to_see("chat/ann", DENIED).await;
            assert_eq!(root.visible("chat/ann").await, "1 2");
            node.remove_rule(deny).await;
            ann.comes_to_see("chat/ann", "1 2").await;
        }
        node.remove_rule(allow).await;
        ann.comes_to_see("chat/ann", DENIED).await;
        assert_eq!(
            root.read("chat/ann", json!({})).await["messages"][0]["sender"],
            "root"
        );
    }
}

#[tokio::test]
async fn a_membership_grants_history_from_the_join_or_all_or_none() {
    let (node, mut root) = with_users().await;
    node.allow("open/#").await;
    let set = async |filter: &'static str, history: Option<VisibleHistory>| {
        let change = MembershipChange {
            user: Text::from_static("ann"),
            filter: TopicFilter::from_static(filter),
            options: history.map(|history| MembershipOptions {
                qos: QOS1,
                may_publish: false,
                history,
                receipts: false,
            }),
        };
        node.cluster
            .memberships
            .change(&[change.into()], Duration::from_secs(60))
            .await
            .unwrap();
    };
    let connect = async |version| {
        let greeting = Greeting {
            version,
            ..Greeting::user("ann", "ann")
        };
        TestClient::greet(node.address, "phone", greeting).await.0
    };
    root.say_all("chat/g/a", "1 2").await;
    set("chat/g/#", Some(VisibleHistory::Joined)).await;
    root.say_all("chat/g/a", "3 4").await;
    for version in VERSIONS {
        let mut ann = connect(version).await;
        assert_eq!(ann.visible("chat/g/a").await, "3 4");
        assert_eq!(ann.read("chat/g/a", json!({"from": 0})).await["gap"], false);
        assert_eq!(ann.visible("chat/h").await, DENIED);
        for (history, expected) in [
            (VisibleHistory::All, "1 2 3 4"),
            (VisibleHistory::None, DENIED),
            (VisibleHistory::Joined, "3 4"),
        ] {
            set("chat/g/#", Some(history)).await;
            assert_eq!(ann.visible("chat/g/a").await, expected);
        }
    }
    let mut ann = connect(VERSIONS[1]).await;
    // Of two memberships, the earlier join counts.
    set("chat/g/a", Some(VisibleHistory::Joined)).await;
    assert_eq!(ann.visible("chat/g/a").await, "3 4");
    set("chat/g/#", None).await;
    assert_eq!(ann.visible("chat/g/a").await, "");
    let deny = node.add_rule(Effect::Deny, Action::History, "chat/#").await;
    ann.comes_to_see("chat/g/a", DENIED).await;
    node.remove_rule(deny).await;
    ann.comes_to_see("chat/g/a", "").await;
    set("chat/g/a", None).await;
    assert_eq!(ann.visible("chat/g/a").await, DENIED);
}

#[tokio::test]
async fn a_token_grants_its_periods() {
    let (node, _dir) = with_tokens().await;
    node.keep("chat/#", 3600).await;
    let (mut writer, _) = TestClient::greet(node.address, "writer", ann(r#""acl":null"#)).await;
    for word in ["1", "2", "3", "4", "5"] {
        writer.say_all("chat/a", word).await;
        tokio::time::sleep(Duration::from_millis(3)).await;
    }
    let all = writer.read("chat/a", json!({"from": 0})).await;
    let at = |index: usize| all["messages"][index]["published_ms"].as_f64().unwrap() / 1000.0;
    let rule =
        |from, until| json!({"action": "history", "topic": "chat/+", "from": from, "until": until});
    for (acl, expected) in [
        (json!([{"topic": "#"}]), DENIED),
        (json!([rule(None, None)]), "1 2 3 4 5"),
        (json!([rule(Some(at(1)), Some(at(3)))]), "2 3"),
        (
            json!([rule(None, Some(at(1))), rule(Some(at(3)), None)]),
            "1 4 5",
        ),
        (
            json!([rule(None, None), {"permission": "deny", "action": "sub", "topic": "chat/a"}]),
            DENIED,
        ),
    ] {
        for version in VERSIONS {
            let greeting = Greeting {
                version,
                ..ann(&format!(r#""acl":{acl}"#))
            };
            let (mut reader, _) = TestClient::greet(node.address, "reader", greeting).await;
            assert_eq!(reader.visible("chat/a").await, expected, "{acl}");
        }
    }
}

#[tokio::test]
async fn the_http_authenticator_grants_it_too() {
    let url = format!("http://{}/", echoing_authenticator().await);
    let node = with_history(|config| config.auth.http_url = Some(url)).await;
    let acl = r#""acl":[{"topic":"chat/+"},{"action":"history","topic":"chat/a"},{"action":"history","topic":"chat/b","until":1}]"#;
    let (mut ann, _) = TestClient::greet(node.address, "phone", Greeting::user("ann", acl)).await;
    for (topic, expected) in [("chat/a", "1"), ("chat/b", ""), ("chat/c", DENIED)] {
        ann.say_all(topic, "1").await;
        assert_eq!(ann.visible(topic).await, expected);
    }
}

#[tokio::test]
async fn a_waiting_read_blocks_nothing_and_sees_a_revocation() {
    let node = with_history(|config| config.history.concurrent_reads = 1).await;
    let mut client = TestClient::connect(node.address, "client").await;
    client.say_all("chat/a", "secret").await;
    client.subscribe("chat/b", QOS1).await;
    // A read that is not polled again keeps the node's only slot.
    let (topic, query) = (TopicName::from_static("chat/a"), PageQuery::default());
    let read = || node.node.history().page(&topic, &query);
    let mut stalled = Box::pin(async {
        loop {
            read().await.unwrap();
        }
    });
    while tokio::time::timeout(Duration::from_secs(2), read())
        .await
        .is_ok()
    {
        assert!(futures::FutureExt::now_or_never(&mut stalled).is_none());
    }

    client.publish("$history/chat/a", QOS1, "").await;
    client.say_all("chat/b", "live").await;
    assert_eq!(client.next_payloads(1).await, ["live"]);
    node.allow("chat/b").await;
    // The connection follows the new ACL once it refuses a message.
    loop {
        client.send_publish("other", QOS1, "").await;
        if matches!(client.receive().await, Packet::PubAck(ack) if ack.reason.is_error()) {
            break;
        }
    }
    drop(stalled);
    assert_eq!(payloads(&client.next_json().await), DENIED);
}
