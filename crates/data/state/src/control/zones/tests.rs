//! Placement with zones, on clusters that are generated from a fixed seed.

#![expect(clippy::unwrap_used, reason = "tests")]

use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use super::*;
use crate::control::{ControlCommand, Member, MemberState, Settings, plan};
use crate::{ClusterId, Incarnation, StateMachine};

/// A cluster's settings, and the zone of each node as a letter; `-` stands for none.
#[derive(Debug, Clone)]
struct Layout {
    zones: String,
    partitions: u16,
    factor: u8,
}

fn layout(zones: &str, partitions: u16, factor: u8) -> Layout {
    Layout {
        zones: zones.to_owned(),
        partitions,
        factor,
    }
}

/// Zones of any sizes, and some nodes without one.
fn any_layout() -> impl Strategy<Value = Layout> {
    let zones = prop_oneof!["[abc]{1,10}", "[a-e]{3,12}", "[abc-]{1,10}"];
    (zones, 1..40_u16, 1..=7_u8)
        .prop_map(|(zones, partitions, factor)| layout(&zones, partitions, factor))
}

/// Three to five zones of equal size, and three replicas.
fn even_layout() -> impl Strategy<Value = Layout> {
    let zones = (3..=5_usize, 1..=4_usize).prop_flat_map(|(zones, size)| {
        Just("abcde"[..zones].repeat(size).into_bytes()).prop_shuffle()
    });
    (zones, 1..40_u16)
        .prop_map(|(zones, partitions)| layout(&String::from_utf8(zones).unwrap(), partitions, 3))
}

fn for_all(layouts: impl Strategy<Value = Layout>, test: impl Fn(&Layout)) {
    let config = Config {
        cases: 128,
        failure_persistence: None,
        ..Config::default()
    };
    let seeded = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let outcome = TestRunner::new_with_rng(config, seeded).run(&layouts, |layout| {
        test(&layout);
        Ok(())
    });
    outcome.unwrap();
}

fn member(id: u64) -> Member {
    Member {
        id: NodeId(id),
        incarnation: Incarnation::default(),
        name: String::new(),
        cluster_addr: id.to_string(),
        http_addr: String::new(),
        mqtt_addr: String::new(),
        state: MemberState::Up,
    }
}

fn apply(state: &mut ControlState, command: &ControlCommand) {
    assert_eq!(state.apply(0, &command.encode()), ControlAnswer::Done);
}

fn set_zone(id: u64, letter: char) -> ControlCommand {
    ControlCommand::SetZone {
        node: NodeId(id),
        zone: (letter != '-').then(|| letter.to_string()),
    }
}

fn down(node: NodeId) -> ControlCommand {
    let incarnation = Incarnation::default();
    ControlCommand::MarkDown { node, incarnation }
}

/// The nodes are numbered from 0, and have no zones yet.
fn formed(layout: &Layout) -> ControlState {
    let mut state = ControlState::default();
    let form = ControlCommand::Form {
        cluster: ClusterId(1),
        settings: Settings {
            partitions: layout.partitions,
            replication_factor: layout.factor,
            ..Settings::default()
        },
        members: (0..layout.zones.len() as u64).map(member).collect(),
        version: Version(4),
    };
    apply(&mut state, &form);
    state
}

fn assign(state: &mut ControlState, zones: &str) {
    for (id, letter) in (0..).zip(zones.chars()) {
        apply(state, &set_zone(id, letter));
    }
}

/// A cluster that had its zones from the start.
fn placed(layout: &Layout) -> ControlState {
    let mut state = formed(layout);
    assign(&mut state, &layout.zones);
    settle(&mut state);
    state
}

