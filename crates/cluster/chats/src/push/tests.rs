use magpie_codec::{
    IdScheme, MENTION_PROPERTY, MENTIONS_MAX, Message, MessageId, MessageProperties, QoS, TopicName,
};
use magpie_partitions::Later;
use magpie_state::{Epoch, ErasedBy, Extensions, Publish, Reach, Source};
use serde_json::{Value, json};

use super::recipients::Page;
use super::*;
use crate::proto;

const SCHEME: IdScheme = IdScheme::new(7 << 108);
const HERE: PartitionId = PartitionId(3);
const NOW: Later = Later::fixed(3000);

fn publish(topic: &str, publisher: &'static str, payload: &[u8], expiry_s: Option<u32>) -> Publish {
    Publish {
        client: ClientId(Text::from_static(publisher)),
        epoch: Epoch(1),
        qos: QoS::AtLeastOnce,
        retain: false,
        reach: Reach::Subscribers,
        published_ms: 1000,
        dedup: None,
        key: None,
        owner: None,
        message: Arc::new(Message {
            topic: TopicName::try_from(topic).expect("a topic"),
            payload: Bytes::copy_from_slice(payload),
            properties: Some(Box::new(MessageProperties {
                expiry_interval_s: expiry_s,
                ..MessageProperties::default()
            })),
            stamp: None,
            sender: Some(Text::from_static("ann")),
        }),
        original: None,
        condition: None,
        is_exempt: false,
        extensions: Extensions::NONE,
    }
}

/// The messages have the positions 1, 2, 3 and so on, and are two seconds old.
fn round_of(preview_bytes: usize, messages: &[Publish]) -> Round {
    let mut round = Round::new(preview_bytes, false);
    for (position, message) in (1..).zip(messages) {
        round.add(Position(position), message, NOW);
    }
    round
}

fn reply(recipients: &[(u32, &str)], is_truncated: bool) -> proto::RecipientsReply {
    let recipients = recipients.iter().map(|(message, client)| proto::Recipient {
        message: *message,
        client: (*client).to_owned(),
        ..Default::default()
    });
    proto::RecipientsReply {
        recipients: recipients.collect(),
        is_truncated,
        is_pending: false,
    }
}

fn compose(summaries: &[Summary], page: Page, bytes_max: usize) -> event::Events {
    event::compose(
        HERE,
        SCHEME,
        summaries,
        page,
        &preview::Previews::default(),
        bytes_max,
    )
}

fn event_of(round: Round) -> Value {
    let page = Page::merge(vec![reply(&[(0, "a\"b")], false)], 1).expect("complete");
    let events = compose(&round.remaining(None).0, page, usize::MAX);
    serde_json::from_slice(&events.payloads[0]).expect("JSON")
}

#[test]
fn an_event_describes_the_newest_message_that_has_not_expired() {
    let messages = [
        publish("chat/1", "tablet", b"one", None),
        publish("chat/1", "phone", b"two", None),
        publish("chat/1", "phone", b"three", Some(60)),
        publish("chat/1", "phone", b"expired", Some(2)),
    ];
    let expected = json!({
        "topic": "chat/1", "id": MessageId::new(3, 3, SCHEME).to_string(), "time_ms": 1000, "sender": "ann", "count": 3,
        "senders": {"ann": MessageId::new(3, 3, SCHEME).to_string()},
        "payload_bytes": 5, "clients": {"a\"b": null},
    });
    assert_eq!(event_of(round_of(0, &messages)), expected);
    let (summaries, _) = round_of(0, &messages).remaining(None);
    assert_eq!(summaries[0].newest.by_others, Position(1));
}

#[test]
fn an_erasure_takes_only_the_preview_from_an_event_that_reports_other_messages() {
    let published = |preview_bytes, messages: &[Publish]| {
        let page = Page::merge(vec![reply(&[(0, "a")], false)], 1).expect("complete");
        let (summaries, _) = round_of(preview_bytes, messages).remaining(None);
        let events = compose(&summaries, page, usize::MAX);
        let mut events = event::with_sources(HERE, events.payloads, events.sources, 3000);
        events.pop().expect("an event").message
    };
    for payload in [&b"\"truncated\":true"[..], b"\xff"] {
        let messages = [60, 30].map(|expiry_s| publish("chat/1", "phone", payload, Some(expiry_s)));
        let event = published(100, &messages);
        let source = Source {
            topic: "chat/1",
            sender: "ann",
            position: Position(2),
        };
        assert!(Source::all_of(&event).eq([source]));
        assert_eq!(event.expiry_interval_s(), Some(58));
        let remains = ErasedBy::Source.remains(&event).expect("an event");
        assert_eq!(remains.payload, published(0, &messages).payload);
        let single = published(100, &messages[..1]);
        assert_eq!(ErasedBy::Source.remains(&single), None);
    }
}

