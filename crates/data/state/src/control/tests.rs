#![expect(clippy::unwrap_used, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};

use super::*;

fn member(id: u64, counter: u64) -> Member {
    Member {
        id: NodeId(id),
        incarnation: Incarnation {
            counter,
            nonce: id * 1000 + counter,
        },
        name: format!("node-{id}"),
        cluster_addr: format!("10.0.0.{id}:7883"),
        http_addr: String::new(),
        mqtt_addr: String::new(),
        state: MemberState::Up,
    }
}

fn apply(state: &mut ControlState, command: ControlCommand) -> ControlAnswer {
    state.apply(0, &command.encode())
}

fn formed(nodes: u64) -> ControlState {
    let mut state = ControlState::default();
    let members = (1..=nodes).map(|id| member(id, 1)).collect();
    let form = ControlCommand::Form {
        cluster: ClusterId(u128::MAX - 1),
        settings: Settings::default(),
        members,
        version: Version::FIRST,
    };
    assert_eq!(apply(&mut state, form), ControlAnswer::Done);
    state
}

fn announce(member: Member) -> ControlCommand {
    let previous = Incarnation {
        counter: member.incarnation.counter - 1,
        nonce: member.id.0 * 1000 + member.incarnation.counter - 1,
    };
    ControlCommand::Announce { member, previous }
}

/// Applies the planner's steps until there are none, and returns their number.
fn settle(state: &mut ControlState) -> usize {
    for steps in 0..1000 {
        let Some((partition, replicas)) = plan(state, &Observed::default()) else {
            return steps;
        };
        assert_eq!(
            apply(
                state,
                ControlCommand::SetReplicas {
                    partition,
                    replicas
                }
            ),
            ControlAnswer::Done
        );
    }
    panic!("the plan never rests");
}

/// Replicas and leaderships per node.
fn loads(state: &ControlState) -> BTreeMap<u64, (usize, usize)> {
    let mut loads = BTreeMap::new();
    for replicas in state.placement.values() {
        for (at, node) in replicas.iter().enumerate() {
            let (load, leads) = loads.entry(node.0).or_insert((0, 0));
            *load += 1;
            *leads += usize::from(at == 0);
        }
    }
    loads
}

fn route(filter: &'static str, members: u32) -> RouteChange {
    RouteChange {
        filter: TopicFilter::from_static(filter),
        members,
    }
}

fn routes(
    state: &mut ControlState,
    id: u64,
    counter: u64,
    changes: &[RouteChange],
) -> ControlAnswer {
    let incarnation = member(id, counter).incarnation;
    apply(
        state,
        ControlCommand::Routes {
            node: NodeId(id),
            incarnation,
            changes: changes.to_vec(),
        },
    )
}

fn nodes_for(state: &ControlState, topic: &'static str) -> Vec<u64> {
    let topic = magpie_codec::TopicName::from_static(topic);
    let mut nodes: Vec<_> = state
        .routes
        .nodes_for(&topic)
        .iter()
        .map(|node| node.0)
        .collect();
    nodes.sort_unstable();
    nodes
}

#[test]
fn three_nodes_share_partitions_and_leaderships_evenly() {
    let mut state = formed(3);
    settle(&mut state);
    let loads = loads(&state);
    assert!(
        loads
            .values()
            .all(|(load, leads)| *load == 8 && (2..=3).contains(leads)),
        "{loads:?}"
    );
}

#[test]
fn one_node_that_grows_to_three_replicates_three_times() {
    let mut state = formed(1);
    settle(&mut state);
    for id in [2, 3] {
        apply(
            &mut state,
            ControlCommand::Join {
                member: member(id, 1),
                replaces: None,
                newest: Version::FIRST,
            },
        );
        settle(&mut state);
    }
    let loads = loads(&state);
    assert!(
        loads
            .values()
            .all(|(load, leads)| *load == 8 && (2..=3).contains(leads)),
        "{loads:?}"
    );
}

