//! Every message that a client may have reaches it, whatever it said in CONNECT and SUBSCRIBE.

use std::collections::HashMap;
use std::num::{NonZeroU16, NonZeroU32};

use bytes::Bytes;
use magpie_codec::{
    Connect, ConnectProperties, MessageProperties, Packet, PacketId, ProtocolVersion, Publish, QoS,
    ReasonCode, RetainHandling, Subscribe, SubscriptionOptions, Text, TopicFilter, TopicName,
    Unsubscribe, Will,
};

use crate::client::{Greeting, TestClient, message, text};
use crate::node::TestNode;
use crate::retained::kept;
use crate::{ALL_QOS, until};

const V5: ProtocolVersion = ProtocolVersion::V5;
/// More than the test has messages.
const MANY: u32 = u32::MAX;

/// What is special about a subscriber. The others say nothing of it.
struct Case {
    name: &'static str,
    version: ProtocolVersion,
    connect: fn(&mut Connect),
    subscribe: fn(&mut Subscribe),
}

fn case(name: &'static str, connect: fn(&mut Connect), subscribe: fn(&mut Subscribe)) -> Case {
    Case {
        name,
        version: V5,
        connect,
        subscribe,
    }
}

/// A property of CONNECT.
fn hello(name: &'static str, connect: fn(&mut Connect)) -> Case {
    case(name, connect, |_| {})
}

/// An option or property of SUBSCRIBE.
fn wish(name: &'static str, subscribe: fn(&mut Subscribe)) -> Case {
    case(name, |_| {}, subscribe)
}

fn properties(connect: &mut Connect) -> &mut ConnectProperties {
    connect.properties.as_mut().unwrap()
}

fn options(subscribe: &mut Subscribe) -> &mut SubscriptionOptions {
    &mut subscribe.filters[0].1
}

fn pairs() -> Vec<(Text, Text)> {
    vec![(Text::from_static("name"), Text::from_static("value")); 3]
}

fn will() -> Option<Box<Will>> {
    Some(Box::new(Will {
        topic: TopicName::from_static("somewhere/else"),
        payload: Bytes::from_static(b"gone"),
        qos: QoS::ExactlyOnce,
        retain: true,
        delay_interval_s: 1,
        properties: Some(Box::new(MessageProperties {
            content_type: Some(Text::from_static("text/plain")),
            user_properties: pairs(),
            ..MessageProperties::default()
        })),
    }))
}

/// Authentication Method and Data have tests of their own.
fn cases() -> Vec<Case> {
    let of_version = |name, version| Case {
        version,
        ..hello(name, |_| {})
    };
    vec![
        hello("nothing", |_| {}),
        of_version("version 3.1", ProtocolVersion::V3_1),
        of_version("version 3.1.1", ProtocolVersion::V3_1_1),
        hello("no session", |it| {
            properties(it).session_expiry_interval_s = 0;
        }),
        hello("a session for ever", |it| {
            properties(it).session_expiry_interval_s = u32::MAX;
        }),
        hello("no Keep Alive", |it| it.keep_alive_s = 0),
        hello("a will", |it| it.will = will()),
        hello("Receive Maximum", |it| {
            properties(it).receive_maximum = NonZeroU16::new(1);
        }),
        hello("Maximum Packet Size", |it| {
            properties(it).maximum_packet_size = NonZeroU32::new(200);
        }),
        hello("the largest Maximum Packet Size", |it| {
            properties(it).maximum_packet_size = NonZeroU32::new(MANY);
        }),
        hello("Topic Alias Maximum", |it| {
            properties(it).topic_alias_maximum = 2;
        }),
        hello("Request Response Information", |it| {
            properties(it).request_response_information = true;
        }),
        hello("Request Problem Information", |it| {
            properties(it).request_problem_information = false;
        }),
        hello("User Properties", |it| {
            properties(it).user_properties = pairs();
        }),
        wish("No Local", |it| options(it).no_local = true),
        wish("Retain As Published", |it| {
            options(it).retain_as_published = true;
        }),
        wish("Retain Handling 1", |it| {
            options(it).retain_handling = RetainHandling::SendIfNew;
        }),
        wish("Retain Handling 2", |it| {
            options(it).retain_handling = RetainHandling::DoNotSend;
        }),
        wish("Subscription Identifier", |it| {
            it.subscription_id = Some(268_435_455);
        }),
        wish("User Properties of SUBSCRIBE", |it| {
            it.user_properties = pairs();
        }),
        wish("a share group", |it| {
            let filter = format!("$share/group/{}", it.filters[0].0);
            it.filters[0].0 = TopicFilter::try_from(filter).unwrap();
        }),
        case(
            "everything",
            |it| {
                it.will = will();
                let properties = properties(it);
                properties.receive_maximum = NonZeroU16::new(2);
                properties.maximum_packet_size = NonZeroU32::new(300);
                properties.topic_alias_maximum = 1;
                properties.request_response_information = true;
                properties.request_problem_information = false;
                properties.user_properties = pairs();
            },
            |it| {
                it.subscription_id = Some(1);
                it.user_properties = pairs();
                let options = options(it);
                options.no_local = true;
                options.retain_as_published = true;
                options.retain_handling = RetainHandling::SendIfNew;
            },
        ),
    ]
}

