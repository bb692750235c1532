//! The order of a group's messages on a node that has no replica of their partition.

use std::cell::Cell;
use std::collections::HashSet;

use futures::future::join_all;
use magpie_client::{Acknowledge, Client};
use magpie_tests::{Cluster, PATIENCE};
use tokio::time::timeout;

use super::super::rights::connected;
use super::super::sessions::ONE_REPLICA;
use super::{QOS1, call_concurrently, close_cluster, device};

/// Enough topics to cover every partition.
const TOPICS: usize = 12;
const JOINS: usize = 6;

/// Returns the next message's topic and payload. Those of `open/#` stay unacknowledged.
async fn next(client: &mut Client) -> (String, String) {
    let message = timeout(PATIENCE, client.next()).await.unwrap().unwrap();
    let topic = message.topic.to_string();
    if !topic.starts_with("open/") {
        client.acknowledge(&message).await.unwrap();
    }
    (topic, String::from_utf8(message.payload.to_vec()).unwrap())
}

/// Receives until each of the `TOPICS` has brought `last`, and returns all messages.
async fn receive_until(client: &mut Client, last: &str) -> HashSet<(String, String)> {
    let (mut received, mut ended) = (HashSet::new(), 0);
    while ended < TOPICS {
        let (topic, text) = next(client).await;
        let is_last = text == last;
        ended += usize::from(received.insert((topic, text)) && is_last);
    }
    received
}

/// Unacknowledged older messages hold the session's floors below the joins, as a node's death before its next report does.
#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_session_delivers_nothing_that_a_filtered_tail_skipped_at_the_join() {
    let cluster = Cluster::new(ONE_REPLICA).started();
    let (here, there) = (&cluster.nodes[0], &cluster.nodes[1]);
    close_cluster(&cluster.nodes);
    let root = connected(there, "root", "root").await;
    let publish_all = async |prefix: &str, text: &str| {
        let topics: Vec<_> = (0..TOPICS).map(|it| format!("{prefix}/{it}")).collect();
        let publish = async |topic: &String| {
            let published = root.publish(topic.as_str(), text.to_owned(), QOS1, false, None);
            published.await.unwrap();
        };
        join_all(topics.iter().map(publish)).await;
    };
    let mut options = device(here, "phone");
    options.acknowledge = Acknowledge::ByHand;
    let mut phone = Client::connect(options.clone()).await.unwrap();
    phone.subscribe("open/#", QOS1).await.unwrap();
    publish_all("open", "unacknowledged").await;
    let mut received = receive_until(&mut phone, "unacknowledged").await;

    for group in (0..JOINS).map(|it| format!("g{it}")) {
        let is_joined = Cell::new(false);
        let joining = async {
            let request = format!("PUT /users/ann/memberships/{group}%2F%23");
            while call_concurrently(here, request.clone()).await.status == 503 {}
            is_joined.set(true);
        };
        let publishing = (0..4).map(async |writer| {
            for number in (0..).take_while(|_| !is_joined.get()) {
                publish_all(&group, &format!("{writer} {number}")).await;
            }
        });
        tokio::join!(joining, join_all(publishing));
        let last = format!("after the join of {group}");
        publish_all(&group, &last).await;
        received.extend(receive_until(&mut phone, &last).await);
    }
    phone.disconnect().await.unwrap();

    publish_all("g0", "while offline").await;
    let mut phone = Client::connect(options).await.unwrap();
    let mut late = receive_until(&mut phone, "while offline").await;
    late.retain(|it| it.1 != "while offline" && !received.contains(it));
    assert!(late.is_empty(), "{late:?}");
}
