//! Rebuilds and changes of the replication factor, on a model of the Raft groups. Clusters and their
//! failures are generated from a fixed seed.

#![expect(clippy::unwrap_used, reason = "tests")]

use std::sync::Arc;

use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use super::*;
use crate::control::{ControlCommand, MemberState, MemoryOffer};
use crate::{ClusterId, Incarnation, StateMachine as _, Version};

/// The memory budget and the disk of every node.
const BYTES: u64 = 100 << 30;
const PERCENT: u64 = BYTES / 100;

/// A cluster whose Raft groups follow the placement when the test lets them.
struct Model {
    state: ControlState,
    voters: BTreeMap<PartitionId, BTreeSet<NodeId>>,
    overdue: BTreeSet<NodeId>,
    scrubbing: BTreeSet<NodeId>,
    standby: Option<NodeId>,
    /// The disk space of each partition.
    sizes: BTreeMap<PartitionId, u64>,
    copies: usize,
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Die(u64),
    Return(u64),
    Remove(u64),
    SetFactor(u8),
    /// `rebuild_after` passes.
    Wait,
    /// The moves and scrubs in progress end.
    Finish,
    Settle,
}

impl Model {
    /// `zones` has a letter for each node, or `-` for no zone. The nodes are numbered from 0.
    fn new(zones: &str, partitions: u16, replication_factor: u8) -> Self {
        let member = |id: u64| Member {
            id: NodeId(id),
            incarnation: Incarnation::default(),
            name: String::new(),
            cluster_addr: id.to_string(),
            http_addr: String::new(),
            mqtt_addr: String::new(),
            state: MemberState::Up,
        };
        let mut state = ControlState::default();
        let settings = Settings {
            partitions,
            replication_factor,
            ..Settings::default()
        };
        let members = (0..zones.len() as u64).map(member).collect();
        state.form(ClusterId(1), settings, members, Version::NEWEST);
        for (node, zone) in (0..).map(NodeId).zip(zones.chars()) {
            state.set_zone(node, (zone != '-').then(|| zone.to_string()));
            let offer = MemoryOffer {
                bytes: BYTES,
                limit_bytes: BYTES,
            };
            state.set_budget(node, Some(offer));
        }
        while let Some((partition, replicas)) = plan(&state, &Observed::default()) {
            state.set_replicas(partition, replicas);
        }
        let voters = state.placement.iter();
        Self {
            voters: voters.map(|(it, placed)| (*it, set(placed))).collect(),
            state,
            overdue: BTreeSet::new(),
            scrubbing: BTreeSet::new(),
            standby: None,
            sizes: BTreeMap::new(),
            copies: 0,
        }
    }

    /// Gives the partitions unequal sizes, with which no node exceeds these percentages.
    fn fill(&mut self, memory_percent: u64, disk_percent: u64) {
        let nodes = self.state.members.keys();
        let load_max = nodes.map(|it| self.load(*it)).max().unwrap() as u64;
        for partition in Vec::from_iter(self.voters.keys().copied()) {
            let part = |percent| percent * PERCENT / load_max / (1 + u64::from(partition.0 % 2));
            self.state
                .report_memory(vec![(partition, part(memory_percent))]);
            self.sizes.insert(partition, part(disk_percent));
        }
    }

    fn load(&self, node: NodeId) -> usize {
        self.state.replicas_on(node).count()
    }

    fn live<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> usize {
        let nodes = nodes.into_iter();
        nodes.filter(|it| self.state.is_up(**it)).count()
    }

    fn has_majority(&self, voters: &BTreeSet<NodeId>) -> bool {
        self.live(voters) * 2 > voters.len()
    }

    fn factor(&self) -> usize {
        usize::from(self.state.settings.replication_factor).min(self.state.members.len())
    }

    fn size(&self, partition: PartitionId) -> u64 {
        self.sizes.get(&partition).copied().unwrap_or(0)
    }

