//! Replays that meet queued messages, and changes between their steps: of history, of the permission, and by the client.

use std::time::Duration;

use magpie_access::{Action, Effect};
use magpie_codec::Text;
use magpie_state::{MembershipChange, MembershipOptions, VisibleHistory};

use super::*;
use crate::token_acl::ann;

/// The Receive Maximum of the readers.
const WINDOW: usize = 5;
const FROM_ALL: &str = "$from/all/chat/a";
const LIVE: &str = "$from/live";

fn slow(greeting: Greeting, is_persistent: bool) -> Greeting {
    let session = match is_persistent {
        true => Greeting::durable(),
        false => Greeting::default(),
    };
    Greeting {
        receive_maximum: NonZeroU16::new(WINDOW as u16),
        change: |connect| connect.keep_alive_s = 0,
        user: greeting.user,
        ..session
    }
}

async fn connect(node: &TestNode, greeting: Greeting, is_persistent: bool) -> TestClient {
    let id = format!("reader-{is_persistent}");
    let greeting = slow(greeting, is_persistent);
    TestClient::greet(node.address, &id, greeting).await.0
}

async fn set_rule(node: &TestNode, filter: &str, bytes_max: u64, now_ms: u64) {
    let change = HistoryChange::Set {
        filter: filter.to_owned(),
        retention_s: 3600,
        bytes_max,
        now_ms,
        edit_within_s: 0,
        announces_erasures: false,
        has_chats: false,
        stores_qos0: false,
        user_bytes_per_day: 0,
        restrictions: magpie_state::Restrictions::default(),
    };
    node.cluster.history.change(change).await.unwrap();
}

