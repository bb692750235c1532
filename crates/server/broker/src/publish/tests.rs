//! Tests of batching and of the acknowledgement decisions.

#![expect(clippy::unwrap_used, reason = "tests")]

use magpie_cluster::Committed;
use magpie_codec::TopicName;
use magpie_router::CacheLimits;
use magpie_state::{Position, Record};

use super::*;
use crate::delivery::subscribers::Subscribers;
use crate::metrics::Metrics;

fn publisher() -> Publisher {
    let handle = Handle::connected(1, "c", 0);
    let metrics = Arc::new(Metrics::register());
    let deliverer = Deliverer::new(
        Arc::new(Subscribers::new(8, Arc::default())),
        CacheLimits::default(),
        metrics,
        Default::default(),
    );
    Publisher::new(
        ClientId(Text::from_static("c")),
        Epoch(7),
        None,
        &handle,
        deliverer,
    )
}

fn outgoing(topic: &'static str, payload: &'static [u8]) -> Outgoing {
    Outgoing {
        ticket: None,
        qos: QoS::AtLeastOnce,
        retain: false,
        packet_id: None,
        key: None,
        message: Arc::new(Message::new(TopicName::from_static(topic), payload.into())),
        check: None,
        original: None,
        purpose: Purpose::Plain,
        is_exempt: false,
    }
}

#[test]
fn a_burst_makes_one_submission_per_partition() {
    let mut publisher = publisher();
    let order = [(3, "a"), (5, "b"), (3, "c"), (3, "d")];
    for (partition, topic) in order {
        publisher.publish_replicated(
            PartitionId(partition),
            &outgoing(topic, b"x"),
            Reach::Subscribers,
            None,
        );
    }
    let batches: Vec<_> = publisher
        .replicated
        .iter()
        .map(|it| (it.partition.0, it.records.count()))
        .collect();
    assert_eq!(batches, [(3, 3), (5, 1)]);
    let mut records = publisher.replicated.remove(0).records.into_bytes();
    for topic in ["a", "c", "d"] {
        let Record::Publish(publish) = Record::decode(&mut records).unwrap() else {
            panic!("not a publish");
        };
        assert_eq!(publish.message.topic.as_str(), topic);
        assert_eq!((publish.epoch, publish.qos), (Epoch(7), QoS::AtLeastOnce));
    }
    assert!(records.is_empty());
}

#[test]
fn a_packet_id_is_released_where_its_last_message_is() {
    let mut publisher = publisher();
    publisher.session = Some(Epoch(7));
    let id = PacketId::new(9).unwrap();
    // The first one was refused, and the client reused its packet id.
    for partition in [3, 5] {
        let outgoing = Outgoing {
            qos: QoS::ExactlyOnce,
            packet_id: Some(id),
            ..outgoing("a", b"x")
        };
        publisher.publish_replicated(PartitionId(partition), &outgoing, Reach::Subscribers, None);
    }
    assert_eq!(publisher.take_unreleased(id), Some(PartitionId(5)));
    assert_eq!(publisher.take_unreleased(id), None);
}

#[test]
fn a_large_burst_makes_several_submissions_in_order() {
    let mut publisher = publisher();
    for _ in 0..10 {
        publisher.publish_replicated(
            PartitionId(0),
            &outgoing("a", &[0; 100_000]),
            Reach::Subscribers,
            None,
        );
    }
    let counts: Vec<_> = publisher
        .replicated
        .iter()
        .map(|it| it.records.count())
        .collect();
    assert_eq!(counts, [3, 3, 3, 1]);
}

#[test]
fn a_refused_record_ends_the_connection_and_nothing_else_is_a_success() {
    let first = Position::at(7, 3);
    let earlier = Position::at(5, 0);
    let committed = Submitted::Committed(Committed {
        first: Some(first),
        exceptions: vec![
            (1, Exception::Refused),
            (2, Exception::Repeated(Some(earlier))),
            (3, Exception::Repeated(None)),
            (4, Exception::Full),
            (5, Exception::Conflicting),
        ],
        attaches: None,
    });
    let answer =
        |submitted: &Submitted, ordinal| ack_for_submission(submitted, PartitionId(9), ordinal);
    let places = [(0, first), (2, earlier), (6, Position::at(7, 9))];
    for (ordinal, expected) in places {
        let Some(Answer::PublishedAt {
            partition: 9,
            position,
        }) = answer(&committed, ordinal)
        else {
            panic!("{ordinal} is no success with a place");
        };
        assert_eq!(Position(position), expected);
    }
    let success = |answer| matches!(answer, Some(Answer::Published(Ok(ReasonCode::Success))));
    assert!(answer(&committed, 1).is_none());
    assert!(success(answer(&committed, 3)));
    assert!(matches!(
        answer(&committed, 4),
        Some(Answer::PublishFailed(ReasonCode::QuotaExceeded, _))
    ));
    assert!(matches!(
        answer(&committed, 5),
        Some(Answer::PublishDenied(
            ReasonCode::ImplementationSpecificError,
            _
        ))
    ));
    for submitted in [
        Submitted::NotProposed,
        Submitted::NoRoom,
        Submitted::Unknown,
    ] {
        assert!(!success(answer(&submitted, 0)));
    }
    assert!(!success(Some(ack_for_forward(DirectOutcome::Unknown))));
}

#[test]
fn a_kept_message_does_not_pin_the_read_buffer() {
    let mut deliverer = publisher().deliverer;
    let buffer = Bytes::from(vec![b'a'; 64 * 1024]);
    let topic = TopicName::try_from(Text::try_from(buffer.slice(..10)).unwrap()).unwrap();
    let mut message = Arc::new(Message::new(topic.clone(), buffer.slice(10..74)));
    let found = deliverer.find(&topic);
    compact(&mut message, &found);
    drop(topic);
    assert_eq!(message.payload, vec![b'a'; 64]);
    assert!(buffer.is_unique());
}
