//! What an operation on memberships costs does not grow with the number of partitions.

use magpie_tests::until;

use super::*;
use magpie_state::partition_of;

const REPEATS: usize = 6;

/// The log entries of the control group and of the partitions, and the linearizable reads.
type Cost = [u64; 3];

fn counts(node: &Node) -> Cost {
    let names = [
        r#"raft_committed_entries_total{group="control"}"#,
        "raft_committed_entries_total",
        "partition_reads_total",
    ];
    let [control, all, reads] = names.map(|it| node.http.metric(&format!("magpie_{it}")).unwrap());
    [control, all - control, reads]
}

/// Periodic work can only add to a count, so the least of several is exact.
async fn cost(node: &Node, operation: impl AsyncFn(usize)) -> Cost {
    let mut least = [u64::MAX; 3];
    for number in 0..REPEATS {
        let before = counts(node);
        operation(number).await;
        let after = counts(node);
        least = std::array::from_fn(|at| least[at].min(after[at].saturating_sub(before[at])));
    }
    least
}

/// The costs of a join, a member list, and a connect with its chat list.
async fn costs(partitions: usize) -> [Cost; 3] {
    let count = partitions.to_string();
    let settings = [
        ("partitions", &*count),
        ("allow_anonymous", "true"),
        ("cluster.chats", "true"),
        ("cluster.membership_routes_max", "2"),
        ("cluster.heartbeat", "1s"),
    ];
    let node = &Node::new(&settings).started();
    node.add_user("first", "first");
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
    let join = cost(node, async |it| {
        drop(node.http.expect(
            &format!("PUT /users/u{it}/memberships/{}", path(it)),
            "{}",
            200,
        ))
    })
    .await;
    let members = cost(node, async |it| {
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
    let connect = cost(node, async |it| {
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
    [join, members, connect]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_a_member_list_and_a_connect_cost_the_same_with_8_and_64_partitions() {
    let expected = [[0, 3, 1], [0, 0, 2], [0, 1, 4]];
    assert_eq!([costs(8).await, costs(64).await], [expected; 2]);
}