#[test]
fn a_fourth_node_takes_its_share_one_replica_at_a_time() {
    let mut state = formed(3);
    settle(&mut state);
    apply(
        &mut state,
        ControlCommand::Join {
            member: member(4, 1),
            replaces: None,
            newest: Version::FIRST,
        },
    );
    let before = state.placement.clone();
    let (partition, replicas) = plan(&state, &Observed::default()).unwrap();
    let kept = replicas
        .iter()
        .filter(|node| before[&partition].contains(node))
        .count();
    assert_eq!(kept, 2, "one replica moves");
    settle(&mut state);
    assert!(loads(&state).values().all(|(load, _)| *load == 6));
    assert!(state.placement.values().all(|replicas| replicas.len() == 3));
}

/// Takes all steps that can run at once, lets them end, and repeats that. Returns the number of replicas that are copied in each round.
fn copies_per_round(state: &mut ControlState) -> Vec<usize> {
    let mut rounds = Vec::new();
    loop {
        let mut observed = Observed::default();
        let mut busy = BTreeSet::new();
        while let Some((partition, replicas)) = plan(state, &observed) {
            let [old, new] = [&state.placement[&partition], &replicas]
                .map(|it| BTreeSet::from_iter(it.iter().copied()));
            for node in old.symmetric_difference(&new) {
                assert!(busy.insert(*node), "{node} takes part in two moves");
                observed.moving.insert(partition, old.clone());
            }
            apply(
                state,
                ControlCommand::SetReplicas {
                    partition,
                    replicas,
                },
            );
        }
        if observed.moving.is_empty() {
            return rounds;
        }
        rounds.push(observed.moving.len());
    }
}

#[test]
fn new_nodes_receive_their_replicas_at_the_same_time() {
    // A cluster that doubles, and one that was restored onto its first node.
    for (nodes, rounds_max, copies_max) in [(3, 4, 12), (1, 8, 20)] {
        let mut state = formed(nodes);
        settle(&mut state);
        for id in nodes + 1..=6 {
            apply(
                &mut state,
                ControlCommand::Join {
                    member: member(id, 1),
                    replaces: None,
                    newest: Version::FIRST,
                },
            );
        }
        let rounds = copies_per_round(&mut state);
        assert!(
            rounds.len() <= rounds_max && rounds.iter().sum::<usize>() <= copies_max,
            "{rounds:?}"
        );
        assert_eq!(
            Vec::from_iter(loads(&state).values().map(|it| it.0)),
            [4; 6]
        );
    }
}

#[test]
fn a_node_that_is_down_keeps_its_replicas_until_it_is_removed() {
    let mut state = formed(4);
    settle(&mut state);
    apply(
        &mut state,
        ControlCommand::MarkDown {
            node: NodeId(4),
            incarnation: member(4, 1).incarnation,
        },
    );
    assert_eq!(settle(&mut state), 0);
    assert_eq!(
        apply(&mut state, ControlCommand::Remove { node: NodeId(4) }),
        ControlAnswer::Done
    );
    settle(&mut state);
    let loads = loads(&state);
    assert_eq!(loads.keys().copied().collect::<Vec<_>>(), [1, 2, 3]);
    assert!(loads.values().all(|(load, _)| *load == 8));
    let back = apply(
        &mut state,
        ControlCommand::Join {
            member: member(4, 2),
            replaces: None,
            newest: Version::FIRST,
        },
    );
    assert!(
        matches!(back, ControlAnswer::Left),
        "an identity that left never comes back"
    );
}

