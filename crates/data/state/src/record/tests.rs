#![expect(clippy::unwrap_used, reason = "tests")]

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use magpie_codec::{
    Message, MessageProperties, PayloadFormat, QoS, RetainHandling, SubscriptionOptions, Text,
    TopicName, Will,
};

use super::*;

fn client(id: &'static str) -> ClientId {
    ClientId(Text::from_static(id))
}

fn round_trip(record: &Record) {
    let mut out = BytesMut::new();
    record.encode(&mut out);
    let whole = out.freeze();
    let mut buf = whole.clone();
    assert_eq!(Record::decode(&mut buf).as_ref(), Ok(record));
    assert!(buf.is_empty(), "nothing is left over");
    for cut in 0..whole.len() {
        assert!(
            Record::decode(&mut whole.slice(..cut)).is_err(),
            "cut at {cut}"
        );
    }
}

#[test]
fn records_survive_a_round_trip_and_no_prefix_is_taken_for_one() {
    let message = Message {
        topic: TopicName::from_static("chat/g/42"),
        payload: Bytes::from_static(b"hello"),
        properties: None,
        stamp: None,
        sender: None,
    };
    let plain = Publish {
        client: client("phone"),
        epoch: Epoch(7),
        qos: QoS::AtLeastOnce,
        retain: false,
        reach: Reach::Subscribers,
        published_ms: 1_700_000_000_123,
        dedup: None,
        key: None,
        owner: None,
        message: Arc::new(message.clone()),
        original: None,
        condition: None,
        is_exempt: false,
        extensions: Extensions::NONE,
    };
    let properties = MessageProperties {
        payload_format: Some(PayloadFormat::Utf8),
        expiry_interval_s: Some(60),
        content_type: Some(Text::from_static("text/plain")),
        response_topic: Some(TopicName::from_static("chat/u/1")),
        correlation_data: Some(Bytes::from_static(&[1, 2, 3])),
        user_properties: vec![
            (Text::from_static("a"), Text::from_static("1")),
            (Text::from_static("a"), Text::from_static("2")),
        ],
        amendment: None,
        scheduled: None,
        wants_receipts: false,
    };
    let rich = Publish {
        qos: QoS::ExactlyOnce,
        retain: true,
        reach: Reach::RetainedOnly,
        dedup: Some(Dedup {
            session: Epoch(3),
            packet_id: PacketId::new(77).unwrap(),
        }),
        key: None,
        owner: None,
        message: Arc::new(Message {
            properties: Some(Box::new(properties.clone())),
            ..message
        }),
        ..plain.clone()
    };
    round_trip(&Record::Publish(plain));
    round_trip(&Record::Publish(rich));
    round_trip(&Record::Fence {
        against: NodeIncarnation::default(),
        client: client("phone"),
        epoch: Epoch(9),
    });
    round_trip(&Record::Unfence {
        client: client("phone"),
        epoch: Epoch(9),
    });
    round_trip(&Record::FenceStream {
        stream: NodeIncarnation {
            node: crate::NodeId(7),
            incarnation: crate::Incarnation {
                counter: 3,
                nonce: 4,
            },
        },
    });
    let session = ShareSession {
        client: client("phone"),
        session: Epoch(7),
        epoch: Epoch(9),
    };
    for session in [None, Some(session)] {
        round_trip(&Record::JoinShare {
            filter: TopicFilter::from_static("$share/g/a/+"),
            member: 5,
            qos: QoS::ExactlyOnce,
            session: session.clone(),
            in_order: session.is_some(),
        });
        round_trip(&Record::LeaveShare {
            filter: TopicFilter::from_static("$share/g/a/+"),
            member: 5,
            session,
            sent: None,
        });
    }
    let join_id = JoinId(Position::at(1, 0));
    round_trip(&Record::DetachShare {
        member: 5,
        sent: Some(vec![(join_id, Position::at(3, 4))]),
    });
    round_trip(&Record::ShareDone {
        done: vec![(join_id, vec![Position::at(3, 4), Position::at(3, 5)])],
    });
    let will = Will {
        topic: TopicName::from_static("gone/phone"),
        payload: Bytes::from_static(b"bye"),
        qos: QoS::AtMostOnce,
        retain: true,
        delay_interval_s: 30,
        properties: Some(Box::new(properties)),
    };
    let attach = |will| Record::Attach {
        client: client("phone"),
        clean_start: true,
        session_expiry_s: 3600,
        will,
        owner: None,
        replaces_foreign: false,
        replaces: None,
    };
    round_trip(&attach(None));
    let mut owned = attach(None);
    if let Record::Attach {
        owner, replaces, ..
    } = &mut owned
    {
        *replaces = Some(Epoch(7));
        *owner = Some(Text::from_static("ann"));
    }
    round_trip(&owned);
    round_trip(&attach(Some(Box::new(StoredWill {
        certificates: None,
        will,
        publish_ms: 17,
        permit: None,
        client_key: None,
        is_exempt: false,
    }))));
}

