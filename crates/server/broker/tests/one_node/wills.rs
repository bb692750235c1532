//! Wills: published when the partition of the client finds that they are due.

use std::num::NonZeroU16;
use std::time::{Duration, Instant};

use bytes::Bytes;
use magpie_broker::RatePolicy;
use magpie_codec::{
    Disconnect, DisconnectProperties, Packet, PacketId, ProtocolVersion, Publish, QoS, ReasonCode,
    TopicName, Will,
};

use crate::client::{Greeting, TestClient, message, text};
use crate::node::TestNode;

const QOS1: QoS = QoS::AtLeastOnce;

fn with_will(payload: &str, delay_s: u32) -> Greeting {
    let will = Will {
        topic: TopicName::from_static("will"),
        payload: Bytes::copy_from_slice(payload.as_bytes()),
        qos: QOS1,
        retain: false,
        delay_interval_s: delay_s,
        properties: None,
    };
    Greeting {
        will: Some(Box::new(will)),
        ..Greeting::durable()
    }
}

async fn reader(node: &TestNode) -> TestClient {
    let mut reader = TestClient::connect(node.address, "reader").await;
    reader.subscribe("will", QOS1).await;
    reader
}

async fn lost(node: &TestNode, greeting: Greeting) {
    let (client, _) = TestClient::greet(node.address, "phone", greeting).await;
    drop(client);
    node.gone("phone").await;
}

/// [MQTT-3.1.3-9]
#[tokio::test]
async fn a_will_waits_for_its_delay_and_is_cancelled_by_a_resume() {
    let node = TestNode::start().await;
    let mut reader = reader(&node).await;
    lost(&node, with_will("cancelled", 3)).await;
    // Back in time, with another one.
    let started = Instant::now();
    lost(&node, with_will("delayed", 2)).await;
    assert_eq!(text(&reader.next().await), "delayed");
    assert!(started.elapsed() >= Duration::from_secs(2));
    tokio::time::sleep(Duration::from_secs(3)).await;
    reader.hears_nothing().await;
    // The session is still there.
    TestClient::resume(node.address, "phone").await;
}

/// [MQTT-3.1.2-8]: with the end of the session, if that comes first.
#[tokio::test]
async fn a_clean_start_makes_a_delayed_will_due() {
    let node = TestNode::start().await;
    let mut reader = reader(&node).await;
    lost(&node, with_will("due", 600)).await;
    let clean = Greeting {
        clean_start: true,
        ..Greeting::default()
    };
    TestClient::greet(node.address, "phone", clean).await;
    assert_eq!(text(&reader.next().await), "due");
    let short = Greeting {
        expiry_s: 1,
        ..with_will("expired", 600)
    };
    lost(&node, short).await;
    assert_eq!(text(&reader.next().await), "expired");
}

/// [MQTT-3.1.2-10], [MQTT-3.14.4-3]
#[tokio::test]
async fn a_goodbye_discards_the_will_unless_it_asks_for_it() {
    let node = TestNode::start().await;
    let mut reader = reader(&node).await;
    let say = async |payload: &str, reason| {
        let (client, _) = TestClient::greet(node.address, "phone", with_will(payload, 0)).await;
        client.disconnect(reason, None).await;
    };
    say("discarded", ReasonCode::Success).await;
    say("asked for", ReasonCode::DisconnectWithWill).await;
    assert_eq!(text(&reader.next().await), "asked for");
    reader.hears_nothing().await;
}

#[tokio::test]
async fn a_will_without_delay_comes_with_a_takeover_and_with_a_kick() {
    let node = TestNode::start().await;
    let mut reader = reader(&node).await;
    let (mut older, _) = TestClient::greet(node.address, "phone", with_will("taken", 0)).await;
    let (mut newer, _) = TestClient::greet(node.address, "phone", with_will("kicked", 0)).await;
    assert_eq!(older.closed_with().await, ReasonCode::SessionTakenOver);
    assert_eq!(text(&reader.next().await), "taken");
    let phone = magpie_state::ClientId("phone".try_into().unwrap());
    assert!(node.node.kick(&phone));
    assert_eq!(newer.closed_with().await, ReasonCode::AdministrativeAction);
    assert_eq!(text(&reader.next().await), "kicked");
    // One with delay is cancelled by the connection that takes over.
    let (_, _) = TestClient::greet(node.address, "phone", with_will("delayed", 1)).await;
    let (_newer, _) = TestClient::greet(node.address, "phone", Greeting::durable()).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    reader.hears_nothing().await;
}

