//! Nodes that die, come back, or come back as what they were.

use std::time::Duration;

use magpie_partitions::{Event, Fatal, StartError};
use magpie_rpc::{Channels, Directory, Identity, Purpose, Secret};
use magpie_state::control::{ControlAnswer, ControlState, Member, MemberState};
use magpie_state::{Incarnation, NodeId, NodeIncarnation};

use super::harness::{Nodes, eventually};
use crate::proto::to_json;
use crate::{ControlPlane, proto};

#[test]
fn one_two_and_all_nodes_restart() {
    let mut nodes = Nodes::three();
    let ids = nodes.ids();
    let cluster = nodes.node(1).state(|state| state.cluster());
    for gone in [&[2][..], &[1, 3], &[1, 2, 3]] {
        for number in gone {
            nodes.kill(*number);
        }
        for number in gone {
            nodes.start(*number);
        }
        nodes.all_ready();
        nodes.know(&ids);
        assert_eq!(nodes.ids(), ids);
    }
    assert_eq!(nodes.node(1).state(|state| state.cluster()), cluster);
    nodes.replicated_on(&ids);
}

/// Each node finds another one, or nobody, where the members were, and one seed is enough to find all.
#[test]
fn all_nodes_come_back_under_other_addresses() {
    let mut nodes = Nodes::three();
    let ids = nodes.ids();
    let cluster = nodes.node(1).state(|state| state.cluster());
    for numbers in [[1, 2, 3], [3, 1, 2]] {
        for number in numbers {
            nodes.kill(number);
        }
        nodes.move_on(&numbers);
        nodes.set_seeds(&numbers[..1]);
        for number in numbers {
            nodes.start(number);
        }
        nodes.all_ready();
        nodes.know(&ids);
        assert_eq!(nodes.ids(), ids);
        for number in numbers {
            let id = nodes.node(number).id();
            let address = nodes.address(number);
            for other in nodes.running.values().filter(|other| other.id() != id) {
                let found = other.block_on(other.plane.members.find(id));
                assert_eq!(found.as_deref(), Some(address.as_str()));
                let announced = other.state(|state| state.members()[&id].cluster_addr.clone());
                assert_eq!(announced, address);
            }
        }
    }
    assert_eq!(nodes.node(1).state(|state| state.cluster()), cluster);
    nodes.replicated_on(&ids);
}

/// All nodes start at once, one of them late, and a new one has its former address.
#[test]
fn a_member_has_time_to_come_back_before_its_address_is_given_away() {
    let mut nodes = Nodes::three();
    let late = nodes.node(3).id();
    let address = nodes.address(3);
    nodes.kill(3);
    let is_down = |nodes: &Nodes| {
        let state = |state: &ControlState| state.members()[&late].state == MemberState::Down;
        nodes.node(1).state(state)
    };
    eventually(|| "down", || is_down(&nodes).then_some(()));
    nodes.kill(1);
    nodes.down_after = Duration::from_secs(3600);
    nodes.start(1);
    nodes.all_ready();
    let newcomer = Member {
        id: NodeId(4),
        incarnation: Incarnation {
            counter: 1,
            nonce: 1,
        },
        name: String::from("node-4"),
        cluster_addr: address,
        http_addr: String::new(),
        mqtt_addr: String::new(),
        state: MemberState::Up,
    };
    let refused = nodes
        .node(1)
        .block_on(join(&nodes.node(1).plane, &newcomer));
    assert!(refused.contains("given time"), "{refused}");
    nodes.move_on(&[3]);
    nodes.start(3);
    nodes.all_ready();
    nodes.know(&nodes.ids());
}

/// What a member says to a newcomer that asks it.
async fn join(asked: &ControlPlane, newcomer: &Member) -> String {
    let identity = Identity::new(newcomer.id, newcomer.incarnation, Secret::new(b"secret"));
    let channel =
        Channels::new(identity, Directory::default()).stranger(&asked.node.member().cluster_addr);
    let request = proto::JoinRequest {
        member: to_json(newcomer).into(),
    };
    magpie_rpc::call(channel, request, None)
        .await
        .unwrap()
        .refused
}

/// Calls in the pause after a failed dial fail at once, and a takeover in one would not get what it is handed over.
#[test]
fn a_node_that_lives_is_dialled_at_once() {
    let nodes = Nodes::three();
    let caller = nodes.node(1);
    let callee = nodes.node(2).id();
    let channels = &caller.plane.node.channels;
    // Nothing else uses this channel here.
    let length = Duration::from_secs(3600);
    caller.block_on(async { channels.pause(callee, Purpose::Snapshot, length) });
    let call = || {
        caller.block_on(async {
            let channel = channels.to(callee, Purpose::Snapshot);
            magpie_rpc::call(channel, proto::PingRequest::default(), None).await
        })
    };
    eventually(call, || call().ok());
}

#[test]
fn a_node_without_quorum_is_not_ready_and_heals() {
    let mut nodes = Nodes::three();
    // What a slow machine may have asked for while the cluster formed.
    while nodes.running.get_mut(&1).unwrap().events.try_recv().is_ok() {}
    nodes.kill(2);
    nodes.kill(3);
    eventually(
        || nodes.node(1).why_not(),
        || nodes.node(1).why_not().contains("no quorum").then_some(()),
    );
    let alone = nodes.running.get_mut(&1).unwrap();
    eventually(
        || "clients to be closed",
        || matches!(alone.events.try_recv(), Ok(Event::CloseAll { .. })).then_some(()),
    );
    // Once for each loss: for twice as long again, nothing more is asked.
    assert!(alone.no_event_for(Duration::from_millis(2500)));
    nodes.start(2);
    nodes.start(3);
    nodes.all_ready();
}