/// Has the budget of `filter` drop all messages of `topic` so far.
async fn drop_history(node: &TestNode, filter: &str, topic: &'static str) {
    set_rule(node, filter, 4096, wall_ms()).await;
    let flushed = node.cluster.erasures.flush(Duration::from_secs(60)).await;
    assert!(flushed.unwrap().is_empty());
    let partition = node.cluster.partition_of(&TopicName::from_static(topic));
    let selections = [HistorySelection::new(TopicFilter::from_static(topic), 1)];
    for _ in 0..3000 {
        let pages = node.cluster.history.read(partition, &selections).await;
        if pages.unwrap()[0].messages.is_empty() {
            return set_rule(node, filter, 1 << 30, wall_ms()).await;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("the budget has not dropped {topic}");
}

async fn set_membership(node: &TestNode, filter: &str, history: VisibleHistory) {
    let change = MembershipChange {
        user: Text::from_static("ann"),
        filter: TopicFilter::try_from(filter).unwrap(),
        options: Some(MembershipOptions {
            qos: QOS1,
            may_publish: false,
            history,
            receipts: false,
        }),
    };
    let changes = [change.into()];
    let changed = node
        .cluster
        .memberships
        .change(&changes, Duration::from_secs(60));
    changed.await.unwrap();
}

/// The user ann, who may read only by her memberships.
fn member() -> Greeting {
    ann(r#""acl":[{"topic":"other"}]"#)
}

/// A node that keeps `chat/#` and takes tokens, and a publisher that no ACL rule of a test restricts.
async fn start_with_tokens() -> (TestNode, TestClient, impl Sized) {
    let (node, secret) = with_tokens().await;
    keep(&node, "chat/#").await;
    let writer = TestClient::greet(node.address, "writer", ann(r##""acl":[{"topic":"#"}]"##));
    let writer = writer.await.0;
    (node, writer, secret)
}

/// Receives at most `most` consecutive numbers from `first` on, and then a notice. Returns its reason.
async fn reason_after(reader: &mut TestClient, first: usize, most: usize) -> String {
    for number in first..=first + most {
        let publish = reader.next().await;
        if topic(&publish) == "$from/gap" {
            let notice: Value = serde_json::from_slice(&publish.payload).unwrap();
            return notice["reason"].as_str().unwrap().to_owned();
        }
        assert_eq!(text(&publish), number.to_string());
    }
    panic!("no notice after {most} messages");
}

/// Leaves a persistent session that is subscribed to `filter`.
async fn queue_for(node: &TestNode, filter: &str) {
    let mut reader = connect(node, Greeting::default(), true).await;
    reader.subscribe(filter, QOS1).await;
    reader.disconnect(ReasonCode::Success, None).await;
}

/// Resumes that session with a replay. Acknowledges nothing before the SUBACK, so only the first window is delivered from the queue by then.
async fn resume_with(node: &TestNode, from: &str) -> TestClient {
    let mut reader = connect(node, Greeting::default(), true).await;
    reader.subscribe(from, QOS1).await;
    reader
}

#[tokio::test]
async fn queued_messages_that_the_budget_has_dropped_precede_history() {
    let (node, mut writer) = start().await;
    queue_for(&node, "chat/a").await;
    write(&mut writer, &["chat/a"], 0..1200).await;
    drop_history(&node, "chat/#", "chat/a").await;
    write(&mut writer, &["chat/a"], 1200..1300).await;
    let mut reader = resume_with(&node, FROM_ALL).await;
    expect(&mut reader, &["chat/a"], 0..1300).await;
    reader.hears_nothing().await;
}

/// The rule's time is that of its proposal, and a partition takes it later.
#[tokio::test]
async fn queued_messages_from_before_a_rule_was_in_force_are_delivered() {
    let node = TestNode::start().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    let proposed_ms = wall_ms();
    queue_for(&node, "chat/a").await;
    write(&mut writer, &["chat/a"], 0..50).await;
    set_rule(&node, "chat/#", 1 << 30, proposed_ms).await;
    write(&mut writer, &["chat/a"], 50..60).await;
    let mut reader = resume_with(&node, FROM_ALL).await;
    expect(&mut reader, &["chat/a"], 0..60).await;
    reader.hears_nothing().await;
}

#[tokio::test]
async fn each_rule_of_a_wildcard_has_its_own_floor() {
    let node = TestNode::start().await;
    let partition_of = |topic: &str| magpie_state::partition_of(topic, node.cluster.partitions());
    let [new, live] = ["new", "live"].map(|level| {
        let mut topics = (0..).map(|number| format!("chat/{level}/{number}"));
        topics
            .find(|it| partition_of(it) == partition_of("chat/a"))
            .unwrap()
    });
    let topics = ["chat/a", &new];
    let mut writer = TestClient::connect(node.address, "writer").await;
    let proposed_ms = wall_ms();
    keep(&node, "chat/a").await;
    // The replay does not take the place of these first messages, so it makes no difference if they arrive before the SUBACK.
    queue_for(&node, "chat/#").await;
    write(&mut writer, &[&live], 0..WINDOW).await;
    write(&mut writer, &topics, 0..20).await;
    set_rule(&node, "chat/new/#", 1 << 30, proposed_ms).await;
    write(&mut writer, &topics, 20..40).await;
    let mut reader = resume_with(&node, "$from/all/chat/#").await;
    expect(&mut reader, &[&live], 0..WINDOW).await;
    expect(&mut reader, &topics, 0..40).await;
    reader.hears_nothing().await;
}

#[tokio::test]
async fn a_rule_that_is_added_between_two_steps_is_no_gap() {
    let node = TestNode::start().await;
    keep(&node, "chat/a").await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    write(&mut writer, &["chat/a"], 0..1100).await;
    let mut reader = connect(&node, Greeting::default(), false).await;
    reader.subscribe("$from/all/chat/#", QOS1).await;
    expect(&mut reader, &["chat/a"], 0..1).await;
    keep(&node, "chat/#").await;
    expect(&mut reader, &["chat/a"], 1..1100).await;
    reader.hears_nothing().await;
}

#[tokio::test]
async fn a_resumed_replay_delivers_the_queued_messages_that_history_has_dropped() {
    let (node, mut writer) = start().await;
    write(&mut writer, &["chat/a"], 0..1100).await;
    let mut reader = resume_with(&node, FROM_ALL).await;
    reader.next_unacknowledged().await;
    drop(reader);
    node.gone("reader-true").await;
    write(&mut writer, &["chat/a"], 1100..1150).await;
    drop_history(&node, "chat/#", "chat/a").await;
    let mut reader = connect(&node, Greeting::default(), true).await;
    let mut all = reader.next_payloads(1).await;
    while !all.last().unwrap().contains("not_kept") {
        all.extend(reader.next_payloads(1).await);
    }
    // The unacknowledged ones come again if the log still has them.
    all.retain(|it| it.parse().is_ok_and(|number: usize| number >= WINDOW));
    assert_eq!(all, Vec::from_iter((1100..1150).map(|it| it.to_string())));
}

#[tokio::test]
async fn a_wildcard_replay_of_everything_reports_what_was_dropped_between_its_steps() {
    let (node, mut writer) = start().await;
    write(&mut writer, &["chat/a"], 0..1100).await;
    let mut reader = connect(&node, Greeting::default(), false).await;
    reader.subscribe("$from/all/chat/#", QOS1).await;
    expect(&mut reader, &["chat/a"], 0..1).await;
    drop_history(&node, "chat/#", "chat/a").await;
    assert_eq!(reason_after(&mut reader, 1, 999).await, "not_kept");
}

#[tokio::test]
async fn a_replay_of_everything_reports_only_what_the_replaced_one_has_lost() {
    // With 900 messages, the first replay has read all of them, but not sent them.
    for (count, is_dropped) in [(900, true), (1100, true), (1100, false)] {
        let (node, mut writer) = start().await;
        write(&mut writer, &["chat/a"], 0..count).await;
        let from_id = format!("$from/{}/chat/a", stamp(&node, "chat/a", 0).await.0);
        let mut reader = resume_with(&node, &from_id).await;
        let first = reader.next_unacknowledged().await;
        if is_dropped {
            drop_history(&node, "chat/#", "chat/a").await;
        }
        reader.subscribe(FROM_ALL, QOS1).await;
        let ack = Ack::new(first.packet_id.unwrap(), ReasonCode::Success);
        reader.send(&Packet::PubAck(ack)).await;
        expect(&mut reader, &["chat/a"], 2..WINDOW + 1).await;
        match is_dropped {
            true => assert_eq!(reason_after(&mut reader, 0, 0).await, "not_kept"),
            false => expect(&mut reader, &["chat/a"], 0..count).await,
        }
        reader.hears_nothing().await;
    }
}

#[tokio::test]
async fn a_replay_reports_the_rule_that_the_replaced_one_has_lost() {
    let node = TestNode::start().await;
    keep(&node, "chat/a").await;
    keep(&node, "chat/b").await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    write(&mut writer, &["chat/a"], 0..1100).await;
    let from_time = format!("$from/{}/chat/#", stamp(&node, "chat/a", 999).await.1);
    let mut reader = resume_with(&node, "$from/all/chat/#").await;
    let first = reader.next_unacknowledged().await;
    let removal = HistoryChange::Remove {
        filter: "chat/a".to_owned(),
    };
    node.cluster.history.change(removal).await.unwrap();
    reader.subscribe(&from_time, QOS1).await;
    let ack = Ack::new(first.packet_id.unwrap(), ReasonCode::Success);
    reader.send(&Packet::PubAck(ack)).await;
    assert_eq!(reason_after(&mut reader, 1, WINDOW).await, "not_kept");
    reader.hears_nothing().await;
}

#[tokio::test]
async fn a_cancelled_replay_has_no_notice_of_its_end() {
    let (node, mut writer, _secret) = start_with_tokens().await;
    write(&mut writer, &["chat/a"], 0..20).await;
    set_membership(&node, "chat/a", VisibleHistory::All).await;
    for is_replaced in [false, true] {
        let mut reader = connect(&node, member(), is_replaced).await;
        reader.subscribe(LIVE, QOS1).await;
        reader.subscribe(FROM_ALL, QOS1).await;
        let first = reader.next_unacknowledged().await;
        if is_replaced {
            let from_id = format!("$from/{}/chat/a", stamp(&node, "chat/a", 0).await.0);
            reader.subscribe(&from_id, QOS1).await;
        } else {
            reader.unsubscribe(FROM_ALL).await;
        }
        let ack = Ack::new(first.packet_id.unwrap(), ReasonCode::Success);
        reader.send(&Packet::PubAck(ack)).await;
        expect(&mut reader, &["chat/a"], 1..WINDOW).await;
        if is_replaced {
            expect(&mut reader, &["chat/a"], 1..20).await;
            assert_eq!(topic(&reader.next().await), LIVE);
        }
        reader.hears_nothing().await;
    }
}

#[tokio::test]
async fn a_lost_permission_is_reported_before_the_end_of_the_replay() {
    let (node, mut writer, _secret) = start_with_tokens().await;
    write(&mut writer, &["chat/a"], 0..20).await;
    set_membership(&node, "chat/a", VisibleHistory::All).await;
    let mut reader = connect(&node, member(), false).await;
    reader.subscribe(LIVE, QOS1).await;
    reader.subscribe(FROM_ALL, QOS1).await;
    expect(&mut reader, &["chat/a"], 0..1).await;
    set_membership(&node, "chat/a", VisibleHistory::None).await;
    assert_eq!(reason_after(&mut reader, 1, WINDOW).await, "not_authorized");
    assert_eq!(topic(&reader.next().await), LIVE);
}

#[tokio::test]
async fn a_lost_permission_stops_history_at_once_and_keeps_the_live_messages() {
    let (node, mut writer, _secret) = start_with_tokens().await;
    node.allow_subscribing("chat/#").await;
    write(&mut writer, &["chat/a"], 0..1100).await;
    let mut end = 1100;
    for (is_member, is_persistent) in [(false, false), (false, true), (true, false), (true, true)] {
        let (rule, greeting) = match is_member {
            true => {
                set_membership(&node, "chat/a", VisibleHistory::All).await;
                (None, member())
            }
            false => {
                let rule = node.add_rule(Effect::Allow, Action::History, "chat/#");
                (Some(rule.await), ann(r#""acl":null"#))
            }
        };
        let mut reader = connect(&node, greeting, is_persistent).await;
        // The node's connections enforce a change of the ACL a moment after its commit.
        while reason(&mut reader, FROM_ALL).await.is_error() {}
        expect(&mut reader, &["chat/a"], 0..1).await;
        write(&mut writer, &["chat/a"], end..end + 20).await;
        match rule {
            Some(rule) => {
                node.remove_rule(rule).await;
                while reason(&mut reader, FROM_ALL).await != ReasonCode::NotAuthorized {}
            }
            None => set_membership(&node, "chat/a", VisibleHistory::None).await,
        }
        assert_eq!(reason_after(&mut reader, 1, WINDOW).await, "not_authorized");
        write(&mut writer, &["chat/a"], end + 20..end + 21).await;
        expect(&mut reader, &["chat/a"], end..end + 21).await;
        reader.hears_nothing().await;
        reader.disconnect(ReasonCode::Success, Some(0)).await;
        end += 21;
    }
}

#[tokio::test]
async fn a_narrower_permission_is_reported_and_the_rest_is_replayed() {
    let (node, mut writer, _secret) = start_with_tokens().await;
    write(&mut writer, &["chat/a"], 0..100).await;
    set_membership(&node, "chat/a", VisibleHistory::All).await;
    write(&mut writer, &["chat/a"], 100..110).await;
    let mut reader = connect(&node, member(), false).await;
    reader.subscribe(FROM_ALL, QOS1).await;
    expect(&mut reader, &["chat/a"], 0..1).await;
    set_membership(&node, "chat/a", VisibleHistory::Joined).await;
    let mut rest = reader.next_payloads(1).await;
    while !rest.last().unwrap().contains("not_authorized") {
        rest.extend(reader.next_payloads(1).await);
    }
    rest.retain(|it| it.parse().is_ok_and(|number: usize| number > WINDOW));
    assert_eq!(rest, Vec::from_iter((100..110).map(|it| it.to_string())));

    // A start before the join is no gap, because the member may not read those messages.
    reader.subscribe("$from/0/chat/a", QOS1).await;
    expect(&mut reader, &["chat/a"], 100..110).await;
    reader.hears_nothing().await;
}

#[tokio::test]
async fn a_session_that_resumes_with_a_narrower_token_is_told() {
    let (node, mut writer, _secret) = start_with_tokens().await;
    write(&mut writer, &["chat/a"], 0..100).await;
    next_millisecond().await;
    write(&mut writer, &["chat/a"], 100..110).await;
    let with_history_from = |from_ms: u64| {
        let from_s = format!("{}.{:03}", from_ms / 1000, from_ms % 1000);
        ann(&format!(
            r#""acl":[{{"topic":"chat/a"}},{{"action":"history","topic":"chat/a","from":{from_s}}}]"#
        ))
    };
    let mut reader = connect(&node, with_history_from(0), true).await;
    reader.subscribe(FROM_ALL, QOS1).await;
    reader.next_unacknowledged().await;
    drop(reader);
    node.gone("reader-true").await;
    let from_ms = stamp(&node, "chat/a", 100).await.1;
    let mut reader = connect(&node, with_history_from(from_ms), true).await;
    assert_eq!(reason_after(&mut reader, 0, 0).await, "not_authorized");
    expect(&mut reader, &["chat/a"], 100..110).await;
    reader.hears_nothing().await;
}

#[tokio::test]
async fn a_member_ends_a_replay_and_keeps_the_live_messages() {
    let (node, mut writer, _secret) = start_with_tokens().await;
    write(&mut writer, &["chat/a"], 0..1100).await;
    set_membership(&node, "chat/a", VisibleHistory::All).await;
    let mut end = 1100;
    for is_persistent in [false, true] {
        let mut reader = connect(&node, member(), is_persistent).await;
        // The same start replays again.
        for spelling in [FROM_ALL, "chat/a"] {
            reader.subscribe(FROM_ALL, QOS1).await;
            let first = reader.next_unacknowledged().await;
            write(&mut writer, &["chat/a"], end..end + 20).await;
            assert_eq!(
                reader.unsubscribe(spelling).await,
                ReasonCode::NotAuthorized
            );
            let ack = Ack::new(first.packet_id.unwrap(), ReasonCode::Success);
            reader.send(&Packet::PubAck(ack)).await;
            expect(&mut reader, &["chat/a"], 1..WINDOW).await;
            write(&mut writer, &["chat/a"], end + 20..end + 21).await;
            expect(&mut reader, &["chat/a"], end..end + 21).await;
            reader.hears_nothing().await;
            end += 21;
        }
    }
}

#[tokio::test]
async fn an_ended_replay_stays_ended_and_reports_the_queued_messages_that_it_replaced() {
    let (node, mut writer, _secret) = start_with_tokens().await;
    set_membership(&node, "chat/a", VisibleHistory::All).await;
    let reader = connect(&node, member(), true).await;
    reader.disconnect(ReasonCode::Success, None).await;
    write(&mut writer, &["chat/a"], 0..100).await;
    let mut reader = connect(&node, member(), true).await;
    expect(&mut reader, &["chat/a"], 0..1).await;
    reader.subscribe(FROM_ALL, QOS1).await;
    // The replay has begun when the first message comes again.
    while text(&reader.next().await) != "0" {}
    reader.unsubscribe(FROM_ALL).await;
    drop(reader);
    node.gone("reader-true").await;
    let mut reader = connect(&node, member(), true).await;
    assert_eq!(reason_after(&mut reader, 1, WINDOW).await, "unsubscribed");
    write(&mut writer, &["chat/a"], 100..101).await;
    expect(&mut reader, &["chat/a"], 100..101).await;
}

#[tokio::test]
async fn a_member_who_opens_chats_in_turn_stays_below_the_limit() {
    let (node, _secret) = with_tokens_and(|config| config.history.replays_per_client = 3).await;
    keep(&node, "chat/#").await;
    set_membership(&node, "chat/0/#", VisibleHistory::All).await;
    set_membership(&node, "chat/1/#", VisibleHistory::All).await;
    let mut reader = connect(&node, member(), true).await;
    for turn in 0..6 {
        let [open, other] = [turn, turn + 1].map(|it| format!("$from/all/chat/{}/#", it % 2));
        reader.subscribe(&open, QOS1).await;
        assert_eq!(reason(&mut reader, &other).await, ReasonCode::QuotaExceeded);
        reader.unsubscribe(&open).await;
        if turn >= 3 {
            reader.disconnect(ReasonCode::Success, None).await;
            reader = connect(&node, member(), true).await;
        }
    }
}

#[tokio::test]
async fn an_unacknowledged_message_does_not_stall_the_replay_of_a_clean_session() {
    let (node, mut writer) = start().await;
    write(&mut writer, &["chat/a"], 0..1100).await;
    let mut reader = connect(&node, Greeting::default(), false).await;
    reader.subscribe(FROM_ALL, QOS1).await;
    reader.next_unacknowledged().await;
    expect(&mut reader, &["chat/a"], 1..1100).await;
}