#[tokio::test]
async fn a_will_waits_for_a_session_that_is_away() {
    let node = TestNode::start().await;
    let mut friend = TestClient::begin(node.address, "friend").await;
    friend.subscribe("will", QOS1).await;
    drop(friend);
    node.gone("friend").await;
    lost(&node, with_will("gone", 0)).await;
    let mut friend = TestClient::resume(node.address, "friend").await;
    assert_eq!(text(&friend.next().await), "gone");
}

/// [MQTT-3.14.4-3]: also if the runtime reports the next CONNECT before the DISCONNECT. A node's thread can be preempted while it sends
/// CONNACK, and the kernel then holds the DISCONNECT back until that call returns.
#[tokio::test]
#[cfg_attr(target_os = "macos", ignore = "needs loopback to deliver at once")]
async fn a_disconnect_that_has_reached_the_kernel_discards_the_will() {
    let node = TestNode::start().await;
    let mut reader = reader(&node).await;
    let (old, _) = TestClient::greet(node.address, "phone", with_will("late", 0)).await;
    let mut new = TestClient::open(node.address).await;
    // The node accepts the socket meanwhile.
    reader.hears_nothing().await;
    let runtime_sees_connect = async {
        tokio::task::yield_now().await;
        old.disconnect(ReasonCode::Success, None).await;
    };
    let (connack, ()) = tokio::join!(new.say_connect("phone", None), runtime_sees_connect);
    assert_eq!(connack.reason, ReasonCode::Success);
    reader.hears_nothing().await;
}

/// How the node ends a connection that it has stopped reading.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Ending {
    Kick,
    Drain,
    Takeover,
    RateLimit,
}

fn large() -> Publish {
    message("held", QoS::AtMostOnce, vec![0xe0; 15_000])
}

/// A message that sets Topic Alias 1 to `topic`, or else uses that alias.
fn aliased(topic: Option<&'static str>) -> Publish {
    Publish {
        topic: topic.map(TopicName::from_static),
        topic_alias: NonZeroU16::new(1),
        ..message("unused", QoS::AtMostOnce, "")
    }
}

/// Sends `first`, a message that takes the budget of minutes, the `held` ones, and DISCONNECT.
/// Returns when the node has stopped reading.
async fn disconnect_behind(
    client: &mut TestClient,
    first: Option<Publish>,
    held: Vec<Publish>,
    disconnect: Disconnect,
) {
    let packets = (first
        .into_iter()
        .chain([large(), large()])
        .map(Packet::Publish))
    .chain([Packet::PingReq])
    .chain(held.into_iter().map(Packet::Publish))
    .chain([Packet::Disconnect(disconnect)]);
    client.send_all(packets).await;
    // This is the PINGRESP that overtakes the messages, or the DISCONNECT for the rate limit.
    client.receive().await;
}

