//! What an operation on memberships costs does not grow with the number of partitions.

use std::collections::BTreeMap;
use std::fmt::Debug;

use magpie_state::control::ControlCommand;
use magpie_state::partition::PartitionCommand;
use magpie_state::{Version, partition_of};
use magpie_storage::{GroupId, StoppedDataDir};
use magpie_tests::until;

use super::*;

const REPEATS: usize = 6;
/// The commands and records that timers cause, whatever the clients do.
const PERIODIC: &[&str] = &[
    "ComputeDigest",
    "ForgetSkipped",
    "NodeAlive",
    "Progress",
    "Tick",
    "Trim",
];
/// The commands of the set-up, which may be reported or reach a partition late.
const SET_UP: &[&str] = &["Access", "History", "SetLimits"];

/// The linearizable reads of an operation, which must be the same each time.
async fn reads(node: &Node, operation: impl AsyncFn(usize)) -> u64 {
    let total = || node.http.metric("magpie_partition_reads_total").unwrap();
    let mut counts = Vec::new();
    for number in 0..REPEATS {
        let before = total();
        operation(number).await;
        counts.push(total() - before);
    }
    assert_eq!(counts, [counts[0]; REPEATS]);
    counts[0]
}

/// The commit indexes of the control group and the partitions, in the order of their group ids.
fn commit_indexes(node: &Node, partitions: usize) -> Vec<u64> {
    let metrics = node.http.metrics();
    let index = |group| {
        let series = format!("magpie_raft_committed_entries_total{{group=\"{group}\"}} ");
        let value = metrics.lines().find_map(|it| it.strip_prefix(&series));
        value.unwrap().parse().unwrap()
    };
    let partitions = (0..partitions).map(|it| it.to_string());
    ["control".to_owned()]
        .into_iter()
        .chain(partitions)
        .map(index)
        .collect()
}

/// Counts a stopped node's log entries above these indexes by kind, without unrelated ones.
fn entries_above(node: &Node, indexes: &[u64]) -> BTreeMap<String, usize> {
    let dir = StoppedDataDir::open(&node.data_dir(), Version::NEWEST.0).unwrap();
    let log = dir.log().unwrap();
    let mut counts = BTreeMap::new();
    for (group, index) in (0..).map(GroupId).zip(indexes) {
        let kept = log.range(group);
        assert!(kept.start <= index + 1, "the log is purged");
        for entry in log.read(group, index + 1..kept.end, usize::MAX).unwrap() {
            let mut kinds = kinds(group, &entry.payload);
            kinds.retain(|it| !PERIODIC.iter().chain(SET_UP).any(|other| other == it));
            if !kinds.is_empty() {
                *counts.entry(kinds.join(" + ")).or_default() += 1;
            }
        }
    }
    counts
}

/// The kind of a command, or the kinds of a batch's records.
fn kinds(group: GroupId, command: &Bytes) -> Vec<String> {
    if group == GroupId(0) {
        return vec![variant(ControlCommand::decode(command).unwrap())];
    }
    match PartitionCommand::decode(command).unwrap() {
        PartitionCommand::Append(batch) => batch.records().map(variant).collect(),
        other => vec![variant(other)],
    }
}

fn variant(value: impl Debug) -> String {
    let text = format!("{value:?}");
    text.chars().take_while(char::is_ascii_alphabetic).collect()
}

/// Checks the costs of a join, a member list, and a connect with its chat list.
async fn check_costs(partitions: usize) {
    let count = partitions.to_string();
    let settings = [
        ("partitions", &*count),
        ("allow_anonymous", "true"),
        ("cluster.chats", "true"),
        ("cluster.membership_routes_max", "2"),
        ("cluster.heartbeat", "1s"),
        ("cluster.log_retain", "1h"),
    ];
    let mut running = Node::new(&settings).started();
    let node = &running;
    node.add_user("first", "first");
    node.ctl("history set c/# --for 1h");
    for chat in 0..2 {
        change(node, &format!("membership add first c/first-{chat}"));
    }
    until("the backfill", || {
        node.process().log().matches("backfill complete").count() == partitions
    });
    let _covered = connected(node, "first", "first").await;
    node.http.expect(
        "PUT /history-rules/c%2F%23",
        json!({ "for_s": 60, "bytes_max": 1 << 26 }),
        200,
    );
    (0..REPEATS).for_each(|it| node.add_user(&format!("u{it}"), &format!("u{it}")));

    // Each user and its chat are in different partitions.
    let chat = |it| {
        (0..)
            .map(|n| format!("c/{it}-{n}"))
            .find(|chat| partition_of(chat, 8) != partition_of(&format!("u{it}"), 8))
            .unwrap()
    };
    let path = |it| chat(it).replace('/', "%2F");
    let before = commit_indexes(node, partitions);
    let join = reads(node, async |it| {
        drop(node.http.expect(
            &format!("PUT /users/u{it}/memberships/{}", path(it)),
            "{}",
            200,
        ))
    })
    .await;
    let members = reads(node, async |it| {
        assert_eq!(
            column(
                &node.http.get(&format!("/memberships?filter={}", path(it))),
                "user"
            )
            .len(),
            1
        )
    })
    .await;
    let devices = parking_lot::Mutex::new(Vec::new());
    let connect = reads(node, async |it| {
        let mut options = device(node, &format!("u{it}"));
        (options.username, options.password) = (
            Some(options.client_id.clone()),
            Some(format!("u{it}").into()),
        );
        (
            options.clean_start,
            options.properties.session_expiry_interval_s,
        ) = (true, 0);
        let mut client = Client::connect(options).await.unwrap();
        client
            .publish("$chats/", "", QoS::AtMostOnce, false, None)
            .await
            .unwrap();
        assert!(next_text(&mut client).await.contains(&chat(it)));
        devices.lock().push(client);
    })
    .await;
    assert_eq!(
        [join, members, connect],
        [1, 2, 4],
        "{partitions} partitions"
    );

    running.kill();
    // A join has three entries, a member list has none, and a connect has one.
    let expected = [
        ("TopicMembership", 2),
        ("ConfirmMemberships", 1),
        ("Attach", 1),
    ];
    let expected = expected.map(|(kind, each)| (kind.to_owned(), each * REPEATS));
    let mut expected = BTreeMap::from(expected);
    // The first connect announces the covering route, which serves all later ones.
    expected.insert("Routes".to_owned(), 1);
    assert_eq!(
        entries_above(&running, &before),
        expected,
        "{partitions} partitions"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_a_member_list_and_a_connect_cost_the_same_with_8_and_64_partitions() {
    check_costs(8).await;
    check_costs(64).await;
}
