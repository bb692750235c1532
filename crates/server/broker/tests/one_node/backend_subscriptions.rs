//! Subscriptions that a client has without asking: made by the backend for all sessions of a user, or named by its token.

use std::time::Duration;

use magpie_broker::{Away, Outcome, SubscriptionChange, WantedOptions};
use magpie_codec::{QoS, ReasonCode, SubscriptionOptions, Text, TopicFilter};
use magpie_state::ClientId;

use crate::access::user;
use crate::authentication::{now_s, token, with_tokens};
use crate::client::{Greeting, TestClient, message, text};
use crate::node::TestNode;
use crate::retained::kept;

const QOS1: QoS = QoS::AtLeastOnce;

fn id(client: &str) -> ClientId {
    ClientId(Text::try_from(client).unwrap())
}

fn to_have(filter: &str) -> SubscriptionChange {
    SubscriptionChange {
        filter: TopicFilter::try_from(filter).unwrap(),
        wanted: Some(WantedOptions::default()),
    }
}

fn to_lose(filter: &str) -> SubscriptionChange {
    let wanted = None;
    SubscriptionChange {
        wanted,
        ..to_have(filter)
    }
}

fn durable(name: &'static str) -> Greeting {
    Greeting {
        user: Some((name, name.to_owned())),
        ..Greeting::durable()
    }
}

async fn with_ann() -> TestNode {
    let node = TestNode::start().await;
    node.set_user("ann", user("ann")).await;
    node.set_user("bob", user("bob")).await;
    node
}

