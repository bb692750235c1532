//! What the metrics tell of messages that a limit removes.

use std::time::Duration;

use magpie_client::Client;
use magpie_codec::{ProtocolVersion, QoS, Text};
use tokio::time::{sleep, timeout};

use super::nodes::{Cluster, PATIENCE};

const HASTY: &[(&str, &str)] = &[
    ("MAGPIE_CLUSTER__LOG_RETAIN", "1500ms"),
    ("MAGPIE_CLUSTER__MESSAGE_HOLD_AGE", "1s"),
    ("MAGPIE_CLUSTER__OUTBOX_BYTES_MAX", "64KiB"),
    ("MAGPIE_CLUSTER__QUORUM_LOST_AFTER", "6s"),
    ("MAGPIE_CLUSTER__DOWN_AFTER", "30s"),
];

/// A counter, over all nodes and labels.
pub(super) async fn total(cluster: &Cluster, counter: &str) -> u64 {
    let mut total = 0;
    for node in &cluster.nodes {
        let metrics = node.http("GET /metrics", "").await;
        let series = metrics.lines().filter(|line| line.starts_with(counter));
        let values = series.map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap());
        total += values.sum::<u64>();
    }
    total
}

#[tokio::test(flavor = "multi_thread")]
async fn a_loss_that_the_outbox_has_no_room_for_is_counted_as_untold() {
    let cluster = Cluster::start_with(HASTY).await;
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
        let mut counted = [0; 2];
        let as_expected = async {
            while counted != expected {
                sleep(Duration::from_millis(200)).await;
                counted = [
                    total(&cluster, "magpie_messages_lost_total").await,
                    total(&cluster, "magpie_messages_lost_untold_total").await,
                ];
            }
        };
        let outcome = timeout(PATIENCE, as_expected).await;
        assert!(outcome.is_ok(), "{counted:?} are not {expected:?}");
    }
}