    fn observed(&self) -> Observed {
        let mut observed = Observed {
            overdue: self.overdue.clone(),
            scrubbing: self.scrubbing.clone(),
            standbys: self
                .standby
                .into_iter()
                .filter(|it| self.state.is_up(*it))
                .collect(),
            ..Observed::default()
        };
        for (partition, voters) in &self.voters {
            if !self.has_majority(voters) {
                observed.silent.insert(*partition);
            } else if *voters != set(&self.state.placement[partition]) {
                observed.moving.insert(*partition, voters.clone());
            }
        }
        for node in self.state.members.keys() {
            let held = self.voters.iter().filter(|it| it.1.contains(node));
            let replica_bytes = BTreeMap::from_iter(held.map(|(it, _)| (*it, self.size(*it))));
            let capacity = Capacity {
                memory_bytes: None,
                disk_bytes: BYTES,
                free_bytes: BYTES.saturating_sub(replica_bytes.values().sum()),
                replica_bytes,
            };
            observed.capacities.insert(*node, Arc::new(capacity));
        }
        observed
    }

    /// Handles an event, and takes all steps that are possible then.
    fn handle(&mut self, event: Event) {
        let ids = Vec::from_iter(self.state.members.keys().copied());
        let node = |number: u64| ids[number as usize % ids.len()];
        match event {
            Event::Die(it) => self.set_state(node(it), MemberState::Down),
            Event::Return(it) => {
                self.set_state(node(it), MemberState::Up);
                if self.overdue.remove(&node(it)) {
                    self.scrubbing.insert(node(it));
                }
            }
            Event::Remove(it) => {
                let mut held = self.voters.values().filter(|set| set.contains(&node(it)));
                if ids.len() > 1 && held.all(|voters| self.has_majority(voters)) {
                    self.state.remove(node(it));
                }
            }
            Event::SetFactor(factor) => {
                let command = ControlCommand::SetReplicationFactor { factor }.encode();
                assert_eq!(self.state.apply(0, &command), ControlAnswer::Done);
            }
            Event::Wait => {
                let down = ids.iter().filter(|it| !self.state.is_up(**it));
                self.overdue = down.copied().collect();
            }
            Event::Finish => _ = self.finish(),
            Event::Settle => self.settle(),
        }
        self.take_steps();
    }

    fn run(&mut self, events: &[Event]) {
        for event in events {
            self.handle(*event);
        }
    }

    fn join(&mut self, node: NodeId) {
        let member = Member {
            id: node,
            cluster_addr: node.to_string(),
            state: MemberState::Up,
            ..self.state.members[&NodeId(0)].clone()
        };
        self.state.join(member, None, Version::NEWEST);
    }

    fn set_state(&mut self, node: NodeId, state: MemberState) {
        self.state.members.get_mut(&node).unwrap().state = state;
    }

    fn take_steps(&mut self) {
        for _ in 0..1000 {
            let observed = self.observed();
            let Some((partition, replicas)) = plan(&self.state, &observed) else {
                return;
            };
            assert!(!observed.silent.contains(&partition));
            self.check_step(partition, &replicas);
            let answer = self.state.set_replicas(partition, replicas);
            assert_eq!(answer, ControlAnswer::Done);
        }
        panic!("the planner never waits");
    }

    fn check_step(&self, partition: PartitionId, replicas: &[NodeId]) {
        let (state, voters) = (&self.state, &self.voters[&partition]);
        let (before, after) = (set(&state.placement[&partition]), set(replicas));
        let step = format!("partition {partition}, voters {voters:?}: {before:?} to {after:?}");
        assert_eq!(after.len(), replicas.len(), "{step}");
        let live_before = self.live(before.intersection(voters));
        assert!(
            self.live(&after) >= live_before.min(self.factor()),
            "{step}"
        );
        let standby = self
            .standby
            .filter(|it| state.is_up(*it) && self.factor() > 1);
        let has_standby = |nodes: &BTreeSet<NodeId>| standby.is_some_and(|it| nodes.contains(&it));
        assert!(
            has_standby(&after) || !has_standby(&(&before & voters)),
            "{step}"
        );
        let added = Vec::from_iter(&(&after - &before) - voters);
        assert!(added.len() <= 1, "{step}");
        let Some(target) = added.first().copied() else {
            return;
        };
        assert!(state.is_up(target), "{step}");
        assert!(!self.scrubbing.contains(&target), "{step}");
        let is_copied = |it: &PartitionId| {
            let (placed, voters) = (set(&state.placement[it]), &self.voters[it]);
            let mut targets = placed.difference(voters);
            self.has_majority(voters)
                && !voters.contains(&target)
                && targets.all(|it| state.is_up(*it))
                && placed.iter().all(|it| state.members.contains_key(it))
        };
        let held = || state.replicas_on(target);
        assert_eq!(held().find(is_copied), None, "a second copy: {step}");

        let memory: u64 = held()
            .chain([partition])
            .map(|it| state.memory_use(it))
            .sum();
        let disk: u64 = held().chain([partition]).map(|it| self.size(it)).sum();
        let is_mirror = state.members.len() == self.factor();
        let (memory_max, disk_max) = if is_mirror { (120, 100) } else { (85, 80) };
        assert!(memory <= memory_max * PERCENT, "{step}");
        assert!(disk <= disk_max * PERCENT, "{step}");

        let members = state.members.keys().copied().collect();
        let Some(left) = (&(&before - &after) & &members).pop_first() else {
            return;
        };
        let in_zone = state.zones.count_with(target, after.iter().copied());
        let per_zone_max = state.zones.per_zone_max(&members, self.factor());
        assert!(in_zone <= per_zone_max || standby == Some(target), "{step}");
        if !state.is_up(left) {
            assert!(self.overdue.contains(&left), "{step}");
            assert!(!self.are_too_many_down(), "a storm: {step}");
        } else {
            assert_eq!(
                self.live(&after),
                after.len(),
                "a dead replica stays: {step}"
            );
        }
    }

