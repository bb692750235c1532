//! A token that is renewed on a live connection, by the method `JWT` [MQTT-4.12.1-1].

use std::time::Duration;

use bytes::Bytes;
use magpie_codec::{Auth, AuthProperties, ConnAck, Packet, QoS, ReasonCode, Text};

use crate::authentication::{now_s, token, with_tokens, with_tokens_and};
use crate::client::{Greeting, TestClient, text};
use crate::node::TestNode;

const METHOD: &str = "JWT";

fn claims(name: &str, lives_s: u64, groups: &str) -> String {
    let expires = now_s() + lives_s;
    token(&format!(
        r#"{{"sub":"{name}","exp":{expires},"acl":[{{"topic":"{groups}"}}],"subscriptions":["{groups}"]}}"#
    ))
}

/// It only listens, for longer than a keep alive on a slow machine.
async fn connect(node: &TestNode, method: &'static str, token: String) -> (TestClient, ConnAck) {
    let mut client = TestClient::open(node.address).await;
    let properties = magpie_codec::ConnectProperties {
        authentication_method: Some(Text::from_static(method)),
        authentication_data: Some(Bytes::from(token)),
        session_expiry_interval_s: 600,
        ..Default::default()
    };
    let connect = magpie_codec::Connect {
        version: magpie_codec::ProtocolVersion::V5,
        is_bridge: false,
        client_id: Text::from_static("phone"),
        clean_start: false,
        keep_alive_s: 0,
        username: None,
        password: None,
        will: None,
        properties: Some(Box::new(properties)),
    };
    client.send(&Packet::Connect(Box::new(connect))).await;
    match client.receive().await {
        Packet::ConnAck(connack) => (client, connack),
        other => panic!("not a CONNACK: {other:?}"),
    }
}

async fn renew(client: &mut TestClient, token: String) {
    let properties = AuthProperties {
        authentication_method: Text::from_static(METHOD),
        authentication_data: Some(Bytes::from(token)),
        reason_string: None,
        user_properties: Vec::new(),
    };
    let auth = Auth {
        reason: ReasonCode::ReAuthenticate,
        properties: Some(Box::new(properties)),
    };
    client.send(&Packet::Auth(auth)).await;
}

async fn renewed(client: &mut TestClient, token: String) {
    renew(client, token).await;
    match client.receive_answer().await {
        Packet::Auth(auth) => assert_eq!(auth.reason, ReasonCode::Success),
        other => panic!("not an AUTH: {other:?}"),
    }
}

#[tokio::test]
async fn a_renewed_token_brings_new_rights_and_a_new_end() {
    let (node, _dir) = with_tokens().await;
    let (mut phone, connack) = connect(&node, METHOD, claims("ann", 20, "a")).await;
    assert_eq!(connack.reason, ReasonCode::Success);
    let properties = connack.properties.unwrap();
    assert_eq!(properties.authentication_method.as_deref(), Some(METHOD));
    let info = &node.node.clients()[0];
    assert_eq!(
        (info.username.as_deref(), info.authenticated_by),
        (Some("ann"), "jwt")
    );
    let denied = phone.say_subscribe(&["b"], Default::default()).await;
    assert_eq!(denied.reasons, [ReasonCode::NotAuthorized]);
    renewed(&mut phone, claims("ann", 600, "+")).await;
    phone.subscribe("b", QoS::AtLeastOnce).await;
    phone.publish("b", QoS::AtLeastOnce, "x").await;
    assert_eq!(phone.next().await.payload, "x");
    // What the new token names comes by itself.
    let has_all = || {
        let client = magpie_state::ClientId(Text::from_static("phone"));
        let all = node.node.subscriptions(&client).unwrap();
        all.iter().any(|it| it.filter == "+")
    };
    crate::until("a subscription of the new token", has_all).await;
    // What it has ended since stays so.
    phone.unsubscribe("+").await;
    renewed(&mut phone, claims("ann", 600, "+")).await;
    phone.subscribe("c", QoS::AtLeastOnce).await;
    assert!(!has_all());

    // The end is that of the last token, also if it comes sooner.
    let expires = now_s() + 3;
    renewed(&mut phone, claims("ann", 3, "+")).await;
    assert_eq!(phone.closed_with().await, ReasonCode::NotAuthorized);
    assert!(now_s() >= expires);
}

#[tokio::test]
async fn the_old_end_does_not_count_any_more() {
    let (node, _dir) = with_tokens().await;
    let (mut phone, _) = connect(&node, METHOD, claims("ann", 10, "a")).await;
    let old_end = now_s() + 10;
    renewed(&mut phone, claims("ann", 600, "a")).await;
    while now_s() <= old_end + 1 {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    phone.send(&Packet::PingReq).await;
    assert_eq!(phone.receive().await, Packet::PingResp);
}

#[tokio::test]
async fn a_renewal_overtakes_throttled_publishes() {
    const COUNT: usize = 300;
    let (node, _dir) = with_tokens_and(|config| config.session.publish_rate = 100).await;
    let (mut phone, _) = connect(&node, METHOD, claims("ann", 600, "a")).await;
    for number in 0..COUNT {
        phone
            .send_publish("a", QoS::AtMostOnce, format!("{number:1000}"))
            .await;
    }
    renew(&mut phone, claims("ann", 600, "a")).await;
    let (mut numbers, mut before_auth) = (Vec::new(), None);
    while numbers.len() < COUNT || before_auth.is_none() {
        match phone.receive().await {
            Packet::Publish(it) => numbers.push(text(&it).trim().parse::<usize>().unwrap()),
            Packet::Auth(auth) => before_auth = Some((numbers.len(), auth.reason)),
            other => panic!("{other:?}"),
        }
    }
    assert!(numbers.into_iter().eq(0..COUNT));
    assert!(
        matches!(before_auth, Some((..COUNT, ReasonCode::Success))),
        "{before_auth:?}"
    );
}

#[tokio::test]
async fn what_does_not_renew_ends_the_connection() {
    let (node, _dir) = with_tokens().await;
    for wrong in [
        claims("eve", 600, "a"),
        token(r#"{"sub":"ann","exp":1}"#),
        "nonsense".to_owned(),
        // It takes the right to a subscription away, of which the client is told.
        claims("ann", 600, "b"),
    ] {
        let (mut phone, connack) = connect(&node, METHOD, claims("ann", 600, "a")).await;
        assert_eq!(connack.reason, ReasonCode::Success);
        renew(&mut phone, wrong).await;
        assert_eq!(phone.closed_with().await, ReasonCode::NotAuthorized);
        node.gone("phone").await;
    }
    for (method, token, reason) in [
        (
            METHOD,
            "nonsense".to_owned(),
            ReasonCode::BadUserNameOrPassword,
        ),
        (
            "jwt",
            claims("ann", 600, "a"),
            ReasonCode::BadAuthenticationMethod,
        ),
    ] {
        let (_, connack) = connect(&node, method, token).await;
        assert_eq!(connack.reason, reason);
    }
    // As a password it cannot be renewed [MQTT-4.12.0-7].
    let greeting = Greeting::user("ann", &claims("ann", 600, "a"));
    let (mut old, _) = TestClient::greet(node.address, "old", greeting).await;
    renew(&mut old, claims("ann", 600, "a")).await;
    assert_eq!(old.closed_with().await, ReasonCode::ProtocolError);

    let node = TestNode::start().await;
    let (_, connack) = connect(&node, METHOD, claims("ann", 600, "a")).await;
    assert_eq!(connack.reason, ReasonCode::BadAuthenticationMethod);
}