/// What a subscriber is to get, and gets: payload, QoS, RETAIN and Subscription Identifiers.
type Got = (String, QoS, bool, Vec<u32>);

/// A subscriber that knows topic aliases.
struct Reader {
    client: TestClient,
    topics: HashMap<NonZeroU16, TopicName>,
}

impl Reader {
    /// The next messages, in any order: between topics there is none.
    async fn next(&mut self, count: usize) -> Vec<Got> {
        let mut came = Vec::new();
        while came.len() < count {
            let publish = self.client.next().await;
            if let (Some(alias), Some(topic)) = (publish.topic_alias, &publish.topic) {
                self.topics.insert(alias, topic.clone());
            }
            let by_alias = publish.topic_alias.and_then(|it| self.topics.get(&it));
            let topic = publish.topic.as_ref().or(by_alias).unwrap();
            let text = text(&publish);
            assert!(
                topic.as_str().ends_with(&text[text.len() - 2..]),
                "{topic:?}"
            );
            let ids = publish.subscription_ids.to_vec();
            came.push((text, publish.qos, publish.retain, ids));
        }
        came.sort();
        came
    }
}

/// One message at each QoS, as what there is to be known of its topic from then on.
async fn publish(writer: &mut TestClient, topics: &str, what: &str) {
    for (number, qos) in ALL_QOS.into_iter().enumerate() {
        let payload = format!("{what} /{number}");
        writer
            .put(Publish {
                retain: true,
                ..message(&format!("{topics}/{number}"), qos, payload)
            })
            .await;
    }
}