/// Follows the plan to its end, and returns how many replicas of existing partitions were copied.
fn settle(state: &mut ControlState) -> usize {
    let mut copied = 0;
    for _ in 0..1000 {
        let Some((partition, replicas)) = plan(state, &crate::control::Observed::default()) else {
            return copied;
        };
        if let Some(before) = state.placement.get(&partition) {
            let added = replicas.iter().filter(|node| !before.contains(node));
            let added = added.count();
            assert!(added <= 1, "from {before:?} to {replicas:?} in one step");
            copied += added;
        }
        let place = ControlCommand::SetReplicas {
            partition,
            replicas,
        };
        apply(state, &place);
    }
    panic!("the plan never ends");
}

fn load(state: &ControlState, node: NodeId) -> usize {
    let placed = state.placement.values().flatten();
    placed.filter(|replica| **replica == node).count()
}

/// The difference between the highest and the lowest load of these nodes.
fn imbalance(state: &ControlState, is_included: impl Fn(NodeId) -> bool) -> usize {
    let nodes = state.members.keys().filter(|node| is_included(**node));
    let loads: Vec<usize> = nodes.map(|node| load(state, *node)).collect();
    loads.iter().max().unwrap() - loads.iter().min().unwrap()
}

/// The most of these nodes that one failure takes.
fn most_in_a_zone(state: &ControlState, nodes: &[NodeId]) -> usize {
    let sizes = state.zones.sizes(&nodes.iter().copied().collect());
    sizes.into_values().max().unwrap_or(1)
}

/// Compares the spread with the best of all sets of members, and checks the balance within each zone.
fn assert_good(state: &ControlState) {
    let members: Vec<NodeId> = state.members.keys().copied().collect();
    let factor = usize::from(state.settings.replication_factor).min(members.len());
    let sets = (0..1_u32 << members.len()).filter(|set| set.count_ones() as usize == factor);
    let best = sets.map(|set| {
        let chosen = (0..members.len()).filter(|at| (set >> at) & 1 == 1);
        most_in_a_zone(state, &chosen.map(|at| members[at]).collect::<Vec<_>>())
    });
    let best = best.min().unwrap();
    assert_eq!(
        state.placement.len(),
        usize::from(state.settings.partitions)
    );
    for replicas in state.placement.values() {
        assert_eq!(BTreeSet::from_iter(replicas).len(), factor);
        assert_eq!(most_in_a_zone(state, replicas), best, "{replicas:?}");
    }
    for node in members {
        let is_alike = |other| state.zones.of(other) == state.zones.of(node);
        assert!(imbalance(state, is_alike) <= 1, "{:?}", state.placement);
    }
}

#[test]
fn a_new_cluster_is_spread_and_balanced() {
    for_all(any_layout(), |layout| assert_good(&placed(layout)));
}

#[test]
fn a_cluster_rebalances_when_its_nodes_get_change_and_lose_zones() {
    for_all(any_layout(), |layout| {
        let mut state = formed(layout);
        settle(&mut state);
        let reversed: String = layout.zones.chars().rev().collect();
        for zones in [&layout.zones, &reversed, &"-".repeat(reversed.len())] {
            // One node at a time, as in a rolling restart.
            for (id, letter) in (0..).zip(zones.chars()) {
                apply(&mut state, &set_zone(id, letter));
                settle(&mut state);
            }
            assert_good(&state);
        }
    });
}

#[test]
fn zones_of_equal_size_survive_any_loss_and_share_the_load() {
    for_all(even_layout(), |layout| {
        let state = placed(layout);
        for replicas in state.placement.values() {
            let voters = replicas.iter().copied().collect();
            assert!(state.zones.critical_for(&voters).is_empty());
        }
        let allowed = if layout.zones.contains('d') { 2 } else { 1 };
        assert!(imbalance(&state, |_| true) <= allowed);
    });
}

