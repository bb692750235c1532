//! The ACL in a token or in a response of the HTTP authenticator is enforced as it is written.

use std::net::SocketAddr;

use bytes::Bytes;
use magpie_codec::{
    Packet, PacketId, Publish, QoS, ReasonCode, SubscriptionOptions, TopicName, Will,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::ALL_QOS;
use crate::authentication::{now_s, token, with_tokens};
use crate::client::{Greeting, TestClient, message};
use crate::node::TestNode;

/// The user `ann`, with these further claims.
pub(crate) fn ann(claims: &str) -> Greeting {
    let claims = format!(r#"{{"sub":"ann","exp":{},{claims}}}"#, now_s() + 600);
    Greeting::user("ann", &token(&claims))
}

/// An ACL that allows everything but what a deny with these fields matches.
fn denying(fields: &str) -> String {
    format!(r##""acl":[{{"topic":"#"}},{{"permission":"deny",{fields}}}]"##)
}

async fn connect(node: &TestNode, id: &str, claims: &str) -> TestClient {
    TestClient::greet(node.address, id, ann(claims)).await.0
}

/// A client that receives every message.
async fn watcher(node: &TestNode) -> TestClient {
    let mut watcher = connect(node, "watcher", r#""acl":null"#).await;
    watcher.subscribe("#", QoS::AtLeastOnce).await;
    watcher
}

async fn may_subscribe(client: &mut TestClient, filter: &str, qos: QoS) -> bool {
    let options = SubscriptionOptions {
        qos,
        ..SubscriptionOptions::default()
    };
    let reason = client.say_subscribe(&[filter], options).await.reasons[0];
    assert!([ReasonCode::granted(qos), ReasonCode::NotAuthorized].contains(&reason));
    reason != ReasonCode::NotAuthorized
}

/// Publishes, and checks the acknowledgement. An allowed message must be the next one that the watcher receives.
async fn check_publish(
    client: &mut TestClient,
    watcher: &mut TestClient,
    publish: Publish,
    is_allowed: bool,
) {
    if is_allowed {
        client.put(publish.clone()).await;
        let received = watcher.next().await;
        return assert_eq!(
            (received.topic, received.payload),
            (publish.topic, publish.payload)
        );
    }
    let packet_id = PacketId::new(7).filter(|_| publish.qos != QoS::AtMostOnce);
    client
        .send(&Packet::Publish(Publish {
            packet_id,
            ..publish
        }))
        .await;
    if packet_id.is_some() {
        let (Packet::PubAck(ack) | Packet::PubRec(ack)) = client.receive_answer().await else {
            panic!("not an acknowledgement");
        };
        assert_eq!(ack.reason, ReasonCode::NotAuthorized);
    }
}

#[tokio::test]
async fn a_rule_with_an_unknown_field_refuses_the_client() {
    let (node, _dir) = with_tokens().await;
    let greeting = ann(r#""acl":[{"access":"deny","topic":"s"}]"#);
    let (_, connack) = TestClient::try_greet(node.address, "phone", greeting).await;
    assert_eq!(connack.reason, ReasonCode::BadUserNameOrPassword);
}

#[tokio::test]
async fn a_queue_needs_the_permission_for_its_filter() {
    let (node, _dir) = with_tokens().await;
    for (rules, is_allowed) in [
        (r#"{"topic":"$queue/#"}"#, false),
        (r#"{"topic":"eq $queue/jobs"}"#, false),
        (r#"{"topic":"$queue/#"},{"topic":"jobs","qos":0}"#, false),
        (r#"{"topic":"jobs"}"#, true),
    ] {
        let mut worker = connect(&node, "worker", &format!(r#""acl":[{rules}]"#)).await;
        let is_granted = may_subscribe(&mut worker, "$queue/jobs", QoS::AtLeastOnce).await;
        assert_eq!(is_granted, is_allowed, "{rules}");
        let has_subscribed = worker.unsubscribe("$queue/jobs").await == ReasonCode::Success;
        assert_eq!(has_subscribed, is_allowed, "{rules}");
    }
}

#[tokio::test]
async fn a_deny_with_eq_or_a_placeholder_denies() {
    let (node, _dir) = with_tokens().await;
    let mut watcher = watcher(&node).await;
    for (rule, topic) in [
        ("eq s", "s"),
        ("s/${username}", "s/ann"),
        ("s/${clientid}", "s/phone"),
    ] {
        let mut phone = connect(&node, "phone", &denying(&format!(r#""topic":"{rule}""#))).await;
        for (topic, is_allowed) in [(topic, false), ("s/other", true)] {
            let publish = message(topic, QoS::AtLeastOnce, "x");
            check_publish(&mut phone, &mut watcher, publish, is_allowed).await;
            assert_eq!(
                may_subscribe(&mut phone, topic, QoS::AtLeastOnce).await,
                is_allowed
            );
        }
        for filter in ["#".to_owned(), format!("$share/g/{topic}")] {
            assert!(!may_subscribe(&mut phone, &filter, QoS::AtLeastOnce).await);
        }
    }
    watcher.hears_nothing().await;
}

#[tokio::test]
async fn qos_and_retain_conditions_hold_for_publish_will_and_subscribe() {
    let (node, _dir) = with_tokens().await;
    let mut watcher = watcher(&node).await;
    let rule = r#""topic":"s","qos":[0,2],"retain":false"#;
    for (acl, is_allow) in [
        (format!(r#""acl":[{{{rule}}}]"#), true),
        (denying(rule), false),
    ] {
        // One connection makes all checks, so that a cached result for the topic would show.
        let mut phone = connect(&node, "phone", &acl).await;
        for (qos, retain) in ALL_QOS
            .into_iter()
            .flat_map(|qos| [(qos, false), (qos, true)])
        {
            let is_allowed = (qos != QoS::AtLeastOnce && !retain) == is_allow;
            let publish = Publish {
                retain,
                ..message("s", qos, format!("{qos:?} {retain}"))
            };
            check_publish(&mut phone, &mut watcher, publish, is_allowed).await;
            let will = Will {
                topic: TopicName::try_from("s").unwrap(),
                payload: Bytes::from_static(b"gone"),
                qos,
                retain,
                delay_interval_s: 0,
                properties: None,
            };
            let greeting = Greeting {
                will: Some(Box::new(will)),
                ..ann(&acl)
            };
            let (mortal, connack) = TestClient::try_greet(node.address, "mortal", greeting).await;
            drop(mortal);
            if is_allowed {
                assert_eq!(connack.reason, ReasonCode::Success);
                assert_eq!(watcher.next().await.payload, "gone");
            } else {
                assert_eq!(connack.reason, ReasonCode::NotAuthorized);
            }
        }
        for qos in ALL_QOS {
            let is_allowed = (qos != QoS::AtLeastOnce) == is_allow;
            assert_eq!(may_subscribe(&mut phone, "s", qos).await, is_allowed);
        }
    }
    watcher.hears_nothing().await;
}

#[tokio::test]
async fn a_stored_subscription_is_checked_at_its_own_qos() {
    let (node, _dir) = with_tokens().await;
    let mut writer = connect(&node, "writer", r#""acl":null"#).await;
    let resume = async |acl: &str| {
        let greeting = Greeting {
            user: ann(acl).user,
            ..Greeting::durable()
        };
        TestClient::greet(node.address, "phone", greeting).await.0
    };
    let only = |qos: u8| format!(r#""acl":[{{"topic":"s","qos":{qos}}}]"#);
    resume(&only(1))
        .await
        .subscribe("s", QoS::AtLeastOnce)
        .await;
    // A suspended subscription is stored with QoS 0, which must not resume it the second time.
    for _ in 0..2 {
        let mut phone = resume(&only(0)).await;
        writer.publish("s", QoS::AtLeastOnce, "denied").await;
        phone.hears_nothing().await;
    }
    let mut phone = resume(&only(1)).await;
    writer.publish("s", QoS::AtLeastOnce, "allowed").await;
    assert_eq!(phone.next_unacknowledged().await.payload, "allowed");
    assert_eq!(resume(&only(1)).await.next().await.payload, "allowed");
    // The client can replace the suspended subscription by one that it is allowed.
    let mut phone = resume(&only(2)).await;
    phone.subscribe("s", QoS::ExactlyOnce).await;
    writer.publish("s", QoS::ExactlyOnce, "replaced").await;
    while phone.next().await.payload != "replaced" {}
}

#[tokio::test]
async fn the_object_form_denies_what_it_does_not_list() {
    let (node, _dir) = with_tokens().await;
    node.allow("#").await;
    let mut watcher = watcher(&node).await;
    let acl = r#""acl":{"pub":["up/${username}"],"sub":["down/#"]}"#;
    let mut phone = connect(&node, "phone", acl).await;
    for (topic, is_up) in [("down/x", false), ("up/ann", true)] {
        let publish = message(topic, QoS::AtLeastOnce, "x");
        check_publish(&mut phone, &mut watcher, publish, is_up).await;
        assert_eq!(
            may_subscribe(&mut phone, topic, QoS::AtLeastOnce).await,
            !is_up
        );
    }
}

#[tokio::test]
async fn placeholders_in_subscriptions_are_filled_in() {
    let (node, _dir) = with_tokens().await;
    let mut phone = connect(
        &node,
        "phone",
        r#""subscriptions":["u/%u","c/${clientid}"]"#,
    )
    .await;
    for topic in ["u/ann", "c/phone"] {
        phone.publish(topic, QoS::AtLeastOnce, topic).await;
        assert_eq!(phone.next().await.payload, topic);
    }
}

/// An HTTP authenticator that allows every client, with the ACL that the client sends as its password.
pub(crate) async fn echoing_authenticator() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            let mut request = Vec::new();
            while !request.ends_with(b"}") || !request.windows(10).any(|it| it == br#""username""#)
            {
                assert!(socket.read_buf(&mut request).await.unwrap() > 0);
            }
            let request = String::from_utf8(request).unwrap();
            let acl = &request[request.find(r#"\"acl"#).unwrap()..=request.rfind(']').unwrap()];
            let body = format!(r#"{{"result":"allow",{}}}"#, acl.replace('\\', ""));
            let response = format!(
                "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
            socket.write_all(response.as_bytes()).await.unwrap();
        }
    });
    address
}

#[tokio::test]
async fn the_http_authenticator_has_the_same_rules() {
    let url = format!("http://{}/", echoing_authenticator().await);
    let node = TestNode::start_with(|config| config.auth.http_url = Some(url)).await;
    let greet = |id, acl: &str| TestClient::try_greet(node.address, id, Greeting::user("ann", acl));
    let (_, connack) = greet("phone", r#""acl":[{"access":"deny","topic":"s"}]"#).await;
    assert_eq!(connack.reason, ReasonCode::ServerUnavailable);
    let (mut watcher, _) = greet("watcher", r#""acl":[{"topic":"eq s/#"}]"#).await;
    watcher.subscribe("s/#", QoS::AtLeastOnce).await;
    let (mut phone, _) = greet(
        "phone",
        &denying(r#""topic":"s/${username}","retain":true"#),
    )
    .await;
    for retain in [true, false] {
        let publish = Publish {
            retain,
            ..message("s/ann", QoS::AtLeastOnce, retain.to_string())
        };
        check_publish(&mut phone, &mut watcher, publish, !retain).await;
    }
}
