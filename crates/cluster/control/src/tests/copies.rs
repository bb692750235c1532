//! Copies of the data directory of a single node, such as a restore makes. They have the same cluster id and the same node id.

use magpie_partitions::Fatal;

use super::harness::{Nodes, eventually};

/// Gives the nodes `numbers` copies of the directory of node 1. None of them runs.
fn copies(numbers: &[u64]) -> Nodes {
    let mut nodes = Nodes::new(&[]);
    nodes.start(1);
    nodes.all_ready();
    nodes.kill(1);
    for number in numbers {
        let copy = nodes.back_up(1);
        nodes.restore(*number, copy);
    }
    nodes
}

/// Waits until a node reports exactly these nodes as copies.
fn reports(nodes: &Nodes, number: u64, expected: &[&str]) {
    let found = || nodes.node(number).plane.status().foreign_seeds;
    eventually(found, || {
        let mut names: Vec<_> = found()
            .into_iter()
            .map(|it| (it.node_name, it.is_copy))
            .collect();
        names.sort();
        let expected = expected.iter().map(|name| ((*name).to_owned(), true));
        names.into_iter().eq(expected).then_some(())
    });
}

#[test]
fn copies_that_are_seeds_of_each_other_are_not_ready() {
    let mut nodes = copies(&[2, 3]);
    nodes.set_seeds(&[1, 2, 3]);
    nodes.start(1);
    nodes.all_ready();
    nodes.start(2);
    nodes.start(3);
    reports(&nodes, 1, &["node-2", "node-3"]);
    reports(&nodes, 2, &["node-1", "node-3"]);
    reports(&nodes, 3, &["node-1", "node-2"]);
    for number in 1..=3 {
        nodes.not_ready(number, "a separate copy of cluster");
    }
    // The advice of the message.
    nodes.wipe(2);
    nodes.wipe(3);
    nodes.start(2);
    nodes.start(3);
    nodes.all_ready();
    nodes.know(&nodes.ids());
    let status = || nodes.node(1).plane.status();
    let is_well = || status().foreign_seeds.is_empty() && status().under_replicated.is_empty();
    eventually(status, || is_well().then_some(()));
}

#[test]
fn every_node_reports_the_seeds_of_a_copy_that_others_have_joined() {
    let mut nodes = copies(&[2]);
    nodes.start(1);
    nodes.start(2);
    for (joining, seed) in [(3, 1), (4, 2)] {
        nodes.set_seeds(&[seed]);
        nodes.start(joining);
    }
    nodes.all_ready();
    // Node 2 has the id of a member, and node 4 an unknown one.
    nodes.set_seeds(&[1, 2, 3, 4]);
    nodes.kill(3);
    nodes.start(3);
    reports(&nodes, 3, &["node-2", "node-4"]);
    nodes.all_ready();
}

#[test]
fn a_copy_is_not_taken_for_a_member_that_has_moved() {
    let mut nodes = copies(&[2]);
    // The copy gets a newer incarnation than the member.
    nodes.start(2);
    nodes.kill(2);
    nodes.start(2);
    nodes.start(1);
    nodes.set_seeds(&[1]);
    nodes.start(3);
    nodes.all_ready();
    nodes.set_seeds(&[1, 2]);
    nodes.kill(3);
    nodes.start(3);
    nodes.all_ready();
    let member = nodes.node(1).id();
    nodes.kill(1);
    let (node, control) = (nodes.node(3), &nodes.node(3).plane);
    nodes.not_ready(3, "nor did node-1");
    assert_eq!(node.block_on(control.members.find(member)), None);
}

#[test]
fn a_copy_from_before_the_cluster_grew_is_fenced() {
    let mut nodes = copies(&[2]);
    nodes.start(1);
    nodes.set_seeds(&[1, 3]);
    nodes.start(3);
    nodes.all_ready();
    nodes.start(2);
    assert!(matches!(nodes.node(2).fatal(), Fatal::Fenced(_)));
}