    fn are_too_many_down(&self) -> bool {
        let holders = self.state.placement.values().flatten();
        let holders = BTreeSet::from_iter(holders.filter(|it| self.state.members.contains_key(it)));
        self.live(holders.iter().copied()) * 3 < holders.len() * 2
    }

    /// Changes the voters as a partition's leader does. Returns whether anything has changed.
    fn finish(&mut self) -> bool {
        let mut has_changed = !std::mem::take(&mut self.scrubbing).is_empty();
        for (partition, voters) in self.observed().moving {
            let wanted = set(&self.state.placement[&partition]);
            let added = &wanted - &voters;
            if self.live(&added) == added.len() && self.has_majority(&wanted) {
                self.copies += added.len();
                self.voters.insert(partition, wanted);
                has_changed = true;
            }
        }
        has_changed
    }

    fn settle(&mut self) {
        for _ in 0..500 {
            self.take_steps();
            if !self.finish() {
                return;
            }
        }
        panic!("the plan never ends");
    }

    /// After `settle`: each partition with a leader is whole, or there is a reported reason.
    fn check_end(&self) {
        let observed = self.observed();
        let unplaced = unplaced(&self.state, &observed);
        for (partition, placed) in &self.state.placement {
            let members = self.state.members.keys();
            let has_no_choice = members.into_iter().all(|it| placed.contains(it));
            if observed.silent.contains(partition) || has_no_choice {
                continue;
            }
            assert_eq!(self.voters[partition], set(placed), "a move is stuck");
            assert!(placed.len() <= self.factor());
            let is_dead = placed.iter().any(|it| self.overdue.contains(it));
            let is_short = placed.len() < self.factor() || (is_dead && !self.are_too_many_down());
            let is_reported = unplaced.iter().any(|it| it.partition == *partition);
            assert_eq!(is_short, is_reported, "partition {partition}: {placed:?}");
        }
    }

    fn obstacles(&self) -> BTreeSet<Obstacle> {
        let unplaced = unplaced(&self.state, &self.observed());
        unplaced.iter().map(|it| it.obstacle).collect()
    }

    fn loads(&self) -> Vec<usize> {
        Vec::from_iter(self.state.members.keys().map(|it| self.load(*it)))
    }
}

fn set(nodes: &[NodeId]) -> BTreeSet<NodeId> {
    nodes.iter().copied().collect()
}

fn for_all<T: std::fmt::Debug>(cases: u32, inputs: impl Strategy<Value = T>, test: impl Fn(T)) {
    let config = Config {
        cases,
        failure_persistence: None,
        ..Config::default()
    };
    let seeded = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let outcome = TestRunner::new_with_rng(config, seeded).run(&inputs, |input| {
        test(input);
        Ok(())
    });
    outcome.unwrap();
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => (0..20_u64).prop_map(Event::Die),
        3 => (0..20_u64).prop_map(Event::Return),
        1 => (0..20_u64).prop_map(Event::Remove),
        1 => (1..=7_u8).prop_map(Event::SetFactor),
        4 => Just(Event::Wait),
        3 => Just(Event::Finish),
        1 => Just(Event::Settle),
    ]
}