/// The event of one message by each of these senders.
fn event_by(senders: impl IntoIterator<Item = Option<String>>) -> Value {
    let messages = senders.into_iter().map(|sender| {
        let mut publish = publish("chat/1", "", b"", None);
        let sender = sender.map(|it| Text::try_from(it).expect("a name"));
        Arc::make_mut(&mut publish.message).sender = sender;
        publish
    });
    event_of(round_of(0, &Vec::from_iter(messages)))
}

#[test]
fn an_event_lists_the_newest_senders_and_says_if_there_are_more() {
    let id = |position| MessageId::new(HERE.0, position, SCHEME).to_string();
    let event = event_by(["ann", "ben", "ann"].map(|it| Some(it.to_owned())));
    assert_eq!(event["senders"], json!({"ann": id(3), "ben": id(2)}));
    assert_eq!(event.get("more_senders"), None);
    let event = event_by([None, Some("ann".to_owned())]);
    assert_eq!(event["senders"], json!({"ann": id(2)}));
    assert_eq!(event["more_senders"], true);
    for (width, listed) in [(2, round::SENDERS_MAX), (1000, 4)] {
        let event = event_by((1..=40).map(|it| Some(format!("{it:0width$}"))));
        assert_eq!(event["senders"].as_object().expect("a map").len(), listed);
        assert_eq!(event["senders"][format!("{:0width$}", 40)], id(40));
        assert_eq!(event["more_senders"], true);
    }
}

#[test]
fn a_withdrawal_to_a_large_group_is_split_into_bounded_events() {
    let names = Vec::from_iter((0..10_000).map(|it| (format!("user-{it:05}"), None)));
    let topic = TopicName::from_static("a");
    let id = MessageId::new(3, 3, SCHEME);
    let (payload, count) = event::withdrawal(&topic, id, (true, false), &names);
    assert!((16 << 10..33 << 10).contains(&payload.len()));
    let users = Vec::from_iter(names[..count].iter().map(|it| &it.0));
    let event: Value = serde_json::from_slice(&payload).expect("JSON");
    assert_eq!(
        event,
        json!({"topic": "a", "id": id.to_string(), "users": users})
    );
}

#[test]
fn a_preview_is_whole_characters_or_base64() {
    let cases: [(&[u8], _, _, _); 5] = [
        (b"", "payload", "", false),
        (b"four", "payload", "four", false),
        ("안녕".as_bytes(), "payload", "안", true),
        (b"\xff\x00\x01\x02\x03", "payload_base64", "/wABAg==", true),
        // The payload itself ends within a character.
        (b"a\xec", "payload_base64", "Yew=", false),
    ];
    for (payload, field, preview, truncated) in cases {
        let event = event_of(round_of(4, &[publish("a", "phone", payload, None)]));
        assert_eq!(event[field], preview, "{event}");
        assert_eq!(event["truncated"], truncated, "{event}");
    }
}

#[test]
fn a_page_ends_where_the_shortest_reply_does() {
    let replies = vec![
        reply(&[(0, "b"), (1, "c"), (1, "e")], true),
        reply(&[(0, "a"), (1, "d")], true),
        reply(&[(1, "a"), (2, "a")], false),
    ];
    let page = Page::merge(replies, 3).expect("complete");
    let expected = reply(&[(0, "a"), (0, "b"), (1, "a"), (1, "c"), (1, "d")], false);
    assert_eq!(page.recipients, expected.recipients);
    assert_eq!((page.next.message, &*page.next.client), (1, "d"));
    assert!(Page::merge(vec![reply(&[(3, "a")], false)], 3).is_none());
    assert!(Page::merge(vec![reply(&[], true)], 3).is_none());
}

#[test]
fn a_large_group_is_split_into_bounded_events_and_commands() {
    let (summaries, _) = round_of(0, &[publish("a", "phone", b"", None)]).remaining(None);
    let clients: Vec<String> = (0..20_000).map(|it| format!("phone-{it:05}")).collect();
    let mut named = Vec::new();
    let mut after = String::new();
    let mut commands = 0;
    loop {
        let rest = clients.iter().filter(|it| **it > after);
        let rest: Vec<_> = rest.map(|it| (0, it.as_str())).collect();
        let page = Page::merge(vec![reply(&rest, false)], 1).expect("complete");
        let events = compose(&summaries, page, 100_000);
        for payload in &events.payloads {
            assert!(payload.len() < 33 << 10, "{}", payload.len());
            let event: Value = serde_json::from_slice(payload).expect("JSON");
            named.extend(event["clients"].as_object().expect("a map").keys().cloned());
        }
        commands += 1;
        if events.next.message == 1 {
            break;
        }
        after = events.next.client;
    }
    assert_eq!((named, commands), (clients, 4));
}

