//! What the metrics and the sessions report of messages that a limit removes.

use magpie_client::Client;
use magpie_codec::{ProtocolVersion, QoS, Text};
use magpie_state::partition_of;
use magpie_tests::{Cluster, Node, PATIENCE, Settings, until, within};

const HASTY: Settings<'_> = &[
    ("partitions", "3"),
    ("cluster.log_retain", "1500ms"),
    ("cluster.message_hold_age", "1s"),
    ("cluster.outbox_bytes_max", "64KiB"),
];

#[tokio::test(flavor = "multi_thread")]
async fn a_loss_that_the_outbox_has_no_room_for_is_counted_as_untold() {
    let node = Node::new(HASTY).started();
    let mut options = node.options(ProtocolVersion::V5);
    options.client_id = Text::from_static("phone");
    options.clean_start = false;
    options.properties.session_expiry_interval_s = 600;
    let phone = Client::connect(options).await.unwrap();
    phone.subscribe("inbox/#", QoS::AtLeastOnce).await.unwrap();
    phone.disconnect().await.unwrap();

    let writer = node.client(ProtocolVersion::V5).await;
    let long = format!("inbox/{}", "x".repeat(20_000));
    for (topic, expected) in [("inbox/short", [1, 0]), (long.as_str(), [2, 1])] {
        let published = writer.publish(topic, "", QoS::AtLeastOnce, false, None);
        published.await.unwrap();
        let counters = [
            "magpie_messages_lost_total",
            "magpie_messages_lost_untold_total",
        ];
        within(PATIENCE, &format!("the counters are {expected:?}"), || {
            counters.map(|it| node.http.metric(it).unwrap_or(0)) == expected
        });
    }
}

/// A name that belongs to a partition which only this node holds.
fn name_on(node: &Node, prefix: &str) -> String {
    let status = node.ctl("status");
    let groups = status["groups"].as_array().unwrap().iter();
    let mut led = groups.filter(|it| it["leading"] == true);
    let partition = led.find_map(|it| it["group"].as_str()?.parse::<u16>().ok());
    let partition = partition.expect("each node leads a partition");
    let mut names = (0..).map(|number| format!("{prefix}{number}"));
    names.find(|it| partition_of(it, 3).0 == partition).unwrap()
}

#[test]
fn a_partition_that_has_missed_an_eviction_flags_its_sessions_when_it_returns() {
    let mut cluster = Cluster::new(&[
        ("partitions", "3"),
        ("replication_factor", "1"),
        ("cluster.log_retain", "1s"),
        ("cluster.message_hold_bytes", "16KiB"),
    ])
    .started();
    let nodes = &mut cluster.nodes;
    let [topic, other, writer, near, idle] =
        ["inbox", "other", "writer", "near", "idle"].map(|it| name_on(&nodes[0], it));
    let [far, bystander] = ["far", "bystander"].map(|it| name_on(&nodes[2], it));
    for (id, topic) in [
        (&near, &topic),
        (&far, &topic),
        (&idle, &other),
        (&bystander, &other),
    ] {
        nodes[0].prints(&format!("sub -q 1 -t {topic} -c -i {id} -E"));
    }
    nodes[2].stop();
    // The size of a log is sampled only every 256 KiB.
    nodes[0].write("payload", "x".repeat(300_000));
    for _ in 0..4 {
        nodes[0].prints(&format!("pub -q 1 -i {writer} -t {topic} -f payload"));
    }
    until("messages are lost", || {
        nodes[0].http.metric("magpie_messages_lost_total") > Some(0)
    });
    let has_loss = |node: &Node, id: &str| {
        let session = node.try_ctl(&format!("sessions show {id}"), "");
        session.ok()?["messages_lost"].as_bool()
    };
    assert_eq!(has_loss(&nodes[0], &near), Some(true));
    assert_eq!(has_loss(&nodes[0], &idle), Some(false));
    nodes[2].start();
    for id in [far, bystander] {
        until(&id, || has_loss(&nodes[0], &id) == Some(true));
    }
}