#[test]
fn a_wiped_node_takes_the_place_of_its_former_self_only_when_that_is_down() {
    let mut state = formed(3);
    settle(&mut state);
    let newcomer = Member {
        cluster_addr: member(3, 1).cluster_addr,
        ..member(9, 1)
    };
    let join = ControlCommand::Join {
        member: newcomer.clone(),
        replaces: Some(NodeId(3)),
        newest: Version::FIRST,
    };
    assert!(matches!(
        apply(&mut state, join.clone()),
        ControlAnswer::Refused(_)
    ));
    let without = ControlCommand::Join {
        member: newcomer,
        replaces: None,
        newest: Version::FIRST,
    };
    assert!(
        matches!(apply(&mut state, without), ControlAnswer::Refused(_)),
        "an address has one member"
    );
    apply(
        &mut state,
        ControlCommand::MarkDown {
            node: NodeId(3),
            incarnation: member(3, 1).incarnation,
        },
    );
    let before = loads(&state)[&3];
    assert_eq!(apply(&mut state, join), ControlAnswer::Done);
    assert_eq!(settle(&mut state), 0, "nothing else moves");
    assert_eq!(loads(&state)[&9], before);
    assert!(state.is_former(NodeId(3)));
    assert!(state.has_ended(NodeIncarnation {
        node: NodeId(3),
        incarnation: member(3, 1).incarnation
    }));
}

fn join(state: &mut ControlState, member: Member, replaces: Option<u64>) -> ControlAnswer {
    let join = ControlCommand::Join {
        member,
        replaces: replaces.map(NodeId),
        newest: Version::NEWEST,
    };
    apply(state, join)
}

/// A newcomer at the address of member 3, which is declared down.
fn successor_of_third(state: &mut ControlState) -> Member {
    let Member {
        id,
        incarnation,
        cluster_addr,
        ..
    } = member(3, 1);
    apply(
        state,
        ControlCommand::MarkDown {
            node: id,
            incarnation,
        },
    );
    Member {
        cluster_addr,
        ..member(100, 1)
    }
}

#[test]
fn a_member_that_is_back_at_another_address_is_not_replaced() {
    // Logs of older versions must apply as they always did.
    for (version, stays) in [(Version(3), false), (Version(4), true)] {
        let mut state = formed(3);
        state.version = version;
        let newcomer = successor_of_third(&mut state);
        let moved = Member {
            cluster_addr: "elsewhere:7883".into(),
            ..member(3, 2)
        };
        apply(&mut state, announce(moved));
        let answer = join(&mut state, newcomer, Some(3));
        assert_eq!(answer != ControlAnswer::Done, stays, "{answer:?}");
        assert_eq!(state.members().contains_key(&NodeId(3)), stays);
    }
}

#[test]
fn a_full_cluster_takes_replacements_and_no_further_node() {
    let mut state = formed(63);
    state.version = Version(4);
    for _retry in 0..2 {
        assert_eq!(join(&mut state, member(64, 1), None), ControlAnswer::Done);
    }
    let answer = join(&mut state, member(65, 1), None);
    assert!(matches!(answer, ControlAnswer::Refused(why) if why.contains("64 nodes")));
    let newcomer = successor_of_third(&mut state);
    assert_eq!(join(&mut state, newcomer, Some(3)), ControlAnswer::Done);
    assert_eq!(state.members().len(), 64);
}

#[test]
fn a_restored_or_copied_directory_is_fenced() {
    let mut state = formed(3);
    assert_eq!(
        apply(&mut state, announce(member(2, 5))),
        ControlAnswer::Done
    );
    let newest = member(2, 5).incarnation;
    let fenced = ControlAnswer::Fenced { newest };
    assert_eq!(apply(&mut state, announce(member(2, 4))), fenced, "older");
    let mut copy = member(2, 5);
    copy.incarnation.nonce += 1;
    assert_eq!(
        apply(&mut state, announce(copy)),
        fenced,
        "same counter, other nonce"
    );
    assert_eq!(
        apply(&mut state, announce(member(2, 5))),
        ControlAnswer::Done,
        "a repeat"
    );
    let second_start_of_a_copy = ControlCommand::Announce {
        member: member(2, 6),
        previous: Incarnation {
            nonce: 1,
            ..member(2, 5).incarnation
        },
    };
    assert_eq!(apply(&mut state, second_start_of_a_copy), fenced);
}

