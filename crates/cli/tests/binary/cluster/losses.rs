//! What the metrics tell of messages that a limit removes.

use magpie_client::Client;
use magpie_codec::{ProtocolVersion, QoS, Text};
use magpie_tests::{Cluster, PATIENCE, Settings, within};

const HASTY: Settings<'_> = &[
    ("cluster.log_retain", "1500ms"),
    ("cluster.message_hold_age", "1s"),
    ("cluster.outbox_bytes_max", "64KiB"),
];

#[tokio::test(flavor = "multi_thread")]
async fn a_loss_that_the_outbox_has_no_room_for_is_counted_as_untold() {
    let cluster = Cluster::calm_with(HASTY);
    let mut options = cluster.nodes[0].options(ProtocolVersion::V5);
    options.client_id = Text::from_static("phone");
    options.clean_start = false;
    options.properties.session_expiry_interval_s = 600;
    let phone = Client::connect(options).await.unwrap();
    phone.subscribe("inbox/#", QoS::AtLeastOnce).await.unwrap();
    phone.disconnect().await.unwrap();

    let writer = cluster.nodes[0].client(ProtocolVersion::V5).await;
    let long = format!("inbox/{}", "x".repeat(20_000));
    for (topic, expected) in [("inbox/short", [1, 0]), (long.as_str(), [2, 1])] {
        let published = writer.publish(topic, "", QoS::AtLeastOnce, false, None);
        published.await.unwrap();
        let counters = [
            "magpie_messages_lost_total",
            "magpie_messages_lost_untold_total",
        ];
        within(PATIENCE, &format!("the counters are {expected:?}"), || {
            counters.map(|it| cluster.total(it)) == expected
        });
    }
}