#[test]
fn any_cluster_heals_as_far_as_zones_and_room_allow() {
    let zones = prop_oneof!["-{3,8}", "-{9,20}", "[abc]{4,20}", "[a-e-]{4,20}"];
    let factor = prop_oneof![Just(3_u8), Just(5), 1..=7_u8];
    let events = prop::collection::vec(any_event(), 1..24);
    let inputs = (zones, 1..33_u16, factor, (0..100_u64, 0..95_u64), events);
    for_all(256, inputs, |(zones, partitions, factor, full, events)| {
        let mut model = Model::new(&zones, partitions, factor);
        model.fill(full.0, full.1);
        model.run(&events);
        model.run(&[Event::Wait, Event::Settle]);
        model.check_end();
        for node in 0..20 {
            model.handle(Event::Return(node));
        }
        model.settle();
        model.check_end();
    });
}

#[test]
fn a_standby_ends_with_every_partition_and_leads_none() {
    let zones = prop_oneof!["-{3,20}", "a{2,9}b", "[a-e-]{3,20}"];
    let events = prop::collection::vec(any_event(), 0..12);
    for_all(
        128,
        (zones, 1..17_u16, 2..=5_u8, events),
        |(zones, partitions, factor, mut events)| {
            events.retain(|it| !matches!(it, Event::Remove(_) | Event::SetFactor(1)));
            let mut model = Model::new(&zones, partitions, factor);
            let standby = NodeId(zones.len() as u64 - 1);
            model.standby = Some(standby);
            model.run(&events);
            (0..20).for_each(|node| model.handle(Event::Return(node)));
            model.settle();

            model.check_end();
            for placed in model.state.placement.values() {
                assert!(placed[1..].contains(&standby), "{placed:?}");
            }
        },
    );
}

#[test]
fn three_nodes_move_nothing() {
    let events = prop::collection::vec(any_event(), 1..24);
    for_all(64, ("[ab-]{3}", events), |(zones, mut events)| {
        events.retain(|it| !matches!(it, Event::Remove(_) | Event::SetFactor(_)));
        let mut model = Model::new(&zones, 8, 3);
        model.fill(100, 90);
        let before = model.state.placement.clone();
        for event in events {
            model.handle(event);
            assert_eq!(model.state.placement, before);
            assert_eq!(model.obstacles(), BTreeSet::new());
        }
    });
}

#[test]
fn seven_nodes_lose_four_and_take_them_back() {
    let mut model = Model::new("-------", 14, 3);
    for node in 0..4 {
        let (before, held) = (model.copies, model.load(NodeId(node)));
        model.run(&[Event::Die(node), Event::Settle]);
        assert_eq!(model.copies, before, "it is not overdue yet");
        model.run(&[Event::Wait, Event::Settle]);
        assert!(model.state.is_emptied(NodeId(node)));
        assert!((held..held + 3).contains(&(model.copies - before)));
    }
    assert_eq!(model.loads(), [0, 0, 0, 0, 14, 14, 14]);
    assert_eq!(model.state.counted_members().count(), 3);
    model.run(&[0, 1, 2, 3].map(Event::Return));
    assert_eq!(model.loads()[..4], [0; 4], "they scrub first");
    model.settle();
    assert_eq!(model.loads(), [6; 7]);
}

#[test]
fn a_lost_zone_or_many_lost_nodes_copy_nothing() {
    for (zones, dead, obstacles) in [
        ("aaabbbccc", 3, &[Obstacle::Zone][..]),
        ("---------", 4, &[]),
    ] {
        let mut model = Model::new(zones, 32, 3);
        (0..dead).for_each(|node| model.handle(Event::Die(node)));
        model.run(&[Event::Wait, Event::Settle]);
        assert_eq!(model.copies, 0);
        assert_eq!(Vec::from_iter(model.obstacles()), obstacles);
    }
}

#[test]
fn a_silent_partition_does_not_stop_the_others() {
    let mut model = Model::new("--------", 32, 3);
    let dead = model.state.placement[&PartitionId(0)][..2].to_vec();
    dead.iter().for_each(|it| model.handle(Event::Die(it.0)));
    model.run(&[Event::Wait, Event::Settle]);
    let silent = BTreeSet::from_iter(model.state.replicas_on(dead[0]));
    assert_eq!(silent, model.observed().silent);
    assert!(silent.contains(&PartitionId(0)) && model.copies > 0);
}

