//! Retained messages.

use super::*;

fn retain(to: &'static str, payload: &'static [u8]) -> Publish {
    let publish = message(to, "sensor", Epoch(1));
    Publish {
        retain: true,
        message: Arc::new(Message {
            payload: Bytes::from_static(payload),
            ..(*publish.message).clone()
        }),
        ..publish
    }
}

fn matching(replica: &Replica, of: &'static str) -> Vec<String> {
    let found = replica.state.retained().matching(&filter(of), None, 100);
    found.iter().map(|it| it.topic.to_string()).collect()
}

#[test]
fn the_newest_message_is_retained_until_an_empty_payload_clears_it() {
    let mut replica = Replica::configured();
    replica.send(A1, &[Record::Publish(retain("a", b"1"))]);
    let (first, second) = (retain("b", b"2"), retain("a", b"3"));
    replica.send(
        B1,
        &[Record::Publish(first), Record::Publish(second.clone())],
    );
    let found = replica.state.retained().matching(&filter("a"), None, 9);
    assert_eq!(
        found,
        [Retained {
            topic: topic("a"),
            position: Position::at(replica.index, 1),
            publish: second,
        }]
    );
    assert_eq!(replica.state.retained().count(), 2);
    // [MQTT-3.3.1-6]
    replica.send(A1, &[Record::Publish(retain("a", b""))]);
    assert_eq!(replica.state.retained().count(), 1);
    assert!(matching(&replica, "a").is_empty());
    replica.send(A1, &[publish("sensor", Epoch(1))]);
    assert_eq!(replica.state.retained().count(), 1, "not retained");
}

#[test]
fn a_rejected_or_duplicate_publish_is_not_retained() {
    let mut replica = Replica::configured();
    let dedup = Dedup {
        session: Epoch(1),
        packet_id: packet_id(1),
    };
    let first = Publish {
        dedup: Some(dedup),
        ..retain("a", b"1")
    };
    let fence = Record::Fence {
        client: client("sensor"),
        epoch: Epoch(2),
        against: B1,
    };
    replica.send(A1, &[Record::Publish(first.clone())]);
    replica.send(A1, &[Record::Publish(retain("a", b"2"))]);
    assert_eq!(replica.send(A1, &[Record::Publish(first)]).duplicates, [0]);
    replica.send(A1, &[fence]);
    replica.send(B1, &[Record::Publish(retain("a", b"3"))]);
    let found = replica.state.retained().matching(&filter("a"), None, 9);
    assert_eq!(found[0].publish.message.payload, "2");
}

#[test]
fn wildcards_list_the_matching_topics_in_order() {
    let mut replica = Replica::configured();
    let topics = [
        "$SYS/up", "a", "a b", "a!/b", "a/", "a/b", "a/b/c", "ab", "b/b",
    ];
    for topic in topics {
        replica.send(A1, &[Record::Publish(retain(topic, b"x"))]);
    }
    // [MQTT-4.7.2-1]
    assert_eq!(matching(&replica, "#"), topics[1..]);
    assert_eq!(matching(&replica, "+"), ["a", "a b", "ab"]);
    assert_eq!(matching(&replica, "+/b"), ["a!/b", "a/b", "b/b"]);
    assert_eq!(matching(&replica, "a/#"), ["a", "a/", "a/b", "a/b/c"]);
    assert_eq!(matching(&replica, "a/+"), ["a/", "a/b"]);
    assert_eq!(matching(&replica, "a/b"), ["a/b"]);
    assert_eq!(matching(&replica, "a/b/#"), ["a/b", "a/b/c"]);
    assert_eq!(matching(&replica, "$SYS/#"), ["$SYS/up"]);
    assert!(matching(&replica, "c/#").is_empty());
}

/// All texts of one to three of these levels.
fn texts(levels: &[&str]) -> Vec<String> {
    let mut all: Vec<_> = levels.iter().map(ToString::to_string).collect();
    for parent in 0..levels.len() + levels.len().pow(2) {
        let parent = all[parent].clone();
        all.extend(levels.iter().map(|level| format!("{parent}/{level}")));
    }
    all
}

#[test]
fn a_filter_has_none_only_if_its_page_is_empty() {
    let filters = texts(&["a", "b", "$c", "", "+", "#"]).into_iter();
    let filters: Vec<_> = filters.flat_map(TopicFilter::try_from).collect();
    let topics = texts(&["a", "b", "$c", ""]).into_iter();
    let topics: Vec<_> = topics
        .filter(|it| !it.is_empty())
        .map(String::leak)
        .map(|it| &*it)
        .collect();
    for step in [1, 2, 7, 11, 50] {
        let mut replica = Replica::configured();
        for topic in topics.iter().step_by(step) {
            replica.send(A1, &[Record::Publish(retain(topic, b"x"))]);
        }
        let retained = replica.state.retained();
        for filter in &filters {
            let is_empty = retained.matching(filter, None, 1).is_empty();
            let has_none = retained.has_none(filter);
            // The test gives up only among many topics.
            let may_give_up = retained.count() > 16 && !filter.is_exact();
            assert!(
                has_none == is_empty || (is_empty && may_give_up),
                "{filter}"
            );
        }
        assert!(retained.has_none(&filter("other/+")));
    }
}

