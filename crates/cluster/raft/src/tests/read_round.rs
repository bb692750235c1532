//! Read rounds between real replicas.

use magpie_state::NodeId;

use super::harness::{GROUP, Node, Nodes, SOON, eventually, steady};
use crate::ReadRounds;

fn index(reader: &Node, leader: u64) -> Option<u64> {
    let rounds = ReadRounds::new(reader.registry.clone(), reader.channels.clone(), SOON);
    reader.block_on(rounds.index(GROUP, NodeId(leader)))
}

#[test]
fn any_node_reads_the_latest_commit_while_a_majority_takes_part() {
    let mut nodes = Nodes::formed(steady());
    nodes.start_node(4);
    for reader in nodes.running.values() {
        let committed = nodes.put("k", "v");
        assert_eq!(eventually("an index", || index(reader, 1)), committed);
        assert_eq!(index(reader, 2), None);
    }
    let leader = nodes.node(1);
    leader
        .block_on(leader.group.add_learner(NodeId(4)))
        .unwrap();
    nodes.agree(4);
    nodes.kill(3);
    for reader in nodes.running.values() {
        eventually("an index", || index(reader, 1));
    }
    nodes.node(2).registry.hold_back();
    for reader in nodes.running.values() {
        assert_eq!(index(reader, 1), None);
    }
}

#[test]
fn a_leader_reports_nothing_during_a_change_of_members() {
    let mut nodes = Nodes::formed(steady());
    nodes.put("k", "v");
    nodes.kill(2);
    nodes.kill(3);
    let leader = nodes.node(1);
    let replica = &leader.registry.handlers()[0];
    let report = || leader.block_on(replica.reporter().report());
    let committed = eventually("a report", report).committed.unwrap();
    eventually("an uncommitted change", || {
        let adding = leader.group.add_learner(NodeId(4));
        leader.block_on(async { futures::FutureExt::now_or_never(adding) });
        (leader.group.log_range().end > committed + 1).then_some(())
    });
    assert_eq!(report(), None);
}