async fn check(node: &TestNode, writer: &mut TestClient, topics: &str, case: &Case, granted: QoS) {
    let Case { name, version, .. } = case;
    publish(writer, topics, "retained").await;
    kept(node, &format!("{topics}/0"), Some("retained /0")).await;

    let mut subscribe = Subscribe {
        packet_id: PacketId::new(65_535).unwrap(),
        subscription_id: None,
        user_properties: Vec::new(),
        filters: vec![(
            TopicFilter::try_from(format!("{topics}/+")).unwrap(),
            SubscriptionOptions {
                qos: granted,
                ..SubscriptionOptions::default()
            },
        )],
    };
    (case.subscribe)(&mut subscribe);
    let (filter, options) = subscribe.filters[0].clone();
    let ids: Vec<u32> = subscribe.subscription_id.into_iter().collect();
    let expected = |what: &str, is_retained: bool| -> Vec<Got> {
        let of = |(number, qos): (usize, QoS)| {
            let payload = format!("{what} /{number}");
            (payload, qos.min(granted), is_retained, ids.clone())
        };
        ALL_QOS.into_iter().enumerate().map(of).collect()
    };

    let greeting = Greeting {
        version: *version,
        change: case.connect,
        ..Greeting::durable()
    };
    let (client, connack) = TestClient::greet(node.address, "reader", greeting.clone()).await;
    assert!(!connack.session_present, "{name}");
    let topics_known = HashMap::new();
    let mut reader = Reader {
        client,
        topics: topics_known,
    };
    let subscribe = Packet::Subscribe(subscribe);
    reader.client.send(&subscribe).await;
    let suback = reader.client.receive_answer().await;
    assert!(
        matches!(&suback, Packet::SubAck(it) if it.reasons == [ReasonCode::granted(granted)]),
        "{name}: {suback:?}"
    );

    if !filter.is_shared() && options.retain_handling != RetainHandling::DoNotSend {
        let came = reader.next(3).await;
        assert_eq!(came, expected("retained", true), "{name}, {granted:?}");
    }

    publish(writer, topics, "live").await;
    let came = reader.next(3).await;
    let is_retained = options.retain_as_published;
    assert_eq!(came, expected("live", is_retained), "{name}, {granted:?}");

    // When this is answered, the session knows that it has all retained messages.
    let unsubscribe = Unsubscribe {
        packet_id: PacketId::MIN,
        user_properties: Vec::new(),
        filters: vec![TopicFilter::from_static("nothing")],
    };
    reader.client.send(&Packet::Unsubscribe(unsubscribe)).await;
    reader.client.receive_answer().await;
    drop(reader);
    node.gone("reader").await;
    publish(writer, topics, "missed").await;
    let (client, connack) = TestClient::greet(node.address, "reader", greeting).await;
    let mut reader = Reader {
        client,
        topics: HashMap::new(),
    };
    let is_persistent = *name != "no session";
    // Version 3.1 has no place to say it.
    let is_told = is_persistent && *version != ProtocolVersion::V3_1;
    assert_eq!(connack.session_present, is_told, "{name}");
    if is_persistent {
        let mut waiting = expected("missed", is_retained);
        // For a share group waits what was published above QoS 0, whatever its members asked for.
        let waits = |(text, qos, ..): &Got| match filter.is_shared() {
            true => !text.ends_with("/0"),
            false => *qos > QoS::AtMostOnce,
        };
        waiting.retain(waits);
        let came = reader.next(waiting.len()).await;
        assert_eq!(came, waiting, "{name}, {granted:?}");
        until("a subscription that is in effect", || {
            node.node.totals().subscriptions == 1
        })
        .await;
    } else {
        let Packet::Subscribe(mut again) = subscribe else {
            unreachable!("it was made above");
        };
        again.filters[0].1.retain_handling = RetainHandling::DoNotSend;
        reader.client.send(&Packet::Subscribe(again)).await;
        reader.client.receive_answer().await;
    }
    publish(writer, topics, "back").await;
    let came = reader.next(3).await;
    assert_eq!(came, expected("back", is_retained), "{name}, {granted:?}");

    // Its session ends.
    let last = Greeting {
        clean_start: true,
        ..Greeting::default()
    };
    drop(TestClient::greet(node.address, "reader", last).await);
    drop(reader);
    node.gone("reader").await;
}

/// [MQTT-3.1.2-24], [MQTT-3.3.1-12], [MQTT-3.3.1-13], [MQTT-3.3.4-3], [MQTT-3.8.4-8]
#[tokio::test]
async fn each_gets_its_messages_whatever_it_asked_for() {
    let node = TestNode::start().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    for (number, case) in cases().iter().enumerate() {
        for granted in ALL_QOS {
            let topics = format!("{number}/{}", granted as u8);
            check(&node, &mut writer, &topics, case, granted).await;
        }
    }
}