#[test]
fn a_silent_member_is_declared_down_and_comes_back_with_a_new_life() {
    let mut nodes = Nodes::three();
    let silent = nodes.control_leader();
    let id = nodes.node(silent).plane.node.local();
    nodes.kill(silent);
    let others: Vec<u64> = nodes.running.keys().copied().collect();
    for other in &others {
        eventually(
            || "a member declared down",
            || {
                nodes
                    .node(*other)
                    .state(|state| state.has_ended(id))
                    .then_some(())
            },
        );
    }
    assert!(!nodes.node(others[0]).plane.members.is_reachable(id));
    nodes.start(silent);
    nodes.all_ready();
    nodes.know(&nodes.ids());
    let new = nodes.node(silent).plane.node.local();
    assert!(
        nodes
            .node(others[0])
            .state(|state| state.has_ended(id) && !state.has_ended(new))
    );
}

#[test]
fn a_restored_directory_is_fenced() {
    let mut nodes = Nodes::three();
    nodes.kill(3);
    let copy = nodes.back_up(3);
    nodes.start(3);
    nodes.all_ready();
    nodes.kill(3);
    nodes.restore(3, copy);
    nodes.start(3);
    assert!(matches!(nodes.node(3).fatal(), Fatal::Fenced(_)));
    assert!(!nodes.node(3).is_ready());
    nodes.kill(3);
    assert!(matches!(nodes.try_start(3), Err(StartError::DataDir(_))));
    nodes.all_ready();
}

/// The clone cannot see the original, as when each resolves their common host name to itself.
#[test]
fn members_refuse_a_clone_with_the_name_and_address_of_a_running_node() {
    let mut nodes = Nodes::three();
    let address = nodes.address(1);
    let original = nodes.node(3).plane.node.local();
    let asked = nodes.node(1);
    let is_heard = || asked.plane.members.is_reachable(original).then_some(());
    eventually(|| "a ping reply", is_heard);
    let newest = original.incarnation;
    let mut clone = nodes.node(3).plane.node.member();
    clone.incarnation.counter += 1;
    let identity = Identity::new(clone.id, clone.incarnation, Secret::new(b"secret"));
    identity.join(asked.state(ControlState::cluster).unwrap());
    let request = proto::AnnounceRequest {
        member: to_json(&clone).into(),
        previous_counter: newest.counter,
        previous_nonce: newest.nonce,
    };
    let replies = asked.block_on(async {
        let channel = Channels::new(identity, Directory::default()).stranger(&address);
        let judge = proto::JudgeRequest {
            member: request.member.clone(),
            previous_counter: newest.counter,
            previous_nonce: newest.nonce,
        };
        [
            magpie_rpc::call(channel.clone(), judge, None).await,
            magpie_rpc::call(channel, request, None).await,
        ]
    });
    for reply in replies {
        let answer: ControlAnswer = proto::from_json(&reply.unwrap().answer).unwrap();
        assert_eq!(answer, ControlAnswer::Fenced { newest });
    }
    assert!(!asked.state(|state| state.has_ended(original)));
}

#[test]
fn a_wiped_node_takes_the_place_of_its_former_self() {
    let mut nodes = Nodes::three();
    let former = nodes.node(2).id();
    let former_id = nodes.node(2).plane.node.local();
    nodes.wipe(2);
    nodes.start(2);
    nodes.all_ready();
    assert_ne!(nodes.node(2).id(), former);
    nodes.know(&nodes.ids());
    nodes.replicated_on(&nodes.ids());
    let voters = |node: NodeId| {
        let control = nodes.node(1).groups.control().unwrap();
        control.members().voters.contains(&node)
    };
    eventually(
        || nodes.node(1).groups.control().unwrap().members(),
        || (voters(nodes.node(2).id()) && !voters(former)).then_some(()),
    );
    assert!(
        nodes
            .node(1)
            .state(|state| state.is_former(former) && state.has_ended(former_id))
    );
}

/// As when a node starts before its volume is mounted.
#[test]
fn a_member_is_not_replaced_while_a_partition_needs_its_replica() {
    let mut nodes = Nodes::new(&[1, 2, 3]);
    nodes.replication_factor = 1;
    for number in 1..=3 {
        nodes.start(number);
    }
    nodes.all_ready();
    let ids = nodes.ids();
    nodes.kill(3);
    let intact = nodes.back_up(3);
    nodes.restore(3, tempfile::tempdir().unwrap());
    nodes.start(3);
    nodes.not_ready(3, "may need its replica");
    nodes.kill(3);
    nodes.restore(3, intact);
    nodes.start(3);
    nodes.all_ready();
    nodes.know(&ids);
}

#[test]
fn a_life_declared_down_while_it_goes_on_stops() {
    let nodes = Nodes::three();
    let victim = nodes.node(2).plane.node.local();
    let NodeIncarnation { node, incarnation } = victim;
    let down = magpie_state::control::ControlCommand::MarkDown { node, incarnation };
    let asked = nodes.node(1);
    let (index, _) = asked.block_on(asked.plane.control.propose(down)).unwrap();
    asked.block_on(asked.plane.control.wait_applied(index));
    assert!(matches!(nodes.node(2).fatal(), Fatal::Down(_)));
    let state = asked.state(|state| state.members()[&node].state);
    assert_eq!(state, MemberState::Down);
}
