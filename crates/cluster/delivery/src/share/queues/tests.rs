#![expect(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;

use magpie_state::JoinId;
use proptest::prelude::*;

use super::*;
use crate::share::kit::{Replica, detach, join, leave};
use crate::share::pending::AvailableMember;

const FILTERS: [&str; 5] = [
    "$share/a/x/#",
    "$share/b/x/#",
    "$share/a/x/1",
    "$share/a/+/2",
    "$share/a/y",
];
const TOPICS: [&str; 3] = ["x/1", "x/2", "y"];
/// More changes than the journal remembers.
const FLOOD: u64 = 2100;

#[derive(Debug, Clone)]
enum Step {
    Join(u64, &'static str, bool),
    Leave(u64, &'static str),
    Detach(u64),
    /// Another group begins and ends, many times.
    Flood,
    /// The dispatcher runs a round.
    Update,
}

fn step() -> impl Strategy<Value = Step> {
    let member = || (0..4_u64, prop::sample::select(&FILTERS[..]));
    prop_oneof![
        40 => (member(), prop::bool::weighted(0.1)).prop_map(|((at, filter), in_order)| Step::Join(at, filter, in_order)),
        20 => member().prop_map(|(at, filter)| Step::Leave(at, filter)),
        20 => (0..4_u64).prop_map(Step::Detach),
        1 => Just(Step::Flood),
        30 => Just(Step::Update),
    ]
}

/// Updates the queues, compares them with the state, and suspends the groups without a connection.
fn update_and_check(queues: &mut Queues, state: &ShareGroups) {
    queues.update(queues.changes(state));
    let known = queues
        .groups
        .by_id
        .values()
        .map(|it| (it.group, it.is_in_order));
    let expected = state.iter().map(|it| (it.id(), it.is_in_order()));
    assert_eq!(BTreeMap::from_iter(known), BTreeMap::from_iter(expected));
    for topic in TOPICS.map(TopicName::from_static) {
        let mut found = Vec::new();
        queues.by_topic.for_each_match(&topic, |id| found.push(id));
        found.sort_unstable();
        let matching = state.iter().filter(|it| it.filter().matches(&topic));
        assert_eq!(found, Vec::from_iter(matching.map(ShareGroup::id)));
    }
    for group in state.iter() {
        if group.members().all(|it| it.at().is_none()) {
            queues.suspend(group.id(), group.next());
        }
    }
    let connected = state
        .iter()
        .filter(|it| it.members().any(|it| it.at().is_some()));
    assert!(queues.active().eq(connected.map(ShareGroup::id)));
}

#[test]
fn a_change_concerns_only_its_group_until_the_journal_overflows() {
    let mut replica = Replica::new();
    let mut queues = Queues::new(0);
    let join_all = |count| (0..count).map(|it| join(it, &format!("$share/{it}/x"), false, false));
    replica.send(join_all(3 * FLOOD));
    queues.update(queues.changes(replica.groups()));
    for (joins, visited) in [(0, 0), (1, 1), (FLOOD, FLOOD), (2 * FLOOD, 3 * FLOOD)] {
        replica.send(join_all(joins));
        let changes = queues.changes(replica.groups());
        assert_eq!(changes.current.len() as u64, visited);
        queues.update(changes);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn the_queues_follow_the_groups_of_the_state(steps in prop::collection::vec(step(), 0..80)) {
        let mut replica = Replica::new();
        let mut queues = Queues::new(0);
        let is_persistent = |member: u64| member < 2;
        for step in steps.into_iter().chain([Step::Update]) {
            match step {
                Step::Join(at, filter, in_order) => replica.send([join(at, filter, is_persistent(at), in_order)]),
                Step::Leave(at, filter) => replica.send([leave(at, filter, is_persistent(at))]),
                Step::Detach(at) => replica.send([detach(at)]),
                Step::Flood => replica.send((0..FLOOD).flat_map(|_| [join(9, "$share/z/z", false, false), detach(9)])),
                Step::Update => update_and_check(&mut queues, replica.groups()),
            }
        }
    }

    /// Each step publishes a burst, and then lets one group fetch and assign.
    #[test]
    fn any_budget_holds_and_each_group_gets_every_message_once(
        bytes_max in 0..6000_usize,
        steps in prop::collection::vec((0..40_u64, 0..6_usize, 1..30_usize), 0..40),
    ) {
        let mut replica = Replica::new();
        // The last group is ordered, and stalls.
        replica.send((0..7).map(|it| join(it, &format!("$share/{it}/#"), false, it == 6)));
        let mut queues = Queues::new(bytes_max);
        queues.update(queues.changes(replica.groups()));
        let ids = Vec::from_iter(queues.active());
        let topic = TopicName::try_from("t".repeat(100)).unwrap();
        let start = Position::end_of(9).0;
        let message = |it| (Position(it), QoS::AtLeastOnce);
        for id in &ids {
            queues.change(*id, |it| it.handle_fetched(std::iter::empty(), Position(start), Position(start)));
        }
        let mut end = start;
        let mut assigned = vec![Vec::new(); 6];
        let drain = (0..6).flat_map(|at| [(0, at, 2000); 2]);
        for (burst, at, capacity) in steps.into_iter().chain(drain) {
            queues.handle_burst(&topic, (end + 1..=end + burst).map(message));
            end += burst;
            prop_assert!(queues.groups.bytes <= bytes_max);
            if queues.active().all(|it| it != ids[at]) {
                continue;
            }
            let part_bytes = queues.part_bytes();
            queues.change(ids[at], |pending| {
                let read = Position(end);
                if let Some(refill) = pending.refill(part_bytes, capacity) {
                    let log = (refill.after.0 + 1..=end).map(message);
                    pending.handle_fetched(log.map(|it| (it.0, it.1, &topic)), read, read);
                    pending.cut(refill.length);
                }
                let mut members = [AvailableMember { member: JoinId(Position::START), capacity }];
                let plan = pending.assign(Vec::new(), &mut members, usize::MAX, read);
                assigned[at].extend(plan.into_iter().flat_map(|it| it.assignments).map(|it| it.position.0));
            });
            queues.enforce_budget();
            let all = || queues.groups.by_id.values();
            prop_assert_eq!(queues.messages(), all().map(Pending::ready).sum::<usize>());
            prop_assert!(all().map(Pending::bytes).sum::<usize>() <= bytes_max);
        }
        for positions in assigned {
            prop_assert_eq!(positions, Vec::from_iter(start + 1..=end));
        }
    }
}
