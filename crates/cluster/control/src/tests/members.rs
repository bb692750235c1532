//! Members that come and go while the cluster works.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use magpie_partitions::Error;
use magpie_partitions::interface::group_ids::group_of;
use magpie_state::control::{ControlCommand, Member, MemberState};
use magpie_state::{NodeId, PartitionId, Version};

use super::harness::{Nodes, PARTITIONS, are, eventually};

/// Replicas that run on each node, by the node.
fn replicas(nodes: &Nodes) -> BTreeMap<NodeId, usize> {
    let all = nodes.running.values();
    all.map(|node| (node.id(), node.groups.partitions().len()))
        .collect()
}

/// Whether the members of every group are what the placement says, and nothing else runs.
fn is_settled(nodes: &Nodes) -> bool {
    let placement = nodes.node(1).state(|state| state.placement().clone());
    placement.len() == usize::from(PARTITIONS)
        && placement.iter().all(|(partition, placed)| {
            let placed: BTreeSet<NodeId> = placed.iter().copied().collect();
            nodes.running.values().all(|node| {
                let group = node.groups.partition(*partition);
                match group {
                    Some(group) => placed.contains(&node.id()) && are(&group.members(), &placed),
                    None => !placed.contains(&node.id()),
                }
            })
        })
}

#[test]
fn a_fourth_node_joins_and_gets_replicas() {
    let mut nodes = Nodes::three();
    nodes.start(4);
    nodes.all_ready();
    nodes.know(&nodes.ids());
    eventually(
        || replicas(&nodes),
        || {
            let loads = replicas(&nodes);
            (is_settled(&nodes) && loads.values().all(|load| *load == 3)).then_some(())
        },
    );
    let control = nodes.node(1).groups.control().unwrap();
    assert_eq!(control.members().voters.len(), 3);
    assert_eq!(control.members().learners.len(), 1);
    // A node without a replica of a partition knows its leader all the same.
    for node in nodes.running.values() {
        for partition in (0..PARTITIONS).map(PartitionId) {
            assert!(node.leaders.leader(group_of(partition)).is_some());
        }
    }
    nodes.kill(4);
    nodes.start(4);
    nodes.all_ready();
}

#[test]
fn no_group_depends_on_the_zone_with_the_most_nodes() {
    let mut nodes = Nodes::new(&[1, 2, 3, 4]);
    for (number, zone) in [(1, "a"), (2, "a"), (3, "b"), (4, "c")] {
        nodes.zone = Some(zone);
        nodes.start(number);
    }
    nodes.all_ready();
    let loads = || [1, 2, 3, 4].map(|it| nodes.node(it).groups.partitions().len());
    let zone_a = || nodes.node(3).plane.status().zones.remove(0);
    eventually(
        || (loads(), zone_a()),
        || {
            let is_spared = zone_a().stops_partitions.is_empty() && !zone_a().stops_control;
            (is_settled(&nodes) && loads() == [2, 2, 4, 4] && is_spared).then_some(())
        },
    );
}

#[test]
fn one_node_grows_to_three() {
    let mut nodes = Nodes::new(&[1]);
    nodes.start(1);
    nodes.all_ready();
    nodes.start(2);
    nodes.start(3);
    nodes.all_ready();
    nodes.replicated_on(&nodes.ids());
    eventually(
        || nodes.node(1).groups.control().unwrap().members(),
        || {
            let members = nodes.node(1).groups.control().unwrap().members();
            (members.voters.len() == 3).then_some(())
        },
    );
}

#[test]
fn leaderships_spread_and_are_handed_over() {
    let nodes = Nodes::three();
    let led = |number: u64| {
        let partitions = nodes.node(number).groups.partitions();
        partitions
            .iter()
            .filter(|(_, group)| group.is_leader())
            .count()
    };
    eventually(
        || [1, 2, 3].map(led),
        || {
            [1, 2, 3]
                .iter()
                .all(|number| led(*number) > 0)
                .then_some(())
        },
    );
    let leader = nodes.control_leader();
    let node = nodes.node(leader);
    node.block_on(node.plane.health.hand_over(Duration::from_secs(10)));
    assert_eq!(led(leader), 0);
    assert!(!node.groups.control().unwrap().is_leader());
    assert!(node.why_not().contains("stop") || !node.is_ready());
}

