//! The calls between nodes keep their names, and report the causes of their failures.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use magpie_archive::proto::HistoryReadRequest;
use magpie_rpc::CallError;
use magpie_state::NodeId;

use crate::node::{PATIENCE, nodes};

/// The list has the paths and batch names of 0.8.0, apart from Raft's generated service.
#[tokio::test]
async fn every_call_of_the_last_release_has_a_handler() {
    let nodes = nodes(1, &[]).await;
    let handlers = nodes[0].cluster.partitions.calls.handlers().unwrap();
    let served = BTreeSet::from_iter(handlers.names());
    let released = BTreeSet::from_iter(include_str!("released_calls.txt").lines());
    let missing = Vec::from_iter(released.difference(&served));
    assert!(missing.is_empty(), "{missing:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_call_has_its_cause_and_says_whether_it_was_sent() {
    let nodes = nodes(3, &[]).await;
    let [this, other] = [0, 1].map(|it| &nodes[it].cluster.partitions);
    let request = HistoryReadRequest {
        partition: u32::MAX,
        ..Default::default()
    };
    let call = |node, within| this.calls.node(node, request.clone(), within);

    // Concurrent calls to another node form a batch.
    for (node, count) in [(this, 1), (other, 1), (other, 5)] {
        for reply in join_all((0..count).map(|_| call(node.local.node, PATIENCE))).await {
            let error = reply.unwrap_err();
            assert!(matches!(error, CallError::Failed(_)), "{error:?}");
            assert_eq!(error.to_string(), "no such partition");
        }
    }

    let stranger = NodeId(77);
    for count in [1, 5] {
        for reply in join_all((0..count).map(|_| call(stranger, PATIENCE))).await {
            let error = reply.unwrap_err();
            assert!(!error.may_have_arrived(), "{error:?}");
            assert_eq!(error.to_string(), "the node's address is unknown");
        }
    }

    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    this.channels.move_to(stranger, address);
    let error = call(stranger, Duration::from_millis(100))
        .await
        .unwrap_err();
    assert!(matches!(error, CallError::Unknown(_)), "{error:?}");
}