/// Of a session whose connection has gone; the cluster may hear of it a moment later.
async fn away(node: &TestNode, client: &str, change: &SubscriptionChange) -> Away {
    let client = id(client);
    loop {
        let changed = node.node.change_away_subscription("ann", &client, change);
        match changed.await.unwrap() {
            Away::Connected(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            other => return other,
        }
    }
}

/// Bob retains "title" at QoS 0; gives his connection.
async fn retain_title(node: &TestNode, topic: &str) -> TestClient {
    let (mut bob, _) = TestClient::greet(node.address, "bob", durable("bob")).await;
    bob.put(magpie_codec::Publish {
        retain: true,
        ..message(topic, QoS::AtMostOnce, "title")
    })
    .await;
    kept(node, topic, Some("title")).await;
    bob
}

#[tokio::test]
async fn connected_clients_of_a_user_are_subscribed_and_nobody_else() {
    let node = with_ann().await;
    let (mut phone, _) = TestClient::greet(node.address, "phone", durable("ann")).await;
    let (mut page, _) = TestClient::greet(node.address, "page", Greeting::user("ann", "ann")).await;
    let (mut bob, _) = TestClient::greet(node.address, "bob", durable("bob")).await;
    bob.put(magpie_codec::Publish {
        retain: true,
        ..message("group/1", QOS1, "title")
    })
    .await;
    let have_changed = async |change| -> Vec<(ClientId, Outcome)> {
        node.node.change_subscription("ann", None, &change).await
    };
    let of_both = |outcome| vec![(id("page"), outcome), (id("phone"), outcome)];
    assert_eq!(have_changed(to_have("group/1")).await, of_both(Ok(true)));
    bob.publish("group/1", QOS1, "hello").await;
    for client in [&mut phone, &mut page] {
        assert_eq!(client.next_payloads(2).await, ["title", "hello"]);
    }
    assert_eq!(have_changed(to_have("group/1")).await, of_both(Ok(false)));
    phone.hears_nothing().await;

    // Its own word counts from then on.
    assert_eq!(phone.unsubscribe("group/1").await, ReasonCode::Success);
    page.subscribe("group/1", QoS::AtMostOnce).await;
    assert_eq!(page.next_payloads(1).await, ["title"]);
    bob.publish("group/1", QOS1, "again").await;
    assert_eq!(page.next().await.qos, QoS::AtMostOnce);
    phone.hears_nothing().await;
    let ended = vec![(id("page"), Ok(true)), (id("phone"), Ok(false))];
    assert_eq!(have_changed(to_lose("group/1")).await, ended);
    bob.publish("group/1", QOS1, "late").await;
    page.hears_nothing().await;
}

#[tokio::test]
async fn messages_wait_for_a_session_that_is_subscribed_while_it_is_away() {
    let node = with_ann().await;
    let (mut phone, _) = TestClient::greet(node.address, "phone", durable("ann")).await;
    phone.subscribe("own", QOS1).await;
    let to_group = to_have("group/+");
    let phone_id = id("phone");
    let connected = node
        .node
        .change_away_subscription("ann", &phone_id, &to_group);
    assert!(matches!(connected.await, Ok(Away::Connected(_))));
    phone.disconnect(ReasonCode::Success, None).await;
    node.gone("phone").await;
    let (mut bob, _) = TestClient::greet(node.address, "bob", durable("bob")).await;
    bob.publish("group/1", QOS1, "before").await;
    bob.put(magpie_codec::Publish {
        retain: true,
        ..message("group/title", QOS1, "title")
    })
    .await;
    let settled = |outcome| Away::Settled(outcome);
    assert_eq!(away(&node, "phone", &to_group).await, settled(Ok(true)));
    assert_eq!(away(&node, "phone", &to_group).await, settled(Ok(false)));
    bob.publish("group/1", QOS1, "after").await;
    bob.publish("own", QOS1, "own").await;
    let (mut phone, connack) = TestClient::greet(node.address, "phone", durable("ann")).await;
    assert!(connack.session_present);
    let mut waited = phone.next_payloads(3).await;
    assert_eq!(waited.remove(0), "title", "what is retained comes first");
    waited.sort();
    assert_eq!(waited, ["after", "own"]);
    phone.hears_nothing().await;

    // It is one of its own by now.
    bob.publish("group/1", QOS1, "live").await;
    assert_eq!(phone.next_payloads(1).await, ["live"]);
    phone.disconnect(ReasonCode::Success, None).await;
    node.gone("phone").await;
    let no_group = to_lose("group/+");
    assert_eq!(away(&node, "phone", &no_group).await, settled(Ok(true)));
    assert_eq!(away(&node, "phone", &no_group).await, settled(Ok(false)));
    bob.publish("group/1", QOS1, "gone").await;
    let (mut phone, _) = TestClient::greet(node.address, "phone", durable("ann")).await;
    phone.hears_nothing().await;
    assert_eq!(away(&node, "bob", &to_group).await, Away::Gone, "not hers");
    assert_eq!(away(&node, "nobody", &to_group).await, Away::Gone);
}

#[tokio::test]
async fn a_session_that_is_subscribed_while_it_is_away_gets_what_is_retained_at_qos_0() {
    let node = with_ann().await;
    let (phone, _) = TestClient::greet(node.address, "phone", durable("ann")).await;
    phone.disconnect(ReasonCode::Success, None).await;
    let mut bob = retain_title(&node, "group/title").await;
    let subscribed = away(&node, "phone", &to_have("group/+")).await;
    assert_eq!(subscribed, Away::Settled(Ok(true)));
    bob.publish("group/1", QOS1, "after").await;
    let (mut phone, _) = TestClient::greet(node.address, "phone", durable("ann")).await;
    let first = phone.next().await;
    assert_eq!((text(&first).as_str(), first.retain), ("title", true));
    assert_eq!(phone.next_payloads(1).await, ["after"]);
}

#[tokio::test]
async fn without_a_right_nobody_is_subscribed() {
    let node = with_ann().await;
    node.allow("group/#").await;
    let (phone, _) = TestClient::greet(node.address, "phone", durable("ann")).await;
    let denied = Err(ReasonCode::NotAuthorized);
    let secret = to_have("secret");
    let changed = node.node.change_subscription("ann", None, &secret);
    assert_eq!(changed.await, [(id("phone"), denied)]);
    phone.disconnect(ReasonCode::Success, None).await;
    node.gone("phone").await;
    let changed = away(&node, "phone", &secret).await;
    assert_eq!(changed, Away::Settled(denied));
    let group = away(&node, "phone", &to_have("group/1")).await;
    assert_eq!(group, Away::Settled(Ok(true)));
}

/// A client that lost the right to a filter, and has it again, gets its subscription back as it was.
#[tokio::test]
async fn one_that_rests_wakes_as_it_was() {
    let node = with_ann().await;
    node.allow("own").await;
    let rule = node.allow("group/#").await;
    let (mut phone, _) = TestClient::greet(node.address, "phone", durable("ann")).await;
    phone.subscribe("group/1", QoS::ExactlyOnce).await;
    node.remove_rule(rule).await;
    assert_eq!(phone.closed_with().await, ReasonCode::NotAuthorized);
    node.gone("phone").await;
    node.allow("group/#").await;
    retain_title(&node, "group/1").await;
    let group = to_have("group/1");
    assert_eq!(away(&node, "phone", &group).await, Away::Settled(Ok(true)));
    assert_eq!(away(&node, "phone", &group).await, Away::Settled(Ok(false)));
    let (mut phone, _) = TestClient::greet(node.address, "phone", durable("ann")).await;
    assert_eq!(phone.next_payloads(1).await, ["title"]);
    let stored = node.node.subscriptions(&id("phone")).unwrap();
    let stored: Vec<_> = stored.iter().map(|it| it.options.qos).collect();
    assert_eq!(stored, [QoS::ExactlyOnce]);
}

/// With this list of subscriptions.
fn with_list(list: &str) -> Greeting {
    let expires = now_s() + 600;
    let claims = format!(
        r#"{{"sub":"ann","exp":{expires},"acl":[{{"topic":"group/#"}}],"subscriptions":{list}}}"#
    );
    Greeting {
        user: Some(("ann", token(&claims))),
        ..Greeting::durable()
    }
}

#[tokio::test]
async fn a_token_names_what_each_session_is_to_have() {
    let (node, _dir) = with_tokens().await;
    let (mut writer, _) = TestClient::greet(node.address, "writer", with_list("[]")).await;
    writer
        .put(magpie_codec::Publish {
            retain: true,
            ..message("group/title", QOS1, "title")
        })
        .await;
    let list = r#"["group/+", {"filter": "group/2/x", "qos": 0}, "secret", {"odd": 1}]"#;
    for device in ["phone", "tablet"] {
        let (mut client, connack) = TestClient::greet(node.address, device, with_list(list)).await;
        assert!(!connack.session_present);
        // CONNACK has come: whatever is published from now on is for it.
        writer.publish("group/1", QOS1, "hello").await;
        writer.publish("group/2/x", QOS1, "x").await;
        let mut texts = Vec::new();
        for _ in 0..3 {
            let got = client.next().await;
            let is_x = text(&got) == "x";
            assert_eq!(got.qos, if is_x { QoS::AtMostOnce } else { QOS1 });
            texts.push(text(&got));
        }
        texts.sort();
        assert_eq!(texts, ["hello", "title", "x"]);

        // A session that goes on keeps what it has: its own choice of QoS, and what is not named any more.
        let options = SubscriptionOptions {
            qos: QoS::ExactlyOnce,
            ..SubscriptionOptions::default()
        };
        client.say_subscribe(&["group/2/x"], options).await;
        client.disconnect(ReasonCode::Success, None).await;
        node.gone(device).await;
        let list = r#"["group/2/x", "group/3/y"]"#;
        let (client, connack) = TestClient::greet(node.address, device, with_list(list)).await;
        assert!(connack.session_present);
        let mut filters = node.node.subscriptions(&id(device)).unwrap();
        filters.sort_by(|a, b| a.filter.cmp(&b.filter));
        let filters: Vec<_> = filters
            .iter()
            .map(|it| (&*it.filter, it.options.qos))
            .collect();
        let expected = [
            ("group/+", QOS1),
            ("group/2/x", QoS::ExactlyOnce),
            ("group/3/y", QOS1),
        ];
        assert_eq!(filters, expected);
        client.disconnect(ReasonCode::Success, Some(0)).await;
        node.gone(device).await;
    }
}