#[test]
fn a_page_continues_after_the_previous_one() {
    let mut replica = Replica::configured();
    for topic in ["a", "a!", "a/1", "a/2", "a/3"] {
        replica.send(A1, &[Record::Publish(retain(topic, b"x"))]);
    }
    for (of, expected) in [
        ("a/#", vec!["a", "a/1", "a/2", "a/3"]),
        ("#", vec!["a", "a!", "a/1", "a/2", "a/3"]),
        ("a/2", vec!["a/2"]),
    ] {
        for limit in 1..4 {
            let mut found: Vec<TopicName> = Vec::new();
            loop {
                let after = found.last().cloned();
                let state = &replica.state;
                let page = state
                    .retained()
                    .matching(&filter(of), after.as_ref(), limit);
                assert!(page.len() <= limit);
                if page.is_empty() {
                    break;
                }
                found.extend(page.into_iter().map(|it| it.topic));
            }
            let found: Vec<_> = found.iter().map(TopicName::as_str).collect();
            assert_eq!(found, expected);
        }
    }
}

#[test]
fn the_messages_of_a_user_are_found_page_by_page() {
    let mut replica = Replica::configured();
    for (to, owner) in [
        ("a", "ann"),
        ("$b", "ann"),
        ("c", "bob"),
        ("d", "ann"),
        ("e", ""),
    ] {
        let publish = Publish {
            owner: (!owner.is_empty()).then(|| Text::from_static(owner)),
            ..retain(to, b"x")
        };
        replica.send(A1, &[Record::Publish(publish)]);
    }
    for limit in [1, 2, 5, 9] {
        let (mut all, mut after) = (Vec::new(), None);
        loop {
            let (some, next) = replica.state.retained().owned("ann", after.as_ref(), limit);
            all.extend(some);
            after = next;
            if after.is_none() {
                break;
            }
        }
        assert_eq!(all, ["$b", "a", "d"].map(topic), "{limit}");
    }
}

/// Published at millisecond 1.
fn expiring(to: &str, seconds: u32) -> Record {
    let mut publish = retain("-", b"x");
    let message = Arc::make_mut(&mut publish.message);
    message.topic = TopicName::try_from(to).unwrap();
    message.properties.get_or_insert_default().expiry_interval_s = Some(seconds);
    Record::Publish(publish)
}

#[test]
fn expired_messages_leave_state_rows_and_counts() {
    let mut replica = Replica::of_version(Version(4));
    replica.send(A1, &[Record::Publish(retain("stays", b"x"))]);
    let bytes = replica.state.retained().bytes();
    replica.send(A1, &["a", "b", "c", "d"].map(|to| expiring(to, 2)));
    let replaced = [retain("c", b"for ever"), retain("d", b"")].map(Record::Publish);
    replica.send(A1, &replaced);
    replica.send(A1, &[expiring("b", 9)]);
    for (now_ms, left, next_ms) in [
        (2000, &["a", "b", "c", "stays"][..], Some(2001)),
        (2001, &["b", "c", "stays"], Some(9001)),
        (u64::MAX, &["c", "stays"], None),
    ] {
        replica.apply(&PartitionCommand::ExpireRetained { now_ms });
        assert_eq!(matching(&replica, "#"), left);
        assert_eq!(replica.state.retained().next_expiry_ms(), next_ms);
        let rows = replica
            .checkpoint
            .keys()
            .filter(|key| key[0] == table::RETAINED);
        assert_eq!(rows.count(), left.len());
    }
    replica.send(A1, &[Record::Publish(retain("c", b""))]);
    assert_eq!(replica.state.retained().bytes(), bytes);
}

#[test]
fn many_expired_messages_are_removed_in_steps() {
    let mut replica = Replica::of_version(Version(4));
    let all = (0..5000).map(|number| expiring(&format!("t/{number}"), 1));
    replica.send(A1, &all.collect::<Vec<_>>());
    for left in [5000 - 4096, 0] {
        replica.apply(&PartitionCommand::ExpireRetained { now_ms: 1001 });
        assert_eq!(replica.state.retained().count(), left);
    }
}

#[test]
fn erasing_spares_the_newer_message_of_another_user() {
    let mut replica = Replica::of_version(Version(4));
    let of = |to, owner: Option<&'static str>| {
        Record::Publish(Publish {
            owner: owner.map(Text::from_static),
            ..retain(to, b"x")
        })
    };
    replica.send(A1, &["a", "b", "c"].map(|to| of(to, Some("ann"))));
    replica.send(A1, &[of("b", Some("ben")), of("c", None)]);
    let erase = |to| Record::EraseRetained {
        topic: topic(to),
        owner: Text::from_static("ann"),
    };
    assert_eq!(
        replica.send(B1, &["a", "b", "c"].map(erase)).refused,
        [1, 2]
    );
    assert_eq!(matching(&replica, "#"), ["b", "c"]);
}

#[test]
fn readers_checkpoints_and_the_next_state_share_a_retained_message() {
    let payload_of = |state: &PartitionState, topic| {
        let found = state.retained().matching(&filter(topic), None, 1);
        found[0].publish.message.payload.clone()
    };
    let mut replica = Replica::configured();
    let (same, older) = (retain("same", b"image"), retain("other", b"older"));
    replica.send(A1, &[Record::Publish(same), Record::Publish(older)]);
    let payload = payload_of(&replica.state, "same");
    assert_eq!(
        payload_of(&replica.state, "same").as_ptr(),
        payload.as_ptr()
    );
    let has_payload = |row: &Row| matches!(&row.value, Some(RowValue::Bytes(it)) if it.as_ptr_range().contains(&payload.as_ptr()));
    assert!(replica.state.rows().iter().any(has_payload));

    let mut next = replica.reloaded();
    replica.send(A1, &[Record::Publish(retain("other", b"newer"))]);
    for row in next.rows() {
        next.share_row(&row.key, &replica.state);
    }
    assert_eq!(payload_of(&next, "same").as_ptr(), payload.as_ptr());
    assert_eq!(payload_of(&next, "other"), &b"older"[..]);
}
