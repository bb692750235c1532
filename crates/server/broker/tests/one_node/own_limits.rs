//! Limits of a user, in place of the configured ones.

use magpie_access::{Change, Limits};
use magpie_broker::RatePolicy;
use magpie_codec::{QoS, ReasonCode};

use crate::access::user;
use crate::authentication::{now_s, token, with_tokens_and};
use crate::client::{Greeting, TestClient};
use crate::node::TestNode;

/// Where the usual client may publish 5 messages per second, of 4 KiB.
async fn strict() -> TestNode {
    let node = TestNode::start_with(|config| {
        config.session.publish_rate = 5;
        config.session.publish_rate_policy = RatePolicy::Disconnect;
        config.session.max_packet_size = bytesize::ByteSize::kib(4);
    })
    .await;
    for name in ["ann", "backend"] {
        node.set_user(name, user(name)).await;
    }
    node
}

async fn set(node: &TestNode, name: &str, limits: Limits) {
    node.change(Change::SetLimits {
        name: name.to_owned(),
        limits,
    })
    .await;
}

/// Publishes more than the usual client may.
async fn is_held_back(client: &mut TestClient) -> bool {
    for _ in 0..50 {
        client.send_publish("a", QoS::AtMostOnce, "x").await;
    }
    client.send(&magpie_codec::Packet::PingReq).await;
    match client.try_receive().await {
        Some(magpie_codec::Packet::PingResp) => false,
        Some(magpie_codec::Packet::Disconnect(it)) => {
            assert_eq!(it.reason, ReasonCode::MessageRateTooHigh);
            true
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_reloaded_rate_applies_to_a_connected_client() {
    let node = TestNode::start().await;
    let mut client = TestClient::connect(node.address, "phone").await;
    assert!(!is_held_back(&mut client).await);
    let mut config = node.node.config().clone();
    config.session.publish_rate = 5;
    config.session.publish_rate_policy = RatePolicy::Disconnect;
    node.node.reconfigure(&config);
    assert!(is_held_back(&mut client).await);
}

/// It would come back with the same messages for ever.
#[tokio::test]
async fn who_publishes_too_fast_learns_what_was_taken_before_it_is_closed() {
    let node = strict().await;
    let greeting = Greeting::user("ann", "ann");
    let (mut ann, _) = TestClient::greet(node.address, "ann", greeting).await;
    for _ in 0..20 {
        ann.send_publish("a", QoS::AtLeastOnce, "x").await;
    }
    let mut taken = 0;
    loop {
        match ann.receive().await {
            magpie_codec::Packet::PubAck(_) => taken += 1,
            magpie_codec::Packet::Disconnect(it) => {
                assert_eq!(it.reason, ReasonCode::MessageRateTooHigh);
                break;
            }
            other => panic!("{other:?}"),
        }
    }
    assert!((5..20).contains(&taken), "{taken}");
}

#[tokio::test]
async fn a_new_connection_continues_the_budget_of_the_last() {
    let node = TestNode::start_with(|config| {
        config.session.publish_bytes_rate = bytesize::ByteSize::b(100);
    })
    .await;
    for name in ["ann", "ben"] {
        node.set_user(name, user(name)).await;
    }
    let connect = async |name, id| {
        TestClient::greet(node.address, id, Greeting::user(name, name))
            .await
            .0
    };
    // This spends the budget of several minutes.
    let mut first = connect("ann", "phone").await;
    first.publish("a", QoS::AtLeastOnce, vec![0; 50_000]).await;
    let mut ann = connect("ann", "phone").await;
    let mut ben = connect("ben", "tablet").await;
    ben.subscribe("a", QoS::AtLeastOnce).await;
    ann.send_publish("a", QoS::AtLeastOnce, "throttled").await;
    // The node has read the message when it answers the PINGREQ behind it.
    ann.send(&magpie_codec::Packet::PingReq).await;
    assert_eq!(ann.receive().await, magpie_codec::Packet::PingResp);
    ben.publish("a", QoS::AtLeastOnce, "free").await;
    assert_eq!(ben.next().await.payload, "free");
}

#[tokio::test]
async fn a_backend_is_exempt_and_the_others_are_not() {
    let node = strict().await;
    set(&node, "backend", Limits::EXEMPT).await;
    let greeting = Greeting::user("ann", "ann");
    let (mut ann, connack) = TestClient::greet(node.address, "ann", greeting.clone()).await;
    let size = connack.properties.unwrap().maximum_packet_size;
    assert_eq!(size.unwrap().get(), 4 << 10);
    assert!(is_held_back(&mut ann).await);

    let backend = Greeting::user("backend", "backend");
    let (mut backend, connack) = TestClient::greet(node.address, "backend", backend).await;
    let size = connack.properties.unwrap().maximum_packet_size;
    assert_eq!(size.unwrap().get(), 8 << 20);
    assert!(!is_held_back(&mut backend).await);
    backend
        .publish("a", QoS::AtLeastOnce, vec![7; 2 << 20])
        .await;

    // A change ends her connections, as one of the password does.
    let (mut ann, _) = TestClient::greet(node.address, "ann", greeting.clone()).await;
    let fast = Limits {
        publish_rate: Some(1000),
        user_sessions_max: Some(1),
        ..Limits::default()
    };
    set(&node, "ann", fast).await;
    assert_eq!(ann.closed_with().await, ReasonCode::NotAuthorized);
    node.gone("ann").await;
    let (mut ann, _) = TestClient::greet(node.address, "ann", greeting.clone()).await;
    assert!(!is_held_back(&mut ann).await);
    let (_, connack) = TestClient::try_greet(node.address, "second", greeting).await;
    assert_eq!(connack.reason, ReasonCode::QuotaExceeded);
}

#[tokio::test]
async fn a_token_has_limits_of_its_own() {
    let (node, _dir) = with_tokens_and(|config| {
        config.session.publish_rate_policy = RatePolicy::Disconnect;
    })
    .await;
    for (limits, is_slow) in [
        (r#"{"publish_rate": 5, "max_packet_size": 2048}"#, true),
        (r#""exempt""#, false),
        // The audit log tells that it cannot be read.
        (r#"{"rate": 5}"#, false),
    ] {
        let expires = now_s() + 600;
        let claims = format!(r#"{{"sub":"ann","exp":{expires},"limits":{limits}}}"#);
        let greeting = Greeting::user("ann", &token(&claims));
        let (mut client, connack) = TestClient::greet(node.address, "ann", greeting).await;
        let size = connack.properties.unwrap().maximum_packet_size;
        assert_eq!(size.unwrap().get() == 2048, is_slow);
        assert_eq!(is_held_back(&mut client).await, is_slow);
    }
}