#[test]
fn a_member_that_is_down_is_removed() {
    let mut nodes = Nodes::three();
    let gone = nodes.node(3).id();
    let asked = nodes.node(1);
    let refused = || asked.block_on(asked.plane.removal.remove_member(gone, false, false));
    // There may be no leader for a moment.
    eventually(refused, || {
        matches!(refused(), Err(Error::Refused(_))).then_some(())
    });
    nodes.kill(3);
    let asked = nodes.node(1);
    let last = std::cell::RefCell::new(None);
    eventually(
        || format!("{:?} {:?}", last.borrow(), asked.plane.status()),
        || {
            let outcome = asked.block_on(asked.plane.removal.remove_member(gone, false, false));
            let is_done = outcome.is_ok();
            *last.borrow_mut() = Some(outcome);
            is_done.then_some(())
        },
    );
    nodes.know(&nodes.ids());
    eventually(|| replicas(&nodes), || is_settled(&nodes).then_some(()));
    nodes.start(3);
    assert!(matches!(
        nodes.node(3).fatal(),
        magpie_partitions::Fatal::Fenced(_)
    ));
}

#[test]
fn nothing_is_removed_while_a_partition_lacks_its_majority() {
    let mut nodes = Nodes::three();
    nodes.start(4);
    nodes.start(5);
    nodes.know(&nodes.ids());
    let controls = || {
        let all = nodes.running.values();
        all.map(|node| node.groups.control().unwrap().members())
    };
    eventually(
        || (replicas(&nodes), controls().collect::<Vec<_>>()),
        || {
            // While the change goes on, two of the three old ones decide, too.
            let have_all = controls().all(|it| it.voters.len() == 5 && !it.is_joint);
            (is_settled(&nodes) && have_all).then_some(())
        },
    );
    let placement = nodes.node(1).state(|state| state.placement().clone());
    let numbers: BTreeMap<NodeId, u64> =
        nodes.running.iter().map(|it| (it.1.id(), *it.0)).collect();
    let lost: Vec<NodeId> = placement[&PartitionId(0)].iter().copied().take(2).collect();
    for id in &lost {
        nodes.kill(numbers[id]);
    }
    let last = std::cell::RefCell::new(None);
    let remove = |nodes: &Nodes| {
        let asked = nodes.running.values().next().unwrap();
        let outcome = asked.block_on(asked.plane.removal.remove_member(lost[0], false, false));
        *last.borrow_mut() = Some(format!("{outcome:?}"));
        outcome
    };
    let is_down = |nodes: &Nodes| {
        let asked = nodes.running.values().next().unwrap();
        asked.state(|state| state.members()[&lost[0]].state == MemberState::Down)
    };
    eventually(|| "down", || is_down(&nodes).then_some(()));
    assert!(matches!(remove(&nodes), Err(Error::Refused(why)) if why.contains("no leader")));
    nodes.start(numbers[&lost[1]]);
    eventually(|| last.borrow().clone(), || remove(&nodes).ok());
}

#[test]
fn partitions_are_under_replicated_while_a_member_lacks_its_replicas() {
    let mut nodes = Nodes::new(&[]);
    nodes.start(1);
    nodes.all_ready();
    let cluster_addr = nodes.address(2);
    let (node, control) = (nodes.node(1), &nodes.node(1).plane);
    assert!(control.status().under_replicated.is_empty());
    // This member stops right after its join.
    let join = ControlCommand::Join {
        member: Member {
            id: NodeId(2),
            cluster_addr,
            ..control.node.member()
        },
        replaces: None,
        newest: Version::NEWEST,
    };
    let (index, _) = node.block_on(control.control.propose(join)).unwrap();
    node.block_on(control.control.wait_applied(index));
    let all = Vec::from_iter(0..PARTITIONS);
    assert_eq!(control.status().under_replicated, all);
}