#[test]
fn a_move_chooses_again_when_its_target_dies_or_is_full() {
    for is_full in [false, true] {
        let mut model = Model::new("--------", 1, 3);
        model.fill(50, 0);
        model.run(&[Event::Die(0), Event::Wait]);
        assert_eq!(model.loads(), [0, 1, 1, 1, 0, 0, 0, 0]);
        if is_full {
            model.state.budgets.get_mut(&NodeId(3)).unwrap().bytes = PERCENT;
        } else {
            model.handle(Event::Die(3));
        }
        model.settle();
        assert_eq!(model.loads(), [0, 1, 1, 0, 1, 0, 0, 0]);
    }
}

#[test]
fn a_new_node_takes_the_place_of_the_dead_one_even_if_that_dies_during_a_move() {
    for dies_first in [true, false] {
        let mut model = Model::new("---", 8, 3);
        model.join(NodeId(3));
        if !dies_first {
            model.take_steps();
            assert_eq!(model.loads(), [8, 8, 7, 1]);
        }
        model.run(&[Event::Die(0), Event::Settle]);
        assert_eq!(model.loads(), [8, 8, 8, 0]);
        model.run(&[Event::Wait, Event::Settle]);
        assert_eq!(model.loads(), [0, 8, 8, 8]);
    }
}

#[test]
fn a_removal_is_simulated() {
    for (memory_percent, disk_percent, expected) in [
        (70, 70, None),
        (100, 0, Some(Obstacle::Memory)),
        (0, 95, Some(Obstacle::Disk)),
    ] {
        let mut model = Model::new("----", 8, 3);
        model.fill(memory_percent, disk_percent);
        model.handle(Event::Die(3));
        let forecast = unplaced_without(&model.state, &model.observed(), NodeId(3));
        assert_eq!(forecast.first().map(|it| it.obstacle), expected);
        model.run(&[Event::Remove(3), Event::Settle]);
        assert_eq!(model.obstacles(), BTreeSet::from_iter(expected));
    }
}

#[test]
fn a_full_cluster_of_three_still_replaces_a_node() {
    let mut model = Model::new("---", 8, 3);
    model.fill(140, 110);
    let member = Member {
        id: NodeId(3),
        ..model.state.members[&NodeId(2)].clone()
    };
    model.run(&[Event::Die(2), Event::Remove(2), Event::Settle]);
    model.state.join(member, None, Version::NEWEST);
    let offer = model.state.budget(NodeId(0));
    model.state.set_budget(NodeId(3), offer);
    model.settle();
    assert_eq!(model.loads(), [8; 3]);
}

#[test]
fn the_factor_grows_and_shrinks_first_on_a_node_that_is_down() {
    let mut model = Model::new("aabbcc", 12, 3);
    model.run(&[Event::SetFactor(5), Event::Settle]);
    assert_eq!(model.loads(), [10; 6]);
    model.run(&[Event::Die(0), Event::SetFactor(3), Event::Settle]);
    assert_eq!(model.loads(), [0, 12, 6, 6, 6, 6]);
    let mut loaded = ControlState::default();
    model.state.take_changed();
    model.handle(Event::SetFactor(7));
    for row in model.state.take_changed() {
        loaded.load(row).unwrap();
    }
    assert_eq!(loaded.settings.replication_factor, 7);
    for factor in [0, 8] {
        assert_ne!(loaded.set_replication_factor(factor), ControlAnswer::Done);
    }
}

#[test]
fn a_leaving_voter_takes_the_place_of_a_removed_member() {
    let mut model = Model::new("----", 1, 3);
    let partition = PartitionId(0);
    let placed = model.state.placement[&partition].clone();
    let leaving = (0..4).map(NodeId).find(|it| !placed.contains(it)).unwrap();
    model.voters.get_mut(&partition).unwrap().insert(leaving);
    // Its replica is no longer placed on it, and so counts as a leftover.
    model.scrubbing.insert(leaving);
    model.set_state(placed[2], MemberState::Down);
    assert_eq!(model.state.remove(placed[2]), ControlAnswer::Done);
    let (_, replicas) = plan(&model.state, &model.observed()).unwrap();
    assert_eq!(replicas, [placed[0], placed[1], leaving]);
}
