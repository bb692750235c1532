//! One client id, one connection that can act, in the whole cluster; and what the end of a connection or a session causes is there before
//! anything else is.

use std::collections::HashSet;
use std::slice;
use std::time::{Duration, Instant};

use futures::future::join_all;
use magpie_client::{Client, Connection, Options};
use magpie_codec::{
    Ack, Connect, Packet, PacketId, ProtocolVersion, Publish, QoS, ReasonCode, Text, TopicFilter,
    TopicName, Will,
};
use magpie_tests::{Cluster, Node, PATIENCE, Settings, eventually};
use tokio::time::{sleep, timeout};

use super::probes::{next, reached};

/// Every node lacks a replica of some partitions.
pub(super) const ONE_REPLICA: Settings<'_> = &[
    ("cluster.heartbeat", "1s"),
    ("partitions", "3"),
    ("replication_factor", "1"),
];

/// After so long, a CONNACK waits no more for the other nodes to know of the session's subscriptions.
const ROUTES_WITHIN: Duration = Duration::from_millis(200);

/// A device whose retained will says that it is offline.
fn device(node: &Node, id: &str, will_qos: QoS) -> Options {
    let mut options = node.options(ProtocolVersion::V3_1_1);
    options.client_id = Text::try_from(id).unwrap();
    options.will = Some(Will {
        topic: TopicName::try_from(format!("devices/{id}").as_str()).unwrap(),
        payload: "offline".into(),
        qos: will_qos,
        retain: true,
        delay_interval_s: 0,
        properties: None,
    });
    options
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_that_comes_back_is_online_whatever_its_old_connection_says() {
    let cluster = Cluster::shared();
    let mut watchers = Vec::new();
    for node in &cluster.nodes {
        let watcher = node.client(ProtocolVersion::V3_1_1).await;
        let subscribed = watcher.subscribe("devices/+", QoS::AtLeastOnce).await;
        subscribed.unwrap();
        watchers.push(watcher);
    }
    reached(&cluster.nodes, &["devices/probe"], &mut watchers).await;
    let mut round = 0;
    for before in &cluster.nodes {
        for after in &cluster.nodes {
            for qos in [QoS::AtMostOnce, QoS::AtLeastOnce] {
                round += 1;
                let id = format!("device-{round}");
                let _half_dead = Client::connect(device(before, &id, qos)).await.unwrap();
                let back = Client::connect(device(after, &id, qos)).await.unwrap();
                let topic = format!("devices/{id}");
                let online = back.publish(topic.as_str(), "online", qos, true, None);
                online.await.unwrap();
                for watcher in &mut watchers {
                    for expected in ["offline", "online"] {
                        let got = timeout(PATIENCE, next(watcher)).await.unwrap();
                        let got = (got.topic.as_str(), &got.payload[..]);
                        assert_eq!(got, (topic.as_str(), expected.as_bytes()), "{qos:?}");
                    }
                }
                back.disconnect().await.unwrap();
            }
        }
    }
}

async fn open(node: &Node) -> Connection {
    let opening = Connection::open(("127.0.0.1", node.port), ProtocolVersion::V3_1_1);
    opening.await.unwrap()
}

/// Sends a CONNECT without waiting for its CONNACK.
async fn begin_connect(
    mut connection: Connection,
    id: &'static str,
    clean_start: bool,
) -> Connection {
    let connect = Packet::Connect(Box::new(Connect {
        version: ProtocolVersion::V3_1_1,
        is_bridge: false,
        client_id: Text::from_static(id),
        clean_start,
        keep_alive_s: 0,
        username: None,
        password: None,
        will: None,
        properties: None,
    }));
    connection.send(&connect).await.unwrap();
    connection
}

/// Reads a successful CONNACK.
async fn is_session_present(connection: &mut Connection) -> bool {
    match timeout(PATIENCE, connection.recv()).await.unwrap() {
        Ok(Some(Packet::ConnAck(it))) if it.reason == ReasonCode::Success => it.session_present,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(target_os = "macos", ignore = "needs TCP_INFO")]
async fn a_connect_that_is_abandoned_during_a_stall_has_no_effect() {
    let node = Node::anonymous();
    let connect = async |id, clean_start| begin_connect(open(&node).await, id, clean_start).await;
    // A load balancer may open its connection well before it has a CONNECT to send.
    let accepted = open(&node).await;
    assert!(!is_session_present(&mut connect("phone", false).await).await);

    node.freeze();
    sleep(Duration::from_secs(1)).await;
    let abandoned = (
        begin_connect(accepted, "phone", true).await,
        connect("phone", true).await,
    );
    let mut patient = connect("tablet", true).await;
    // The kernel counts in ticks, so exactly one second could appear shorter.
    sleep(Duration::from_millis(1100)).await;
    drop(abandoned);
    node.thaw();

    assert!(!is_session_present(&mut patient).await);
    let refused = r#"magpie_connections_refused_total{reason="abandoned"}"#;
    let is_refused = async || node.http.metric(refused) == Some(2);
    eventually(PATIENCE, "both CONNECTs are refused", is_refused).await;
    assert!(is_session_present(&mut connect("phone", false).await).await);
}

/// With several devices, some need no partition that the stalled node leads.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_stalls_briefly_delivers_the_will_before_a_qos0_message() {
    let cluster = Cluster::calm();
    let (node, stalled) = (&cluster.nodes[0], &cluster.nodes[2]);
    let mut watcher = stalled.client(ProtocolVersion::V3_1_1).await;
    let subscribed = watcher.subscribe("devices/+", QoS::AtLeastOnce).await;
    subscribed.unwrap();
    let watchers = slice::from_mut(&mut watcher);
    reached(&cluster.nodes, &["devices/probe"], watchers).await;
    let connect = async |id: &String| {
        let options = device(node, id, QoS::AtMostOnce);
        Client::connect(options).await.unwrap()
    };
    let ids: Vec<_> = (0..12).map(|number| format!("device-{number}")).collect();
    let _half_dead = join_all(ids.iter().map(connect)).await;

    stalled.freeze();
    let returning = join_all(ids.iter().map(async |id| {
        let (back, topic) = (connect(id).await, format!("devices/{id}"));
        let online = back.publish(topic.as_str(), "online", QoS::AtMostOnce, false, None);
        online.await.unwrap();
        back
    }));
    let thawing = async {
        sleep(Duration::from_millis(600)).await;
        stalled.thaw();
    };
    let _back = tokio::join!(returning, thawing);

    let mut seen = HashSet::new();
    for _ in 0..2 * ids.len() {
        let got = timeout(PATIENCE, next(&mut watcher)).await.unwrap();
        let is_first = seen.insert(got.topic.as_str().to_owned());
        let expected = if is_first { "offline" } else { "online" };
        assert_eq!(got.payload, expected, "{}", got.topic.as_str());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_will_that_a_stalled_node_does_not_confirm_is_counted_and_logged() {
    let settings = &[
        ("cluster.heartbeat", "1s"),
        ("partitions", "4"),
        ("cluster.will_wait", "100ms"),
    ];
    let cluster = Cluster::new(settings).started();
    let (node, stalled) = (&cluster.nodes[0], &cluster.nodes[2]);
    let ids: Vec<_> = (0..12).map(|number| format!("device-{number}")).collect();
    let connect = async |id: &String| {
        let options = device(node, id, QoS::AtMostOnce);
        Client::connect(options).await.unwrap()
    };
    let _half_dead = join_all(ids.iter().map(connect)).await;

    stalled.freeze();
    let warns = |node: &Node| node.process().log().contains("did not confirm a will");
    let thawing = async {
        eventually(PATIENCE, "a node warns", async || {
            cluster.nodes[..2].iter().any(warns)
        })
        .await;
        stalled.thaw();
    };
    let _back = tokio::join!(join_all(ids.iter().map(connect)), thawing);
    assert!(cluster.total("magpie_will_waits_failed_total") > 0);
}

/// Publishes at QoS 2 under packet id 1 on a new connection of one session, as a client that has lost its state does.
async fn publish_after_crash(node: &Node, topic: &str, payload: &'static str, completes: bool) {
    let mut connection = begin_connect(open(node).await, "sensor", false).await;
    is_session_present(&mut connection).await;
    let mut exchange = async |packet| {
        connection.send(&packet).await.unwrap();
        let answer = timeout(PATIENCE, connection.recv()).await;
        answer.unwrap().unwrap().unwrap()
    };
    let publish = Publish {
        dup: false,
        qos: QoS::ExactlyOnce,
        retain: false,
        packet_id: Some(PacketId::MIN),
        topic: Some(TopicName::try_from(topic).unwrap()),
        topic_alias: None,
        subscription_ids: Default::default(),
        properties: None,
        payload: payload.into(),
    };
    let ack = || Ack::new(PacketId::MIN, ReasonCode::Success);
    assert_eq!(
        exchange(Packet::Publish(publish)).await,
        Packet::PubRec(ack())
    );
    if completes {
        assert_eq!(
            exchange(Packet::PubRel(ack())).await,
            Packet::PubComp(ack())
        );
    }
}

/// [MQTT-4.3.3-12]
#[tokio::test(flavor = "multi_thread")]
async fn a_reused_packet_id_is_released_in_partitions_without_a_local_replica() {
    let cluster = Cluster::new(ONE_REPLICA).started();
    let node = &cluster.nodes[0];
    let mut reader = node.client(ProtocolVersion::V5).await;
    reader
        .subscribe("switch/+", QoS::ExactlyOnce)
        .await
        .unwrap();
    // The topics are spread over all partitions.
    for topic in (0..8).map(|number| format!("switch/{number}")) {
        publish_after_crash(node, &topic, "on", false).await;
        publish_after_crash(node, "other", "x", true).await;
        publish_after_crash(node, &topic, "on", true).await;
        publish_after_crash(node, &topic, "off", true).await;
        for expected in ["on", "on", "off"] {
            let got = timeout(PATIENCE, reader.next()).await.unwrap().unwrap();
            assert_eq!(got.payload, expected, "{topic}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_share_group_sees_wills_of_every_qos_once() {
    let cluster = Cluster::shared();
    let mut workers = Vec::new();
    for node in &cluster.nodes[..2] {
        let worker = node.client(ProtocolVersion::V5).await;
        let filter = "$share/workers/devices/dead/+";
        worker.subscribe(filter, QoS::AtLeastOnce).await.unwrap();
        workers.push(worker);
    }
    reached(&cluster.nodes, &["devices/dead/probe"], &mut workers).await;
    let mut round = 0;
    for node in &cluster.nodes {
        for qos in [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce] {
            round += 1;
            let id = format!("dead/{round}");
            let device = Client::connect(device(node, &id, qos)).await.unwrap();
            // Without DISCONNECT.
            drop(device);
            let [first, second] = &mut workers[..] else {
                panic!("two workers")
            };
            let got = async {
                tokio::select! {
                    got = next(first) => got,
                    got = next(second) => got,
                }
            };
            // The next one is that of the next device: each comes once.
            let got = timeout(PATIENCE, got).await.unwrap();
            assert_eq!(got.topic.as_str(), format!("devices/{id}"), "{qos:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_api_has_removed_is_gone_for_the_next_request_on_every_node() {
    let cluster = Cluster::shared();
    for round in 0..9 {
        let (deletes, asks) = (&cluster.nodes[round % 3], &cluster.nodes[round / 3]);
        let id = format!("phone-{round}");
        let mut options = deletes.options(ProtocolVersion::V5);
        options.client_id = Text::try_from(id.as_str()).unwrap();
        options.clean_start = false;
        options.properties.session_expiry_interval_s = 3600;
        let phone = Client::connect(options).await.unwrap();
        let retained = phone.publish(id.as_str(), "x", QoS::AtLeastOnce, true, None);
        retained.await.unwrap();

        for (list, asked) in [("clients", deletes), ("sessions", asks), ("retained", asks)] {
            asked.http.get(&format!("/{list}/{id}"));
            deletes
                .http
                .expect(&format!("DELETE /{list}/{id}"), "", 204);
            asked.http.expect(&format!("GET /{list}/{id}"), "", 404);
        }
        let listed = asks.http.get("/sessions").to_string();
        assert!(!listed.contains(&id), "{listed}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_that_goes_on_is_whole_on_every_node_when_its_client_is_told() {
    let cluster = Cluster::shared();
    let connect = async |node: &Node, name: &str| {
        let mut options = node.options(ProtocolVersion::V5);
        options.client_id = Text::try_from(name).unwrap();
        options.clean_start = false;
        options.properties.session_expiry_interval_s = 600;
        Client::connect(options).await.unwrap()
    };
    for round in 0..4 {
        for (at, node) in cluster.nodes.iter().enumerate() {
            let name = format!("round{round}/{at}");
            let away = connect(node, &name).await;
            let filters = [format!("{name}/kept"), format!("{name}/ended")];
            for filter in &filters {
                away.subscribe(&**filter, QoS::AtLeastOnce).await.unwrap();
            }
            away.disconnect().await.unwrap();
            let writer = connect(node, &format!("writer of {name}")).await;
            let other = &cluster.nodes[(at + 1) % cluster.nodes.len()];
            let asked = Instant::now();
            let mut back = connect(other, &name).await;
            assert!(back.connack().session_present);
            if asked.elapsed() >= ROUTES_WITHIN {
                // The machine stood still.
                let (node, back) = (slice::from_ref(node), slice::from_mut(&mut back));
                reached(node, &[&filters[0]], back).await;
            }
            writer
                .publish(&*filters[0], "x", QoS::AtMostOnce, false, None)
                .await
                .unwrap();
            let got = timeout(PATIENCE, next(&mut back)).await.unwrap();
            assert_eq!(&got.payload[..], b"x");
            // [MQTT-3.10.4-5]
            let ended = vec![TopicFilter::try_from(filters[1].clone()).unwrap()];
            let unsuback = back.unsubscribe(ended).await.unwrap();
            assert_eq!(unsuback.reasons, [ReasonCode::Success]);
        }
    }
}
