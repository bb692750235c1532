//! A session that has lost queued messages reports that in CONNACK, or else in its event.

use std::num::NonZeroU32;
use std::time::Duration;

use magpie_access::{Action, Change, Effect, Pattern, Rule, Who};
use magpie_codec::{Connect, MessageProperties, ProtocolVersion, QoS, ReasonCode, Text};
use magpie_state::ClientId;

use crate::client::{Greeting, TestClient, message, text};
use crate::node::TestNode;
use crate::retention::hasty;

const QOS1: QoS = QoS::AtLeastOnce;

impl TestNode {
    async fn until_flag_is(&self, id: &'static str, expected: bool) {
        let client = ClientId(Text::from_static(id));
        for _ in 0..600 {
            let session = self.cluster.inspector.session(&client).await.unwrap();
            if session.unwrap().has_loss == expected {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        panic!("the flag of {id} is not {expected}");
    }

    /// Resumes a session, and checks whether CONNACK reports a loss.
    async fn resume_as(&self, id: &str, greeting: Greeting, expected: bool) -> TestClient {
        let (client, connack) = TestClient::greet(self.address, id, greeting).await;
        assert!(connack.session_present);
        let mut properties = connack.properties.iter().flat_map(|it| &it.user_properties);
        let is_reported = properties.any(|it| (&*it.0, &*it.1) == ("magpie-lost", "true"));
        assert_eq!(is_reported, expected, "{id}");
        client
    }

    async fn resume_expecting(&self, id: &str, expected: bool) -> TestClient {
        self.resume_as(id, Greeting::durable(), expected).await
    }
}

fn allow_anonymous(config: &mut magpie_broker::Config) {
    config.listener.allow_anonymous = Some(true);
}

/// Publishes a large message that has expired when a limit meets it.
async fn publish_expired(writer: &mut TestClient, topic: &str) {
    let mut publish = message(topic, QOS1, vec![b'x'; 5000]);
    publish.properties = Some(Box::new(MessageProperties {
        expiry_interval_s: Some(0),
        ..MessageProperties::default()
    }));
    writer.put(publish).await;
}

#[tokio::test]
async fn a_loss_is_reported_until_the_client_acknowledges_a_message() {
    let limits = |cluster: &mut magpie_cluster::Config| {
        hasty(cluster);
        cluster.settings.get_mut().session_bytes_max.0 = 4096;
        cluster.settings.get_mut().events = true;
    };
    let node = TestNode::start_limited(limits, allow_anonymous).await;
    node.allow("#").await;
    node.allow_subscribing("$events/#").await;
    node.put_to_sleep("stale", &["stale"]).await;
    for id in ["phone", "old", "tiny"] {
        node.put_to_sleep(id, &["news"]).await;
    }
    let mut writer = TestClient::connect(node.address, "writer").await;
    publish_expired(&mut writer, "stale").await;
    writer.publish("news", QOS1, vec![b'x'; 5000]).await;
    for id in ["phone", "old", "tiny"] {
        node.until_flag_is(id, true).await;
    }
    node.resume_expecting("stale", false).await;

    // A client can send DISCONNECT without having read CONNACK.
    let phone = node.resume_expecting("phone", true).await;
    phone.disconnect(ReasonCode::Success, None).await;
    let mut phone = node.resume_expecting("phone", true).await;
    writer.publish("news", QOS1, "new").await;
    assert_eq!(text(&phone.next().await), "new");
    node.until_flag_is("phone", false).await;
    node.resume_expecting("phone", false).await;

    writer.subscribe("$events/presence/+", QOS1).await;
    let old = Greeting {
        version: ProtocolVersion::V3_1_1,
        ..Greeting::durable()
    };
    let tiny = Greeting {
        change: |connect: &mut Connect| {
            connect.properties.as_mut().unwrap().maximum_packet_size = NonZeroU32::new(24);
        },
        ..Greeting::durable()
    };
    for (id, greeting) in [("old", old), ("tiny", tiny)] {
        node.resume_as(id, greeting, false).await;
        let event = format!(r#"{{"client":"{id}","event":"connected","messages_lost":true}}"#);
        while !text(&writer.next().await).contains(&event) {}
        node.until_flag_is(id, false).await;
    }
}

#[tokio::test]
async fn a_limit_of_the_partition_is_reported_unless_the_message_has_expired() {
    let limits = |cluster: &mut magpie_cluster::Config| {
        hasty(cluster);
        cluster.settings.get_mut().message_hold_age = Duration::from_secs(1);
    };
    let node = TestNode::start_limited(limits, |_| {}).await;
    node.put_to_sleep("phone", &["news"]).await;
    node.put_to_sleep("worker", &["$share/workers/news"]).await;
    node.put_to_sleep("stale", &["stale"]).await;
    node.put_to_sleep("other", &["other"]).await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    publish_expired(&mut writer, "stale").await;
    writer.publish("news", QOS1, "old").await;
    for (id, expected) in [("phone", true), ("stale", false)] {
        node.lost_at_least(id, 1).await;
        node.resume_expecting(id, expected).await;
    }
    node.resume_expecting("worker", true).await;
    node.resume_expecting("other", false).await;
}

#[tokio::test]
async fn a_suspension_is_reported_if_it_takes_a_message_and_when_it_ends() {
    let node = TestNode::start_with(allow_anonymous).await;
    node.add_rule(Effect::Allow, Action::Publish, "#").await;
    let rule = node.allow_subscribing("#").await;
    for id in ["offline", "named", "connected"] {
        node.put_to_sleep(id, &["news"]).await;
    }
    node.put_to_sleep("quiet", &["quiet"]).await;
    let mut reader = TestClient::begin(node.address, "reader").await;
    reader.subscribe("news", QOS1).await;
    let mut connected = TestClient::resume(node.address, "connected").await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    writer.publish("news", QOS1, "queued").await;
    connected.next_unacknowledged().await;
    reader.next().await;
    reader.hears_nothing().await;

    let denial = Rule {
        effect: Effect::Deny,
        action: Action::Subscribe,
        who: Who::Client("named".into()),
        pattern: Pattern::try_from("#").unwrap(),
    };
    node.change(Change::AddRule { rule: denial }).await;
    node.until_flag_is("named", true).await;

    node.remove_rule(rule).await;
    for (id, mut client) in [("connected", connected), ("reader", reader)] {
        assert_eq!(client.closed_with().await, ReasonCode::NotAuthorized);
        drop(client);
        node.detached(id).await;
    }
    node.resume_expecting("offline", true).await;
    node.resume_expecting("quiet", false).await;
    node.until_flag_is("reader", false).await;
    node.until_flag_is("connected", true).await;

    writer.publish("news", QOS1, "missed").await;
    node.allow_subscribing("#").await;
    node.resume_expecting("reader", true).await;
}