#[test]
fn records_of_sessions_survive_a_round_trip() {
    let packet_id = |number| PacketId::new(number).unwrap();
    let cursors = vec![
        Cursor {
            partition: PartitionId(0),
            floor: Position::at(7, 1),
            done: vec![Position::at(8, 0), Position::at(9, 65_535)],
        },
        Cursor {
            partition: PartitionId(7),
            floor: Position::at(1, 0),
            done: Vec::new(),
        },
    ];
    let inflight = |number, qos, stage| Inflight {
        packet_id: packet_id(number),
        partition: PartitionId(3),
        position: Position::at(9, 3),
        qos,
        stage,
        share: None,
        copy: 0,
    };
    let shared = |number, stage| Inflight {
        share: Some(JoinId(Position::at(4, 1))),
        ..inflight(number, QoS::ExactlyOnce, stage)
    };
    let last = SessionProgress {
        cursors: cursors.clone(),
        inflight: vec![
            inflight(65_535, QoS::ExactlyOnce, Stage::Released),
            inflight(1, QoS::AtLeastOnce, Stage::Published),
            shared(2, Stage::Published),
            shared(3, Stage::Released),
            shared(3, Stage::Done),
        ],
    };
    let (phone, epoch) = (client("phone"), Epoch(9));
    for (session_expiry_s, last) in [(None, None), (Some(0), Some(Box::new(last)))] {
        round_trip(&Record::Detach {
            client: phone.clone(),
            epoch,
            close_kind: match last {
                Some(_) => CloseKind::Unused,
                None => CloseKind::Clean,
            },
            session_expiry_s,
            last,
        });
    }
    let filters = ["chat/+/#", "$share/g/chat"].map(TopicFilter::from_static);
    let subscriptions = filters.iter().zip([None, Some(268_435_455)]);
    let subscriptions: Vec<_> = subscriptions
        .map(|(filter, id)| StoredSubscription {
            filter: filter.clone(),
            options: SubscriptionOptions {
                qos: QoS::ExactlyOnce,
                no_local: id.is_none(),
                retain_as_published: id.is_some(),
                retain_handling: RetainHandling::DoNotSend,
                in_order: id.is_some(),
            },
            id,
            since: vec![(PartitionId(2), Position::end_of(4))],
            basis: Basis::Own,
        })
        .collect();
    round_trip(&Record::Subscribe {
        client: phone.clone(),
        epoch,
        subscriptions: subscriptions.clone(),
    });
    round_trip(&Record::SubscribeOffline {
        client: phone.clone(),
        session: epoch,
        subscriptions,
        ended: filters.to_vec(),
    });
    round_trip(&Record::Unsubscribe {
        client: phone.clone(),
        epoch,
        filters: filters.to_vec(),
        inflight: vec![Inflight {
            packet_id: PacketId::new(3).unwrap(),
            partition: PartitionId(1),
            position: Position::at(4, 5),
            qos: QoS::AtLeastOnce,
            stage: Stage::Published,
            share: None,
            copy: 0,
        }],
    });
    round_trip(&Record::Bind {
        client: phone.clone(),
        epoch,
        bindings: [None, Some(JoinId(Position::at(1, 0)))]
            .map(|share| Binding {
                packet_id: packet_id(5),
                partition: PartitionId(1),
                position: Position::at(3, 4),
                share,
                copy: 0,
            })
            .to_vec(),
    });
    round_trip(&Record::SettleShare {
        client: phone.clone(),
        epoch,
        deliveries: vec![(
            PartitionId(1),
            JoinId(Position::at(1, 0)),
            Position::at(3, 4),
        )],
    });
    round_trip(&Record::Received {
        client: phone.clone(),
        epoch,
        packet_ids: vec![packet_id(5), packet_id(6)],
    });
    round_trip(&Record::Progress {
        floors: vec![(PartitionId(1), Position::at(3, 4))],
        laggards: vec![Laggard {
            client: phone.clone(),
            epoch,
            progress: cursors,
        }],
        joined: vec![(client("tablet"), Epoch(11))],
    });
    for packet_id in [None, Some(packet_id(9))] {
        round_trip(&Record::Release {
            client: phone.clone(),
            session: epoch,
            packet_id,
        });
    }
}