#[test]
fn only_the_first_replicas_found_a_partition_and_only_once() {
    let mut state = formed(3);
    settle(&mut state);
    let partition = PartitionId(0);
    let first = state.placement()[&partition].clone();
    let replicas = vec![first[1]];
    apply(
        &mut state,
        ControlCommand::SetReplicas {
            partition,
            replicas: replicas.clone(),
        },
    );
    assert!(state.founders()[&partition].len() == 3);
    apply(
        &mut state,
        ControlCommand::MarkFounded {
            partitions: vec![partition],
        },
    );
    apply(
        &mut state,
        ControlCommand::SetReplicas {
            partition,
            replicas: first,
        },
    );
    assert!(!state.founders().contains_key(&partition));
}

#[test]
fn a_member_marked_down_returns_only_as_a_new_incarnation() {
    let mut state = formed(3);
    let id = |counter| NodeIncarnation {
        node: NodeId(2),
        incarnation: member(2, counter).incarnation,
    };
    apply(
        &mut state,
        ControlCommand::MarkDown {
            node: NodeId(2),
            incarnation: member(2, 7).incarnation,
        },
    );
    assert!(!state.has_ended(id(1)), "another incarnation was meant");
    apply(
        &mut state,
        ControlCommand::MarkDown {
            node: NodeId(2),
            incarnation: member(2, 1).incarnation,
        },
    );
    assert!(state.has_ended(id(1)));
    assert_eq!(
        apply(&mut state, announce(member(2, 1))),
        ControlAnswer::Down
    );
    assert_eq!(
        apply(&mut state, announce(member(2, 2))),
        ControlAnswer::Done
    );
    assert!(state.has_ended(id(1)) && !state.has_ended(id(2)));
    assert!(!state.has_ended(id(3)), "not heard of yet");
}

#[test]
fn a_route_that_does_not_fit_is_refused_alone() {
    let mut state = formed(1);
    let mut too_many: Vec<RouteChange> = Vec::new();
    // Three `+` at varying levels make more shapes than the table always accepts.
    'all: for a in 0..14 {
        for b in a + 1..14 {
            for c in b + 1..14 {
                let level = |at| if [a, b, c].contains(&at) { "+" } else { "x" };
                let levels: Vec<&str> = (0..14).map(level).collect();
                let filter = TopicFilter::try_from(levels.join("/")).unwrap();
                too_many.push(RouteChange { filter, members: 1 });
                if too_many.len() == ROUTE_LIMITS.shapes_max + 1 {
                    break 'all;
                }
            }
        }
    }
    let last = u32::try_from(too_many.len() - 1).unwrap();
    too_many.push(route("chat/#", 1));
    let answer = routes(&mut state, 1, 1, &too_many);
    assert_eq!(
        answer,
        ControlAnswer::RoutesRefused {
            ordinals: vec![last]
        }
    );
    let topic = magpie_codec::TopicName::from_static("chat/1");
    assert_eq!(state.routes().nodes_for(&topic).len(), 1);
}

#[test]
fn plain_routes_of_a_dead_node_are_withdrawn_by_later_commands() {
    let mut state = formed(3);
    state.version = Version(5);
    let changes = [route("a", 1), route("b", 1), route("$share/g/a", 2)];
    routes(&mut state, 1, 1, &changes);
    routes(&mut state, 2, 1, &[route("a", 1)]);
    let (node, incarnation) = (NodeId(1), member(1, 1).incarnation);
    apply(&mut state, ControlCommand::MarkDown { node, incarnation });
    assert_eq!(state.routes.shares().count(), 0);
    let filters = |it: &[RouteChange]| Vec::from_iter(it.iter().map(|it| it.filter.clone()));
    assert_eq!(
        state.routes.page_of(node, 0, 1),
        (filters(&changes[..1]), Some(1))
    );
    assert_eq!(
        state.routes.page_of(node, 1, 1),
        (filters(&changes[1..2]), None)
    );

    let added = routes(&mut state, 1, 1, &[route("c", 1)]);
    assert!(matches!(added, ControlAnswer::Refused(_)));
    assert_eq!(
        routes(&mut state, 1, 9, &[route("a", 0)]),
        ControlAnswer::Done
    );
    assert_eq!(nodes_for(&state, "a"), [2]);

    // The node may need the route again.
    apply(&mut state, announce(member(1, 2)));
    let late = routes(&mut state, 1, 1, &[route("b", 0)]);
    assert!(matches!(late, ControlAnswer::Refused(_)));
    assert_eq!(nodes_for(&state, "b"), [1]);
}

