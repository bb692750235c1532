#![expect(clippy::unwrap_used, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

fn filter(text: &str) -> TopicFilter {
    TopicFilter::try_from(text).unwrap()
}

fn topic(text: &str) -> TopicName {
    TopicName::try_from(text).unwrap()
}

fn nodes(table: &RouteTable<u64>, text: &str) -> Vec<u64> {
    let mut nodes = table.nodes_for(&topic(text)).to_vec();
    nodes.sort_unstable();
    nodes
}

#[test]
fn a_node_is_named_once() {
    let mut table = RouteTable::new();
    assert_eq!(table.add(&filter("a/+"), 7), Ok(true));
    assert_eq!(table.add(&filter("a/+"), 7), Ok(false));
    table.add(&filter("#"), 7).unwrap();
    table.add(&filter("#"), 9).unwrap();
    assert_eq!(nodes(&table, "a/b"), [7, 9]);
    assert!(table.remove(&filter("#"), 9));
    assert!(!table.remove(&filter("#"), 9));
    assert!(!table.remove(&filter("b"), 11));
    assert_eq!(nodes(&table, "a/b"), [7]);
}

#[test]
fn who_has_no_route_any_more_needs_no_place() {
    let mut table = RouteTable::new();
    for node in 0..1000 {
        table.add(&filter("a"), node).unwrap();
        table.set_members(&filter("$share/g/a"), node, 2).unwrap();
        assert_eq!(nodes(&table, "a"), [node]);
        table.remove(&filter("a"), node);
        table.set_members(&filter("$share/g/a"), node, 0).unwrap();
    }
    for node in 0..64 {
        table.add(&filter("a"), node).unwrap();
    }
    assert_eq!(table.add(&filter("a"), 64), Err(Error::TooManyNodes));
    assert_eq!(nodes(&table, "a").len(), NODES_MAX);
}

#[test]
fn a_share_goes_to_nodes_by_their_members() {
    let mut table = RouteTable::new();
    let share = filter("$share/g/a/+");
    assert_eq!(table.set_members(&share, 1, 3), Ok(0));
    assert_eq!(table.set_members(&share, 2, 1), Ok(0));
    assert_eq!(
        nodes(&table, "a/b"),
        [],
        "members of a group are no plain subscribers"
    );
    let picks = |available: fn(u64) -> bool| {
        let mut counts = BTreeMap::new();
        for _ in 0..400 {
            table.for_each_share(&topic("a/b"), |route| {
                assert_eq!((route.name(), route.filter()), ("g", "a/+"));
                *counts.entry(route.pick(available)).or_insert(0) += 1;
            });
        }
        counts
    };
    assert_eq!(
        picks(|_| true),
        BTreeMap::from([(Some(1), 300), (Some(2), 100)])
    );
    assert_eq!(picks(|node| node == 2), BTreeMap::from([(Some(2), 400)]));
    assert_eq!(picks(|_| false), BTreeMap::from([(None, 400)]));
    assert_eq!(table.set_members(&share, 1, 0), Ok(3));
    assert_eq!(table.set_members(&share, 2, 0), Ok(1));
    assert!(table.is_empty());
}

/// Filter, node and members.
fn step() -> impl Strategy<Value = (&'static str, u64, u32)> {
    let filters = prop::sample::select(vec![
        "a",
        "a/b",
        "a/+",
        "#",
        "$share/g/a/+",
        "$share/h/a/+",
        "$share/g/a",
        "+/b",
    ]);
    (filters, 0..6_u64, 0..3_u32)
}

proptest! {
    /// The table beside a list of (filter, node).
    #[test]
    fn routes_as_the_naive_table(steps in prop::collection::vec(step(), 1..200)) {
        let mut table = RouteTable::new();
        let mut model: BTreeMap<(&str, u64), (TopicFilter, u32)> = BTreeMap::new();
        for (text, node, members) in steps {
            let members = if filter(text).is_shared() { members } else { members.min(1) };
            let before = match members {
                0 => model.remove(&(text, node)),
                _ => model.insert((text, node), (filter(text), members)),
            };
            prop_assert_eq!(table.set_members(&filter(text), node, members), Ok(before.map_or(0, |(_, members)| members)));
            for text in ["a", "a/b", "b"] {
                let name = topic(text);
                let (mut plain, mut expected) = (BTreeSet::new(), BTreeSet::new());
                for ((it, node), (filter, members)) in model.iter().filter(|(_, (it, _))| it.matches(&name)) {
                    match filter.is_shared() {
                        true => expected.insert(((*it).to_owned(), *node, *members)),
                        false => plain.insert(*node),
                    };
                }
                prop_assert_eq!(nodes(&table, text), plain.into_iter().collect::<Vec<_>>());
                let mut met = BTreeSet::new();
                table.for_each_share(&name, |route| {
                    for (node, members) in route.members() {
                        met.insert((format!("$share/{}/{}", route.name(), route.filter()), node, members));
                    }
                });
                prop_assert_eq!(met, expected);
            }
        }
        for (text, node) in model.into_keys() {
            table.set_members(&filter(text), node, 0).unwrap();
        }
        prop_assert!(table.is_empty());
    }
}