#[test]
fn a_publish_is_stamped_in_place() {
    let mut publish = Publish {
        client: client("phone"),
        epoch: Epoch(7),
        qos: QoS::AtLeastOnce,
        retain: false,
        reach: Reach::Subscribers,
        published_ms: 1,
        dedup: None,
        key: None,
        owner: None,
        message: Arc::new(Message {
            topic: TopicName::from_static("a"),
            payload: Bytes::new(),
            properties: None,
            stamp: None,
            sender: None,
        }),
        original: None,
        condition: None,
        is_exempt: false,
        extensions: Extensions::NONE,
    };
    let mut out = BytesMut::new();
    publish.encode(&mut out);
    assert!(is_publish(&out));
    stamp(&mut out, 99);
    publish.published_ms = 99;
    assert_eq!(
        Record::decode(&mut out.freeze()),
        Ok(Record::Publish(publish))
    );
}

#[test]
fn the_extension_block_is_read_or_skipped_and_an_unknown_tag_is_refused() {
    let message = Message::new(TopicName::from_static("a/b"), Bytes::from_static(b"text"));
    let mut publish = Publish::from_broker(Arc::new(message));
    let mut plain = BytesMut::new();
    publish.encode(&mut plain);
    publish.extensions.retained_stamp = Some(7);
    publish.original = Some(3);
    let mut extended = BytesMut::new();
    publish.encode(&mut extended);

    assert_eq!(Archived::of_record(&extended), Archived::of_record(&plain));
    let record = Record::Publish(publish);
    assert_eq!(record.version(), crate::Version(9));
    round_trip(&record);
    // The kind, the flags, the epoch, the time and the empty client id precede the block.
    assert_eq!(extended[20..31], [0, 9, 1, 7, 0, 0, 0, 0, 0, 0, 0]);
    extended[22] = u8::MAX;
    let error = Record::decode(&mut extended.freeze()).unwrap_err();
    assert_eq!(error.why, "unknown tag");
}

#[test]
fn a_suspended_subscription_resumes_with_its_qos() {
    let since = vec![(PartitionId(2), Position::end_of(9))];
    for qos in [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce] {
        for filter in ["chat", "$share/g/chat"].map(TopicFilter::from_static) {
            let awake = StoredSubscription {
                options: SubscriptionOptions {
                    qos,
                    no_local: true,
                    retain_as_published: true,
                    retain_handling: RetainHandling::DoNotSend,
                    in_order: true,
                },
                id: Some(7),
                since: vec![(PartitionId(2), Position::end_of(4))],
                filter,
                basis: Basis::Own,
            };
            assert_eq!(awake.suspended_qos(), None);
            let mut turned = awake.clone();
            // Doing it again changes nothing.
            for _ in 0..2 {
                turned.suspend();
                assert_eq!(turned.options.qos, QoS::AtMostOnce);
                assert_eq!(turned.suspended_qos().unwrap_or_default(), qos);
            }
            turned.resume(since.clone());
            assert_eq!(turned.options.qos, qos);
            assert_eq!(turned.suspended_qos(), None);
            let begins_anew = qos > QoS::AtMostOnce;
            assert_eq!(
                turned.since,
                if begins_anew {
                    since.clone()
                } else {
                    awake.since
                }
            );
            assert_eq!((turned.filter, turned.id), (awake.filter, awake.id));
        }
    }
}
