//! Operator queries to all nodes.

use bytes::Bytes;
use tokio::time::timeout;

use crate::node::{PATIENCE, calm, nodes_with, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_queries_about_clients_skip_a_withdrawn_node() {
    let nodes = nodes_with(3, calm).await;
    let queries = &nodes[0].cluster.queries;
    let drained = &nodes[2].cluster;
    until("the withdrawal is known", async || {
        drained.health.hand_over(PATIENCE).await;
        timeout(PATIENCE, drained.withdraw()).await.unwrap();
        let replies = queries.ask_serving("any", Bytes::new()).await;
        replies.len() == 2 && replies.iter().all(|it| it.node != drained.node_id())
    })
    .await;
    assert_eq!(queries.ask_all("any", Bytes::new()).await.len(), 3);

    timeout(PATIENCE, drained.rejoin()).await.unwrap();
    assert_eq!(queries.ask_serving("any", Bytes::new()).await.len(), 3);
}
