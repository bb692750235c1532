//! The start of a membership's subscription, in the connection and in the stored session.

use std::cell::Cell;
use std::time::Duration;

use magpie_codec::{QoS, ReasonCode, SubscriptionOptions, Text, TopicFilter};
use magpie_state::{
    Basis, ClientId, MembershipChange, MembershipOptions, Position, Record, StoredSubscription,
    TopicMembershipRecord, VisibleHistory,
};

use crate::authentication::{now_s, token, with_tokens};
use crate::client::{Greeting, TestClient, text};
use crate::node::TestNode;
use crate::token_acl::ann;

const QOS1: QoS = QoS::AtLeastOnce;

pub(crate) async fn join(node: &TestNode, user: &'static str, filter: &'static str) {
    join_all(node, user, [TopicFilter::from_static(filter)]).await;
}

async fn join_all<const N: usize>(node: &TestNode, user: &'static str, filters: [TopicFilter; N]) {
    let changes = filters.map(|filter| MembershipChange {
        user: Text::from_static(user),
        filter,
        options: Some(MembershipOptions {
            qos: QOS1,
            may_publish: false,
            history: VisibleHistory::Joined,
            receipts: false,
        }),
    });
    node.cluster
        .memberships
        .change(
            &Vec::from_iter(changes.into_iter().map(Into::into)),
            Duration::from_secs(60),
        )
        .await
        .unwrap();
}

async fn connect(node: &TestNode, user: &'static str) -> TestClient {
    let claims = format!(r#"{{"sub":"{user}","exp":{},"acl":null}}"#, now_s() + 600);
    let greeting = Greeting {
        user: Some((user, token(&claims))),
        ..Greeting::durable()
    };
    TestClient::greet(node.address, user, greeting).await.0
}

/// An unacknowledged older message holds the session's floor below the join, as a node's death before its next report does.
#[tokio::test]
async fn a_resumed_session_delivers_nothing_that_its_connection_skipped_at_the_join() {
    let (node, _secret) = with_tokens().await;
    let (mut writer, mut phone) = (connect(&node, "writer").await, connect(&node, "ann").await);
    phone.subscribe("chat/a", QOS1).await;
    writer.publish("chat/a", QOS1, "unacknowledged").await;
    phone.next_unacknowledged().await;
    let partition_of = |topic: &str| magpie_state::partition_of(topic, node.cluster.partitions());
    let mut topics = (0..).map(|number| format!("group/{number}"));
    let topic = topics
        .find(|it| partition_of(it) == partition_of("chat/a"))
        .unwrap();
    let is_joined = Cell::new(false);
    let joining = async {
        join(&node, "ann", "group/#").await;
        is_joined.set(true);
    };
    let publishing = async {
        while !is_joined.get() {
            writer.publish(&topic, QOS1, "during the join").await;
        }
    };
    tokio::join!(joining, publishing);
    writer.publish(&topic, QOS1, "after the join").await;
    while text(&phone.next().await) != "after the join" {}
    phone.disconnect(ReasonCode::Success, None).await;

    writer.publish(&topic, QOS1, "while offline").await;
    let mut phone = connect(&node, "ann").await;
    assert_eq!(
        phone.next_payloads(2).await,
        ["unacknowledged", "while offline"]
    );
}

#[tokio::test]
async fn a_resumed_session_delivers_nothing_from_before_a_subscribe_during_the_join() {
    let (node, _secret) = with_tokens().await;
    let (mut writer, mut phone) = (connect(&node, "writer").await, connect(&node, "ann").await);
    // This record stands for a join that has reached the stored session, but not the connection.
    let client = ClientId(Text::from_static("ann"));
    let session = node
        .cluster
        .inspector
        .session(&client)
        .await
        .unwrap()
        .unwrap();
    let partition = magpie_state::partition_of("group", node.cluster.partitions());
    let joined = Record::TopicMembership(Box::new(TopicMembershipRecord::Started {
        client: client.clone(),
        epoch: session.attached.unwrap().0,
        revision: Position::START,
        subscriptions: vec![StoredSubscription {
            filter: TopicFilter::from_static("group"),
            options: SubscriptionOptions {
                qos: QOS1,
                ..SubscriptionOptions::default()
            },
            id: None,
            since: vec![(partition, Position::START)],
            basis: Basis::Membership(QOS1),
        }],
    }));
    assert!(node.cluster.sessions.commit(&client, joined).await.unwrap());
    // This holds the session's floor.
    let mut topics = (0..).map(|number| format!("chat/{number}"));
    let is_beside =
        |it: &String| magpie_state::partition_of(it, node.cluster.partitions()) == partition;
    let beside = topics.find(is_beside).unwrap();
    phone.subscribe(&beside, QOS1).await;
    writer.publish(&beside, QOS1, "unacknowledged").await;
    phone.next_unacknowledged().await;

    writer.publish("group", QOS1, "skipped").await;
    phone.subscribe("group", QOS1).await;
    join(&node, "ann", "group").await;
    writer.publish("group", QOS1, "after the join").await;
    assert_eq!(text(&phone.next().await), "after the join");
    phone.disconnect(ReasonCode::Success, None).await;

    writer.publish("group", QOS1, "while offline").await;
    let mut phone = connect(&node, "ann").await;
    assert_eq!(
        phone.next_payloads(2).await,
        ["unacknowledged", "while offline"]
    );
}

#[tokio::test]
async fn nothing_is_queued_for_a_membership_that_the_token_denies() {
    let (node, _secret) = with_tokens().await;
    join(&node, "ann", "private/a").await;
    let greeting = Greeting {
        user: ann(r#""acl":[{"permission":"deny","topic":"private/+"}]"#).user,
        ..Greeting::durable()
    };
    let (phone, _) = TestClient::greet(node.address, "ann", greeting).await;
    join(&node, "ann", "private/b").await;
    drop(phone);
    node.gone("ann").await;
    let mut writer = connect(&node, "writer").await;
    let topics = ["private/a", "private/b"];
    for topic in topics {
        writer.publish(topic, QOS1, "denied").await;
    }
    let mut phone = connect(&node, "ann").await;
    for topic in topics {
        writer.publish(topic, QOS1, "allowed").await;
        assert_eq!(text(&phone.next().await), "allowed");
    }
}

#[tokio::test]
async fn a_connect_and_a_close_each_write_the_table_once() {
    let (node, _secret) = with_tokens().await;
    let chat = |number| TopicFilter::try_from(format!("chat/{number}")).unwrap();
    join_all::<50>(&node, "ann", std::array::from_fn(chat)).await;
    let table = || {
        let totals = node.node.totals();
        (totals.subscriptions, totals.table_writes)
    };
    // The session is new at first, and then resumed.
    for before in [0, 2] {
        let phone = connect(&node, "ann").await;
        assert_eq!(table(), (50, before + 1));
        phone.disconnect(ReasonCode::Success, None).await;
        crate::until("an empty table", || table().0 == 0).await;
        assert_eq!(table(), (0, before + 2));
    }
}
