//! Nodes that ran alone, and are then given a common list of seeds.

use std::time::Duration;

use magpie_client::Client;
use magpie_codec::ProtocolVersion::V5;
use tokio::time::{sleep, timeout};

use super::nodes::{Cluster, Node, PATIENCE};

/// Waits until the answer to a request contains `text`.
pub(super) async fn answers(node: &Node, request: &str, text: &str) {
    let asked = async {
        while !node.is_listening().await || !node.http(request, "").await.contains(text) {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(3 * PATIENCE, asked).await.expect(text);
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_of_one_refuse_clients_until_the_split_is_resolved() {
    let mut cluster = Cluster::stopped_after_running_alone().await;
    // Seeds that are down are no obstacle.
    cluster.nodes[0].start();
    answers(&cluster.nodes[0], "GET /readyz", "200 OK").await;
    let mut early = cluster.nodes[0].client(V5).await;

    cluster.nodes[1].start();
    for node in &cluster.nodes[..2] {
        answers(node, "GET /readyz", "move their data directories away").await;
        assert!(Client::connect(node.options(V5)).await.is_err());
        answers(node, "GET /metrics", "magpie_foreign_seeds 1").await;
    }
    let ended = timeout(PATIENCE, early.next()).await;
    assert!(ended.expect("the client is disconnected").is_err());
    let message = r#"{"topic": "a", "payload": "b"}"#;
    let refusal = cluster.nodes[0].http("POST /api/v1/publish", message).await;
    assert!(refusal.contains("another cluster"), "{refusal}");

    // The advice of the message.
    for node in &mut cluster.nodes[1..] {
        node.wipe();
        node.start();
    }
    cluster.wait_ready().await;
    for node in &cluster.nodes {
        answers(node, "GET /metrics", "magpie_members_reachable 3").await;
    }
    cluster.nodes[0].client(V5).await;
}
