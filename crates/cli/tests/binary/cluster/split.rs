//! Nodes that ran alone, and are then given a common list of seeds.

use magpie_client::Client;
use magpie_codec::ProtocolVersion::V5;
use magpie_tests::{Cluster, Node, PATIENCE, until};
use tokio::time::timeout;

/// Waits until the body at `path` contains `text`.
#[track_caller]
pub(super) fn answers(node: &Node, path: &str, text: &str) {
    until(text, || {
        node.http
            .fetch(path)
            .is_some_and(|it| it.text.contains(text))
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_of_one_refuse_clients_until_the_split_is_resolved() {
    let mut cluster = Cluster::new(Cluster::CALM);
    for node in &mut cluster.nodes {
        let seeds = node.unset("seeds");
        node.start();
        node.kill();
        node.set("seeds", seeds);
    }
    // Seeds that are down are no obstacle.
    cluster.nodes[0].start();
    let mut early = cluster.nodes[0].client(V5).await;

    cluster.nodes[1].spawn();
    for node in &cluster.nodes[..2] {
        answers(node, "/readyz", "move their data directories away");
        assert!(Client::connect(node.options(V5)).await.is_err());
        answers(node, "/metrics", "magpie_foreign_seeds 1");
    }
    let ended = timeout(PATIENCE, early.next()).await;
    assert!(ended.expect("the client is disconnected").is_err());
    let message = r#"{"topic": "a", "payload": "b"}"#;
    let refusal = cluster.nodes[0].http.call("POST /publish", message).text;
    assert!(refusal.contains("another cluster"), "{refusal}");

    // The advice of the message.
    for node in &mut cluster.nodes[1..] {
        node.wipe();
    }
    cluster.start();
    for node in &cluster.nodes {
        answers(node, "/metrics", "magpie_members_reachable 3");
    }
    cluster.nodes[0].client(V5).await;
}
