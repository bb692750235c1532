//! Erasure as the readers of a partition see it. The tests of the binary search the disks.

use magpie_cluster::Fetch;
use magpie_codec::{TopicFilter, TopicName};
use magpie_state::{Erasure, PartitionId, Position};

use crate::node::{assert_committed, nodes_with, publish};

#[tokio::test]
async fn a_read_of_the_log_passes_over_erased_messages_without_a_gap() {
    let nodes = nodes_with(1, |config| config.partitions = 1).await;
    let (cluster, partition) = (&nodes[0].cluster, PartitionId(0));
    for topic in ["gone", "gone", "stays", "gone"] {
        assert_committed(&publish(&nodes[0], topic, topic).await);
    }
    let fetch = |bytes_max| Fetch {
        filters: vec![TopicFilter::from_static("#")],
        after: Position::START,
        bytes_max,
    };
    let all = cluster
        .queued
        .fetch(partition, &fetch(1000))
        .await
        .unwrap()
        .items;
    let positions: Vec<_> = all.iter().map(|it| it.position).collect();
    cluster
        .erasures
        .erase(Erasure::Topic(TopicName::from_static("gone")))
        .await
        .unwrap();
    for bytes_max in [1, 1000] {
        let page = cluster
            .queued
            .fetch(partition, &fetch(bytes_max))
            .await
            .unwrap();
        let found: Vec<_> = page.items.iter().map(|it| it.position).collect();
        assert_eq!((found, page.is_whole), (vec![positions[2]], true));
    }
    let by_position = cluster
        .queued
        .fetch_some_at(partition, &positions)
        .await
        .unwrap()
        .items;
    assert_eq!(
        Vec::from_iter(by_position.iter().map(|it| it.position)),
        [positions[2]]
    );
    let is_erased = all.iter().map(|it| {
        cluster
            .erasures
            .erased_by(partition, it.position, &it.message)
            .is_some()
    });
    assert_eq!(Vec::from_iter(is_erased), [true, true, false, true]);
}
