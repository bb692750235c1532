use magpie_state::Incarnation;

use super::*;

fn members(up: &[u64], down: &[u64]) -> Vec<Member> {
    let member = |id: &u64, state| Member {
        id: NodeId(*id),
        incarnation: Incarnation::default(),
        name: String::new(),
        cluster_addr: String::new(),
        http_addr: String::new(),
        mqtt_addr: String::new(),
        state,
    };
    let up = up.iter().map(|id| member(id, MemberState::Up));
    up.chain(down.iter().map(|id| member(id, MemberState::Down)))
        .collect()
}

fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

/// `up` and `down` members, `voters` and `learners` now, those that have caught up: the next voters and learners.
fn check(members: [&[u64]; 2], now: [&[u64]; 2], caught_up: &[u64], expected: Option<[&[u64]; 2]>) {
    check_in("", members, now, caught_up, expected);
}

/// The same with a zone for each node from 1 on, as a letter.
fn check_in(
    zones: &str,
    [up, down]: [&[u64]; 2],
    [voters, learners]: [&[u64]; 2],
    caught_up: &[u64],
    expected: Option<[&[u64]; 2]>,
) {
    let now = magpie_raft::Members {
        voters: ids(voters),
        learners: ids(learners),
        is_joint: false,
        joint: None,
        index: 1,
    };
    let caught_up = ids(caught_up);
    let zones = (1..).map(NodeId).zip(zones.chars().map(String::from));
    let members = members(up, down);
    let counted = members.iter().map(|it| it.id).collect();
    let spread = Spread::new(&members, &counted, &zones.collect(), 3);
    let next = next_members(&members, &spread, &now, NodeId(1), |node| {
        caught_up.contains(&node)
    });
    assert_eq!(
        next,
        expected.map(|[voters, learners]| (ids(voters), ids(learners)))
    );
}

#[test]
fn nothing_to_do() {
    check([&[1, 2, 3], &[]], [&[1, 2, 3], &[]], &[1, 2, 3], None);
    check([&[1, 2], &[3]], [&[1, 2, 3], &[]], &[1, 2], None);
    check(
        [&[1, 2, 3, 4], &[]],
        [&[1, 2, 3], &[4]],
        &[1, 2, 3, 4],
        None,
    );
    check([&[1, 2], &[]], [&[1, 2], &[]], &[1, 2], None);
}

#[test]
fn a_newcomer_learns_before_it_votes() {
    check([&[1, 2, 3], &[]], [&[1], &[]], &[1], Some([&[1], &[2, 3]]));
    check([&[1, 2, 3], &[]], [&[1], &[2, 3]], &[1, 2], None);
    check(
        [&[1, 2, 3], &[]],
        [&[1], &[2, 3]],
        &[1, 2, 3],
        Some([&[1, 2, 3], &[]]),
    );
    check([&[1, 2], &[]], [&[1], &[2]], &[1, 2], Some([&[1, 2], &[]]));
}

#[test]
fn a_member_that_was_replaced_leaves_when_its_successor_has_caught_up() {
    check(
        [&[1, 2, 4], &[]],
        [&[1, 2, 3], &[]],
        &[1, 2],
        Some([&[1, 2, 3], &[4]]),
    );
    check([&[1, 2, 4], &[]], [&[1, 2, 3], &[4]], &[1, 2], None);
    check(
        [&[1, 2, 4], &[]],
        [&[1, 2, 3], &[4]],
        &[1, 2, 4],
        Some([&[1, 2, 4], &[]]),
    );
}

#[test]
fn a_removed_member_leaves() {
    check(
        [&[1, 2], &[]],
        [&[1, 2, 3], &[]],
        &[1, 2],
        Some([&[1, 2], &[]]),
    );
    check([&[1], &[]], [&[1, 2], &[]], &[1], Some([&[1], &[]]));
}

#[test]
fn a_voter_that_is_down_gives_way_to_a_learner() {
    check(
        [&[1, 2, 4], &[3]],
        [&[1, 2, 3], &[4]],
        &[1, 2, 4],
        Some([&[1, 2, 4], &[3]]),
    );
}

#[test]
fn emptied_members_give_up_their_votes_down_to_three() {
    let voters_after = |up: &[u64], down: &[u64], voters: &[u64]| {
        let members = members(up, down);
        let all = BTreeSet::from_iter(members.iter().map(|it| it.id));
        let now = magpie_raft::Members {
            voters: ids(voters),
            learners: &all - &ids(voters),
            ..Default::default()
        };
        let spread = Spread::new(&members, &ids(up), &Zones::default(), 3);
        let next = next_members(&members, &spread, &now, NodeId(1), |_| true);
        next.map_or(now.voters, |(voters, _)| voters)
    };
    let five = &[1, 2, 3, 4, 5];
    assert_eq!(voters_after(five, &[6, 7], five), ids(five));
    assert_eq!(
        voters_after(&[1, 2, 3, 4], &[5, 6, 7], five),
        ids(&[1, 2, 3])
    );
    assert_eq!(
        voters_after(&[1, 2, 4], &[3, 5, 6, 7], &[1, 2, 3]),
        ids(&[1, 2, 4])
    );
    assert_eq!(voters_after(&[1, 2], &[3], &[1, 2, 3]), ids(&[1, 2, 3]));
}

#[test]
fn voters_spread_over_zones() {
    let (four, six) = (&[1, 2, 3, 4], &[1, 2, 3, 4, 5, 6]);
    let spread: [&[u64]; 2] = [&[1, 3, 4], &[2]];
    check_in("aabc", [four, &[]], [&[1, 2, 3], &[4]], four, Some(spread));
    check_in("aabc", [four, &[]], spread, four, None);
    check_in("aabc", [four, &[]], [&[1, 2, 3], &[4]], &[1, 2, 3], None);
    let first_five: [&[u64]; 2] = [&[1, 2, 3, 4, 5], &[6]];
    check_in("aabbcc", [six, &[]], first_five, six, None);
    let spread: [&[u64]; 2] = [&[1, 2, 4, 5, 6], &[3]];
    check_in("aaabbc", [six, &[]], first_five, six, Some(spread));
}

#[test]
fn three_voters_replace_five_that_would_depend_on_one_zone() {
    let five = &[1, 2, 3, 4, 5];
    let three: [&[u64]; 2] = [&[1, 4, 5], &[2, 3]];
    check_in("aaabc", [five, &[]], [five, &[]], five, Some(three));
    check_in("aaabc", [five, &[]], three, five, None);
    // Fewer voters do not help with two zones.
    check_in("aaabb", [five, &[]], [five, &[]], five, None);
}

#[test]
fn a_voter_that_is_down_gives_way_only_where_the_spread_stays() {
    let now: [&[u64]; 2] = [&[1, 2, 3], &[4]];
    let up = &[1, 2, 4];
    check_in("abca", [up, &[3]], now, up, None);
    check_in("abcc", [up, &[3]], now, up, Some([up, &[3]]));
}

#[test]
fn the_spread_never_leaves_a_majority_of_the_voters_down() {
    let (up, down) = (&[1, 2, 3], &[4, 5]);
    check_in(
        "aaabc",
        [up, down],
        [&[1, 2, 3, 4, 5], &[]],
        up,
        Some([up, down]),
    );
}
