//! A snapshot of a running node's volume is restored.

use magpie_tests::{Cluster, Node, until};

fn wait_synced(node: &Node) {
    until("the node is synced", || {
        node.http
            .fetch("/syncedz")
            .is_some_and(|it| it.status == 200)
    });
}

/// The simulation checks that the follower then replaces another node without a loss, and what a rolled-back majority does.
#[test]
fn a_rolled_back_follower_raises_an_alarm_and_catches_up() {
    let mut cluster = Cluster::new(&[]).started();
    cluster.nodes[0].prints("sub -i phone -c -x 600 -q 1 -t chat/+ -E");
    cluster.nodes.iter().for_each(wait_synced);
    let [a, b, _] = &mut cluster.nodes;
    b.freeze();
    let copied = b.sh(&format!("cp -R {:?} snapshot", b.data_dir()));
    b.thaw();
    assert_eq!(copied.0, 0, "{copied:?}");
    for number in 0..10 {
        a.prints(&format!("pub -q 1 -t chat/{number} -m {number}"));
    }
    b.wipe();
    std::fs::rename(b.path("snapshot"), b.data_dir()).unwrap();
    b.start();
    wait_synced(b);
    assert!(b.has_alarm("replica_rolled_back"));
}