#[test]
fn a_channel_has_one_broadcast_however_its_events_are_split() {
    let mut round = Round::new(0, false);
    let filter = |text| TopicFilter::try_from(text).expect("a filter");
    (round.member_filters, round.broadcast_filters) = (vec![filter("#")], vec![filter("c/+")]);
    for (position, topic) in (1..).zip(["a", "c/1", "c/2", "c/3", "d"]) {
        round.add(Position(position), &publish(topic, "", b"", None), NOW);
    }
    let (summaries, _) = round.remaining(None);
    let many = Vec::from_iter((0..4000).map(|it| format!("user-{it:05}")));
    let all = [(0, "a")]
        .into_iter()
        .chain(many.iter().map(|it| (2, it.as_str())));
    let all = Vec::from_iter(all.chain([(4, "d")]));
    for bytes_max in [1, 40_000, usize::MAX] {
        let mut done = 0;
        let mut after = String::new();
        let mut found = Vec::new();
        let mut named = 0;
        while done < summaries.len() {
            let rest = all.iter().filter(|it| (it.0, it.1) > (done as u32, &after));
            let rest = Vec::from_iter(rest.map(|it| (it.0 - done as u32, it.1)));
            let page = Page::merge(vec![reply(&rest, false)], summaries.len() - done);
            let mut page = page.expect("complete");
            page.is_continued = !after.is_empty();
            let events = compose(&summaries[done..], page, bytes_max);
            for payload in &events.payloads {
                let event: Value = serde_json::from_slice(payload).expect("JSON");
                named += event["users"].as_array().expect("a list").len();
                found.extend((event["broadcast"] == true).then(|| event["topic"].clone()));
            }
            (done, after) = (done + events.next.message, events.next.client);
        }
        assert_eq!(
            (found, named),
            (["c/1", "c/2", "c/3"].map(Value::from).to_vec(), all.len())
        );
    }
}

#[test]
fn a_resumed_round_skips_what_is_published() {
    let remaining = |topic| {
        let messages = ["d", "a", "c"].map(|topic| publish(topic, "phone", b"", None));
        let open = OpenRound {
            upto: Position(3),
            topic: TopicName::from_static(topic),
            client: ClientId(Text::from_static("m")),
        };
        let (summaries, after) = round_of(0, &messages).remaining(Some(&open));
        let topics = summaries.iter().map(|it| it.newest.topic.as_str());
        (topics.collect::<String>(), after)
    };
    assert_eq!(remaining("c"), ("cd".to_owned(), "m".to_owned()));
    // The messages of "b" have expired since.
    assert_eq!(remaining("b"), ("cd".to_owned(), String::new()));
}

#[test]
fn the_memory_of_a_round_follows_its_topics() {
    let mut round = Round::new(4096, false);
    let payload = [0; 4096];
    let mut add = |topic: &str| {
        round.add(Position(1), &publish(topic, "phone", &payload, None), NOW);
        round.is_full()
    };
    assert!(!(0..10_000).any(|_| add("a")));
    assert!((0..10_000).any(|it| add(&it.to_string())));
}

#[test]
fn a_round_waits_for_the_delay_and_for_the_interval_of_any_leader() {
    let start = Instant::now();
    let mut pace = Pace::new(Duration::from_secs(5), Duration::from_secs(3), start);
    let due: Vec<_> = (0..14)
        .map(|second| {
            let now = start + Duration::from_secs(second);
            // Another leader moves the cursor after seven seconds.
            let moved = PushCursor {
                after: Position(1),
                round: None,
            };
            pace.observe((second >= 7).then_some(&moved), second, now);
            pace.due(now).map(|upto| (second, upto.index()))
        })
        .collect();
    let due: Vec<_> = due.into_iter().flatten().collect();
    assert_eq!(due, [(5, 2), (6, 3), (12, 9), (13, 10)]);
}

#[test]
fn filters_that_match_events_are_refused() {
    let problems = |filter: &str| {
        let mut config = Config::default();
        config.settings.get_mut().push_filters = vec![filter.to_owned()];
        config.problems().len()
    };
    let filters = ["#", "chat/+", "$events/#", "$share/g/chat", "chat/#/x", ""];
    assert_eq!(filters.map(problems), [0, 0, 1, 1, 1, 1]);
}

