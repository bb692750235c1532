//! A subscription changes while messages are queued for it, and the connection ends before they are delivered.

use std::num::NonZeroU16;

use magpie_codec::{QoS, SubscriptionOptions};

use crate::client::{Greeting, TestClient, text};
use crate::node::TestNode;

const QOS0: QoS = QoS::AtMostOnce;
const QOS1: QoS = QoS::AtLeastOnce;

/// [MQTT-3.8.4-4]
#[tokio::test]
async fn queued_messages_come_under_the_options_of_their_time() {
    let node = TestNode::start().await;
    node.raised().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    for (id, changes) in [
        ("lowered", &[(QOS0, false)][..]),
        ("raised", &[(QOS0, false), (QOS1, false)]),
        ("local", &[(QOS1, true)]),
    ] {
        let one_at_a_time = Greeting {
            receive_maximum: NonZeroU16::new(1),
            ..Greeting::durable()
        };
        let (mut phone, _) = TestClient::greet(node.address, id, one_at_a_time).await;
        phone.subscribe(id, QOS1).await;
        for payload in ["1", "2", "3"] {
            phone.publish(id, QOS1, payload).await;
        }
        for &(qos, no_local) in changes {
            let options = SubscriptionOptions {
                qos,
                no_local,
                ..SubscriptionOptions::default()
            };
            phone.say_subscribe(&[id], options).await;
        }
        drop(phone);
        node.gone(id).await;
        let mut phone = TestClient::resume(node.address, id).await;
        for payload in ["1", "2", "3"] {
            let publish = phone.next().await;
            assert_eq!(
                (text(&publish).as_str(), publish.qos),
                (payload, QOS1),
                "{id}"
            );
        }
        writer.publish(id, QOS1, "new").await;
        let publish = phone.next().await;
        assert_eq!(
            (text(&publish).as_str(), publish.qos),
            ("new", changes[changes.len() - 1].0)
        );
    }
}