#[test]
fn getting_zones_takes_at_most_three_moves_per_surplus_replica() {
    for_all(even_layout(), |layout| {
        let mut state = formed(layout);
        settle(&mut state);
        assign(&mut state, &layout.zones);
        let surplus = state.placement.values().map(|replicas| {
            let zones = replicas.iter().map(|node| state.zones.of(*node));
            replicas.len() - zones.collect::<BTreeSet<_>>().len()
        });
        let surplus: usize = surplus.sum();
        let copied = settle(&mut state);
        assert!(
            (surplus..=3 * surplus).contains(&copied),
            "{copied} moves for {surplus} surplus replicas"
        );
    });
}

#[test]
fn a_zone_for_each_node_is_the_same_as_no_zones() {
    for_all(any_layout(), |layout| {
        let mut without = formed(layout);
        settle(&mut without);
        let distinct = Layout {
            zones: ('a'..='z').take(layout.zones.len()).collect(),
            ..layout.clone()
        };
        assert_eq!(placed(&distinct).placement, without.placement);
    });
}

#[test]
fn an_outage_of_a_zone_moves_nothing() {
    for_all(even_layout(), |layout| {
        let mut state = placed(layout);
        let zones = state.zones.0.clone();
        for (node, _) in zones.iter().filter(|(_, zone)| *zone == "a") {
            apply(&mut state, &down(*node));
        }
        assert_eq!(settle(&mut state), 0);
    });
}

#[test]
fn a_new_node_takes_replicas_from_its_own_zone_only() {
    let mut state = placed(&layout("abc", 8, 3));
    let join = ControlCommand::Join {
        member: member(3),
        replaces: None,
        newest: Version(4),
    };
    apply(&mut state, &join);
    apply(&mut state, &set_zone(3, 'b'));
    assert_eq!(settle(&mut state), 4);
    let loads = [0, 1, 2, 3].map(|id| load(&state, NodeId(id)));
    assert_eq!(loads, [8, 4, 8, 4]);
}

#[test]
fn a_lost_replica_is_replaced_in_a_full_zone_until_its_own_is_back() {
    let mut state = placed(&layout("aabbcc", 8, 3));
    apply(&mut state, &down(NodeId(0)));
    apply(&mut state, &down(NodeId(1)));
    apply(&mut state, &ControlCommand::Remove { node: NodeId(0) });
    assert_eq!(state.zones.of(NodeId(0)), None);
    settle(&mut state);
    assert_eq!(load(&state, NodeId(0)), 0);
    assert!(state.placement.values().all(|replicas| replicas.len() == 3));
    let back = Member {
        incarnation: Incarnation {
            counter: 1,
            nonce: 1,
        },
        ..member(1)
    };
    let announce = ControlCommand::Announce {
        member: back,
        previous: Incarnation::default(),
    };
    apply(&mut state, &announce);
    settle(&mut state);
    assert_good(&state);
}

#[test]
fn a_zone_with_half_of_the_voters_is_critical() {
    for (zones, expected) in [
        ("abc", ""),
        ("aab", "a"),
        ("aabb", "ab"),
        ("aabbc", ""),
        ("a--", ""),
        ("---", ""),
        ("a", "a"),
    ] {
        let state = placed(&layout(zones, 1, 3));
        let voters = state.members.keys().copied().collect();
        assert_eq!(state.zones.critical_for(&voters).concat(), expected);
    }
}

#[test]
fn zones_are_stored_from_version_4_on() {
    let command = set_zone(1, 'b').encode();
    assert_eq!(&command[1..], br#"{"SetZone":{"node":1,"zone":"b"}}"#);
    let mut state = placed(&layout("a-c", 1, 3));
    let mut loaded = ControlState::default();
    for row in state.take_changed() {
        loaded.load(row).unwrap();
    }
    assert_eq!(loaded.zones, state.zones);
    let mut loaded = ControlState::default();
    for row in state.rows() {
        loaded.load(row).unwrap();
    }
    assert_eq!(loaded.zones, state.zones);

    state.version = Version(3);
    assert!(matches!(
        state.apply(0, &command),
        ControlAnswer::Refused(_)
    ));
}