#[test]
fn routes_end_with_their_incarnation() {
    let mut state = formed(3);
    routes(
        &mut state,
        1,
        1,
        &[route("chat/#", 1), route("$share/g/chat/+", 2)],
    );
    routes(&mut state, 2, 1, &[route("chat/#", 1)]);
    assert_eq!(nodes_for(&state, "chat/1"), [1, 2]);
    assert!(
        matches!(
            routes(&mut state, 2, 9, &[route("a", 1)]),
            ControlAnswer::Refused(_)
        ),
        "another incarnation"
    );
    routes(&mut state, 2, 1, &[route("chat/#", 0)]);
    assert_eq!(nodes_for(&state, "chat/1"), [1]);
    routes(&mut state, 2, 1, &[route("chat/#", 1)]);
    apply(&mut state, announce(member(1, 2)));
    assert_eq!(nodes_for(&state, "chat/1"), [2]);
    assert_eq!(state.routes.shares().count(), 0);
}

#[test]
fn only_the_first_form_counts() {
    let mut state = formed(3);
    let form = |cluster| ControlCommand::Form {
        cluster,
        settings: Settings::default(),
        members: vec![member(7, 1)],
        version: Version::FIRST,
    };
    assert_eq!(
        apply(&mut state, form(ClusterId(u128::MAX - 1))),
        ControlAnswer::Done,
        "a repeat"
    );
    assert!(matches!(
        apply(&mut state, form(ClusterId(1))),
        ControlAnswer::Refused(_)
    ));
    assert_eq!(state.members.len(), 3);
}

#[test]
fn changed_rows_carry_the_state_to_a_checkpoint() {
    let mut state = formed(3);
    let mut checkpoint = BTreeMap::new();
    let mut save = |state: &mut ControlState| {
        for Row { key, value } in state.take_changed() {
            match value {
                Some(value) => checkpoint.insert(key, value),
                None => checkpoint.remove(&key),
            };
        }
        let as_map = |state: &ControlState| -> BTreeMap<_, _> {
            state
                .rows()
                .into_iter()
                .map(|row| (row.key, row.value.unwrap()))
                .collect()
        };
        assert_eq!(checkpoint, as_map(state));
        let mut again = ControlState::default();
        state
            .rows()
            .into_iter()
            .for_each(|row| again.load(row).unwrap());
        assert_eq!(as_map(&again), checkpoint, "rows load to the same state");
    };
    settle(&mut state);
    routes(
        &mut state,
        1,
        1,
        &[route("chat/#", 1), route("$share/g/chat/+", 2)],
    );
    routes(&mut state, 2, 1, &[route("chat/#", 1)]);
    save(&mut state);
    apply(
        &mut state,
        ControlCommand::MarkDown {
            node: NodeId(1),
            incarnation: member(1, 1).incarnation,
        },
    );
    apply(
        &mut state,
        ControlCommand::SetDirect {
            filters: vec!["telemetry/#".to_owned()],
        },
    );
    save(&mut state);
    apply(&mut state, ControlCommand::Remove { node: NodeId(1) });
    settle(&mut state);
    save(&mut state);
}