#[test]
fn the_sender_of_the_newest_message_is_told_of_the_one_before() {
    let mut round = Round::new(10, false);
    round.member_filters = vec!["chat/#".try_into().expect("a filter")];
    for (position, sender) in (1..).zip(["ben", "ann", "ben", "ben"]) {
        let mut message = publish("chat/1", "", b"x", None);
        Arc::make_mut(&mut message.message).sender = Some(Text::from_static(sender));
        round.add(Position(position), &message, NOW);
    }
    let page = Page::merge(vec![reply(&[(0, "ann"), (0, "ben")], false)], 1).expect("complete");
    let events = compose(&round.remaining(None).0, page, usize::MAX);
    let events = events.payloads.iter().map(|it| {
        let event: Value = serde_json::from_slice(it).expect("JSON");
        json!([event["users"], event["sender"], event["count"]])
    });
    assert_eq!(
        Vec::from_iter(events),
        [json!([["ann"], "ben", 4]), json!([["ben"], "ann", 2])]
    );
}

/// A round in which ann sends one message to a chat for each list of mentioned users.
fn round_of_mentions(lists: impl IntoIterator<Item = Vec<String>>) -> Round {
    let mut round = Round::new(4096, false);
    round.member_filters = vec!["chat/#".try_into().expect("a filter")];
    for (position, users) in (1..).zip(lists) {
        round.add(Position(position), &mention("ann", users), NOW);
    }
    round
}

fn mention(sender: &'static str, users: Vec<String>) -> Publish {
    let mut publish = publish("chat/1", "", &[0; 4096], None);
    let message = Arc::make_mut(&mut publish.message);
    message.sender = Some(Text::from_static(sender));
    let properties = message.properties.get_or_insert_default();
    for user in users {
        let name = Text::from_static(MENTION_PROPERTY);
        properties
            .user_properties
            .push((name, Text::try_from(user).expect("a name")));
    }
    publish
}

#[test]
fn only_an_unread_mention_by_another_user_pushes_through_a_mute() {
    let lists = ["ann ben cy dan", "ben stranger", ""];
    let lists = lists.map(|it| Vec::from_iter(it.split_whitespace().map(str::to_owned)));
    let (summaries, _) = round_of_mentions(lists).remaining(None);
    let mut members = reply(
        &["ann", "ben", "cy", "dan", "eve", "fay"].map(|it| (0, it)),
        false,
    );
    for member in &mut members.recipients {
        member.is_muted = !matches!(&*member.client, "dan" | "fay");
        member.read = u64::from(member.client == "cy");
    }
    let mut page = Page::merge(vec![members], 1).expect("complete");
    page.retain_notified(&summaries);
    let events = compose(&summaries, page, usize::MAX);
    let events = events.payloads.iter().map(|it| {
        let event: Value = serde_json::from_slice(it).expect("JSON");
        json!([event["users"], event["id"], event["mentions"]])
    });
    let id = |position| MessageId::new(HERE.0, position, SCHEME).to_string();
    let expected = [
        json!([["ben"], id(2), {"ben": id(2)}]),
        json!([["dan", "fay"], id(3), {"dan": id(1)}]),
    ];
    assert_eq!(Vec::from_iter(events), expected);
}

#[test]
fn the_mentions_of_a_message_and_of_a_round_are_limited() {
    let kept = |messages: usize| {
        let names = |at| Vec::from_iter((0..60).map(|it| format!("{at}-{it}")));
        let (summaries, _) = round_of_mentions((0..messages).map(names)).remaining(None);
        summaries[0].mentions.len()
    };
    assert_eq!([1, 201].map(kept), [MENTIONS_MAX, round::MENTIONED_MAX]);
    assert!(!round_of_mentions(vec![vec!["ben".to_owned()]; 10_000]).is_full());
}

#[test]
fn a_sender_at_the_limit_does_not_suppress_the_mentions_of_others() {
    let invented = |at| Vec::from_iter((0..MENTIONS_MAX).map(|it| format!("{at}-{it}")));
    let mut round = round_of_mentions((0..300).map(invented));
    round.add(Position(301), &mention("ann", vec!["cy".into()]), NOW);
    round.add(Position(302), &mention("ben", vec!["dan".into()]), NOW);
    let (summaries, _) = round.remaining(None);
    let members = reply(&[(0, "cy"), (0, "dan")], false).recipients;
    let mentions = members.iter().map(|it| summaries[0].mention_of(it));
    let positions = mentions.map(|it| Some(it?.newest.position.0));
    assert_eq!(Vec::from_iter(positions), [None, Some(302)]);
}
