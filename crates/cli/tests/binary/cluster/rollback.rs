//! A snapshot of a running node's volume is restored. These tests also suit a release binary.

use std::ops::Range;

use magpie_tests::{Cluster, Node, until};

const SESSION: &str = "sub -i phone -c -x 600 -q 1 -t chat/+";

/// A cluster with an offline session, whose second node has a snapshot of its data directory.
fn with_snapshot() -> Cluster {
    let cluster = Cluster::new(&[]).started();
    cluster.nodes[0].prints(&format!("{SESSION} -E"));
    cluster.nodes.iter().for_each(wait_synced);
    let node = &cluster.nodes[1];
    node.freeze();
    let copied = node.sh(&format!("cp -R {:?} snapshot", node.data_dir()));
    node.thaw();
    assert_eq!(copied.0, 0, "{copied:?}");
    cluster
}

fn roll_back(node: &mut Node) {
    node.wipe();
    std::fs::rename(node.path("snapshot"), node.data_dir()).unwrap();
}

fn wait_synced(node: &Node) {
    until("the node is synced", || {
        node.http
            .fetch("/syncedz")
            .is_some_and(|it| it.status == 200)
    });
}

fn publish(node: &Node, numbers: Range<u32>) {
    for number in numbers {
        node.prints(&format!("pub -q 1 -t chat/{number} -m {number}"));
    }
}

fn assert_queued(node: &Node, count: u32) {
    let received = node.prints(&format!("{SESSION} -C {count} -W 60"));
    let mut numbers: Vec<u32> = received.lines().map(|it| it.parse().unwrap()).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..count));
}

/// The simulation checks that the follower then replaces another node without a loss.
#[test]
fn a_rolled_back_follower_raises_an_alarm_and_catches_up() {
    let mut cluster = with_snapshot();
    let [a, b, _] = &mut cluster.nodes;
    publish(a, 0..10);
    roll_back(b);
    b.start();
    wait_synced(b);
    assert!(b.has_alarm("replica_rolled_back"));
}

#[test]
fn the_intact_node_stops_and_a_restore_keeps_its_messages() {
    let mut cluster = with_snapshot();
    let [a, b, c] = &mut cluster.nodes;
    c.kill();
    publish(a, 0..10);
    a.kill();
    roll_back(b);
    c.spawn();
    b.start();
    publish(b, 100..120);
    for _ in 0..2 {
        let process = a.spawn();
        process.wait_for("disk was rolled back");
        assert_eq!(process.end(), Some(71));
        b.kill();
        c.kill();
    }
    a.kill();
    let old = cluster.nodes.each_ref().map(|node| {
        std::fs::rename(node.data_dir(), node.path("old")).unwrap();
        format!("{:?}", node.path("old"))
    });
    let first = &cluster.nodes[0];
    let restored = first.sh(&format!(
        "magpie restore --from-data-dir {} --data-dir {:?} --yes",
        old.join(" "),
        first.data_dir()
    ));
    assert_eq!(restored.0, 0, "{restored:?}");
    cluster.start();
    assert_queued(&cluster.nodes[0], 10);
}