#[test]
fn users_rules_and_bans_survive_in_rows() {
    let mut state = formed(1);
    state.take_changed();
    let rule = serde_json::from_str(
        r#"{"effect":"allow","action":"all","who":"user:anna","pattern":"a/%u/#"}"#,
    )
    .unwrap();
    let add = ControlCommand::Access(Change::AddRule { rule });
    let answer = apply(&mut state, add.clone());
    let ControlAnswer::Access(magpie_access::Changed::Rule(id)) = answer else {
        panic!("{answer:?}");
    };
    // A retry after a lost response adds nothing and changes no row.
    assert_eq!(state.take_changed().len(), 2);
    assert_eq!(apply(&mut state, add), answer);
    assert!(state.take_changed().is_empty());

    let ban = |now_ms| {
        ControlCommand::Access(Change::AddBan {
            target: "address:10.0.0.1".parse().unwrap(),
            ban: magpie_access::Ban {
                reason: String::new(),
                until_ms: Some(10),
            },
            now_ms,
        })
    };
    apply(&mut state, ban(0));
    let mut copy = ControlState::default();
    for row in state.rows() {
        copy.load(row).unwrap();
    }
    assert_eq!(copy.access().revision(), state.access().revision());
    let rules = copy.access().snapshot();
    assert!(rules.rules().contains_key(&id));
    assert_eq!(rules.ban_count(), 1);

    // A removed entry is a row without a value.
    state.take_changed();
    let remove = ControlCommand::Access(Change::RemoveRule { id });
    apply(&mut state, remove);
    let gone = state
        .take_changed()
        .into_iter()
        .filter(|row| row.value.is_none());
    assert_eq!(gone.count(), 1);
}

#[test]
fn a_change_that_breaks_a_limit_is_refused_in_words() {
    let mut state = formed(1);
    let long = ControlCommand::Access(Change::AddBan {
        target: "user:x".parse().unwrap(),
        ban: magpie_access::Ban {
            reason: "x".repeat(1000),
            until_ms: None,
        },
        now_ms: 0,
    });
    let answer = apply(&mut state, long);
    let ControlAnswer::Refused(why) = answer else {
        panic!("{answer:?}");
    };
    assert!(why.contains("256 bytes"), "{why}");
}

#[test]
fn splits_are_remembered_through_later_restores() {
    let mut state = formed(3);
    for (partitions, index) in [(16, 100), (16, 200), (64, 300), (64, 400)] {
        state.split(partitions, index);
        state.restore(NodeId(9), index.into());
        let rows = std::mem::take(&mut state).rows();
        rows.into_iter().for_each(|row| state.load(row).unwrap());
    }
    let splits = state.splits().into_iter();
    let splits = splits.map(|it| (crate::Position(it.upto).index(), it.partitions));
    assert_eq!(Vec::from_iter(splits), [(100, 8), (300, 16)]);
    assert_eq!(loads(&state), BTreeMap::from([(9, (64, 64))]));
}

#[test]
fn a_restored_cluster_has_one_member_a_new_id_and_the_old_mark() {
    let mut old = formed(3);
    settle(&mut old);
    let old_id = old.cluster().unwrap();
    old.restore(NodeId(9), 12345);
    let mut new = ControlState::default();
    old.rows()
        .into_iter()
        .for_each(|row| new.load(row).unwrap());

    let mark = |id: ClusterId| magpie_codec::IdScheme::new(id.0);
    assert_ne!(new.cluster(), Some(old_id));
    assert_eq!(new.cluster().map(mark), Some(mark(old_id)));
    assert_eq!(new.replaced(), [old_id]);
    assert_eq!(loads(&new), BTreeMap::from([(9, (8, 8))]));
    assert!(new.founders().is_empty() && plan(&new, &Observed::default()).is_none());
    let first_start = ControlCommand::Announce {
        member: member(9, 1),
        previous: Incarnation::default(),
    };
    assert_eq!(apply(&mut new, first_start), ControlAnswer::Done);
    assert_eq!(
        apply(&mut new, announce(member(1, 2))),
        refused("not a member")
    );
}