/// [MQTT-3.14.4-3], also if the DISCONNECT is still in the socket. The will stays only if a PUBLISH
/// to its topic is discarded.
#[tokio::test]
#[cfg_attr(target_os = "macos", ignore = "needs loopback to deliver at once")]
async fn a_disconnect_behind_blocked_messages_counts_however_the_connection_ends() {
    use Ending::{Drain, Kick, RateLimit, Takeover};
    for ending in [Kick, Drain, Takeover, RateLimit] {
        let node = TestNode::start_with(|config| {
            config.session.max_packet_size.0 = 16_000;
            config.session.publish_bytes_rate.0 = 50;
            if ending == RateLimit {
                config.session.publish_rate_policy = RatePolicy::Disconnect;
            }
        })
        .await;
        let (normal, with_its_will) = (ReasonCode::Success, ReasonCode::DisconnectWithWill);
        let status = || Publish {
            packet_id: PacketId::new(1),
            ..message("will", QOS1, "offline")
        };
        let will_alias = || Some(aliased(Some("will")));
        let cases = [
            ("near", None, vec![], normal, None),
            ("far", None, vec![large(); 3], normal, Some(0)),
            (
                "realiased",
                will_alias(),
                vec![aliased(Some("other")), aliased(None)],
                normal,
                None,
            ),
            ("asked-for", None, vec![], with_its_will, None),
            ("discarded", None, vec![large(), status()], normal, None),
            (
                "aliased",
                will_alias(),
                vec![aliased(None)],
                normal,
                Some(0),
            ),
        ];
        // A drain closes every client, so the reader is offline meanwhile.
        let mut reader = TestClient::begin(node.address, "reader").await;
        reader.subscribe("will", QOS1).await;
        reader.disconnect(normal, None).await;
        let mut clients = Vec::new();
        for (id, first, held, reason, session_expiry_interval_s) in cases.clone() {
            let (mut client, _) = TestClient::greet(node.address, id, with_will(id, 0)).await;
            let properties = Some(Box::new(DisconnectProperties {
                session_expiry_interval_s,
                ..DisconnectProperties::default()
            }));
            disconnect_behind(&mut client, first, held, Disconnect { reason, properties }).await;
            clients.push(client);
            if ending == Kick {
                assert!(
                    node.node
                        .kick(&magpie_state::ClientId(id.try_into().unwrap()))
                );
            }
        }
        if ending == Drain {
            let draining = node.node.drain(Duration::ZERO);
            let closing = clients.drain(..).map(async |mut it| it.closed_with().await);
            tokio::join!(draining, futures::future::join_all(closing));
            node.node.listen().unwrap();
        }
        let address = node.node.listening().mqtt.unwrap();
        for (id, .., expiry_s) in cases {
            let (_, connack) = TestClient::greet(address, id, Greeting::durable()).await;
            let is_kept = expiry_s.is_none();
            assert_eq!(connack.session_present, is_kept, "{ending:?}, {id}");
        }
        let mut reader = TestClient::resume(address, "reader").await;
        let mut wills = reader.next_payloads(3).await;
        wills.sort();
        assert_eq!(wills, ["aliased", "asked-for", "discarded"], "{ending:?}");
        reader.hears_nothing().await;
    }
}

/// The last message is discarded after it was decoded: it exceeds the rate, or follows a refusal.
#[tokio::test]
#[cfg_attr(target_os = "macos", ignore = "needs loopback to deliver at once")]
async fn a_will_replaces_a_last_message_that_is_read_but_not_processed() {
    let node = TestNode::start_with(|config| {
        config.session.topic_levels = 2;
        config.session.publish_bytes_rate.0 = 50;
        config.session.publish_rate_policy = RatePolicy::Disconnect;
    })
    .await;
    let mut reader = reader(&node).await;
    let long = "x".repeat(45);
    for (id, messages, expected) in [
        ("processed", &[("will", "offline")][..], "offline"),
        (
            "held-back",
            &[("a", ""), ("a/b/c", ""), ("will", "offline")],
            "held-back",
        ),
        ("too-fast", &[("a", &*long), ("will", &*long)], "too-fast"),
    ] {
        let greeting = Greeting {
            version: ProtocolVersion::V3_1_1,
            ..with_will(id, 0)
        };
        let (mut client, _) = TestClient::greet(node.address, id, greeting).await;
        let packets = (1..).zip(messages).map(|(number, (topic, payload))| {
            Packet::Publish(Publish {
                packet_id: PacketId::new(number),
                ..message(topic, QOS1, payload.to_string())
            })
        });
        let disconnect = Packet::Disconnect(Disconnect::default());
        client.send_all(packets.chain([disconnect])).await;
        assert_eq!(text(&reader.next().await), expected);
    }
    reader.hears_nothing().await;
}