#[test]
fn a_partition_gets_the_smallest_share_until_that_node_is_removed() {
    let mut state = formed(4);
    settle(&mut state);
    let shares = |state: &ControlState| {
        let partitions = state.placement().keys();
        Vec::from_iter(partitions.map(|it| Some(state.memory_share(*it)?.bytes)))
    };
    assert_eq!(shares(&state), [None; 8]);
    for (node, bytes) in [(1, 600_000), (2, 6_000_000), (3, 6_000_000)] {
        let node = NodeId(node);
        let offer = Some(MemoryOffer {
            bytes,
            limit_bytes: 2 * bytes,
        });
        let answer = apply(&mut state, ControlCommand::SetBudget { node, offer });
        assert_eq!(answer, ControlAnswer::Done);
    }
    let (node, incarnation) = (NodeId(1), member(1, 1).incarnation);
    apply(&mut state, ControlCommand::MarkDown { node, incarnation });
    // Each node has six replicas.
    let placed = state.placement().values();
    let expected = placed.map(|it| {
        Some(if it.contains(&node) {
            100_000
        } else {
            1_000_000
        })
    });
    assert_eq!(shares(&state), Vec::from_iter(expected));

    let changes = (0..100).map(|number| RouteChange {
        filter: format!("{number:0848}").try_into().unwrap(),
        members: 1,
    });
    let routes = ControlCommand::Routes {
        node: NodeId(2),
        incarnation: member(2, 1).incarnation,
        changes: changes.collect(),
    };
    assert_eq!(apply(&mut state, routes), ControlAnswer::Done);
    assert_eq!(state.memory(), 100_000);
    // A route counts once, however many nodes have it.
    for (filter, bytes) in [("a/+", 251), ("$share/g/a/+", 839)] {
        for (node, members, counts) in [
            (2, 1, 1),
            (2, 1, 1),
            (3, 1, 1),
            (2, 0, 1),
            (3, 0, 0),
            (3, 0, 0),
        ] {
            let filter = filter.try_into().unwrap();
            let routes = ControlCommand::Routes {
                node: NodeId(node),
                incarnation: member(node, 1).incarnation,
                changes: vec![RouteChange { filter, members }],
            };
            assert_eq!(apply(&mut state, routes), ControlAnswer::Done);
            assert_eq!(state.memory(), 100_000 + counts * bytes);
        }
    }
    // The routes take what exceeds a sixteenth of the budget, in steps of a sixty-fourth.
    let share = state.divide(600_000, [0; 6].into_iter()).share(0);
    assert_eq!(share.bytes, (600_000 - 6 * 9375) / 6);
    assert_eq!(state.memory_ceiling(0), Some(600_000));
    assert_eq!(state.memory_ceiling(100_000), Some(600_000 / 16));

    assert_eq!(state.smallest_budget(), Some(node));

    let (busy, idle) = (PartitionId(0), PartitionId(1));
    assert!(!state.needs_memory_report(idle, 1000));
    assert!(state.needs_memory_report(busy, 500_000));
    let before = shares(&state);
    let uses = vec![(busy, 500_000)];
    apply(&mut state, ControlCommand::ReportMemory { uses });
    assert!(shares(&state)[0] > before[0] && shares(&state)[1] < before[1]);
    assert!(!state.needs_memory_report(busy, 500_001));

    let mut loaded = ControlState::default();
    state
        .rows()
        .into_iter()
        .for_each(|row| loaded.load(row).unwrap());
    assert_eq!(
        (shares(&loaded), loaded.memory()),
        (shares(&state), 100_000)
    );
    assert_eq!(
        apply(&mut state, ControlCommand::Remove { node }),
        ControlAnswer::Done
    );
    assert_eq!(state.budget(node), None);
}

#[test]
fn a_lowered_offer_ends_with_its_node() {
    let mut state = formed(3);
    settle(&mut state);
    let limit_bytes = 512 << 20;
    let usual = MemoryOffer::budget_for(limit_bytes);
    let offer = |state: &mut ControlState, node, bytes| {
        let offer = Some(MemoryOffer { bytes, limit_bytes });
        apply(state, ControlCommand::SetBudget { node, offer });
    };
    let limits = |state: &ControlState| {
        let share = state.memory_share(PartitionId(0));
        (share, state.memory_ceiling(0), state.smallest_budget())
    };
    (1..=3).for_each(|node| offer(&mut state, NodeId(node), usual));
    let whole = limits(&state);

    let (node, incarnation) = (NodeId(1), member(1, 1).incarnation);
    offer(&mut state, node, usual / 64);
    assert_eq!(state.memory_ceiling(0), Some(usual / 64));
    assert_eq!(state.smallest_budget(), Some(node));
    apply(&mut state, ControlCommand::MarkDown { node, incarnation });
    assert_eq!(limits(&state), whole);
}
