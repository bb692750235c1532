//! Pins the bytes of replays and of the start of a membership's subscription, which are part of data formats 4 and 5.

use bytes::BytesMut;
use magpie_codec::{Text, TopicFilter, TopicName};

use crate::{
    ClientId, Epoch, PartitionId, Position, Record, Replay, ReplayChange, ReplayCursor,
    ReplayOldest, ReplayRecord, ReplayTerms, ReplayWindow, TopicMembershipRecord, Version,
};

#[test]
fn their_bytes_do_not_change() {
    let (client, epoch) = (ClientId(Text::from_static("c")), Epoch(1));
    let cursor = ReplayCursor {
        partition: PartitionId(2),
        above: Position(3),
        upto: Some(Position(4)),
        after: Some((TopicName::from_static("t"), Position(5))),
        is_last: true,
        open: 6,
        terms: ReplayTerms::default(),
    };
    let replay = Replay {
        number: 7,
        filter: TopicFilter::from_static("#"),
        start: Text::from_static("8"),
        from_ms: 8,
        rules: vec![9],
        cursors: vec![ReplayCursor::default()],
    };
    let changes = [
        ReplayChange::Begin(vec![replay]),
        ReplayChange::Step {
            parity: true,
            cursors: vec![(7, cursor)],
        },
    ];
    let records = changes.map(|change| {
        Record::Replay(Box::new(ReplayRecord {
            client: client.clone(),
            epoch,
            change,
        }))
    });
    let started = TopicMembershipRecord::Started {
        client,
        epoch,
        revision: Position(2),
        subscriptions: Vec::new(),
    };
    let records = records
        .into_iter()
        .chain([Record::TopicMembership(Box::new(started))]);
    let golden = [
        "460100630100000000000000010100000007000000010023010038080000000000000001000000090000000000000001000000000000000000000000000000000000",
        "4601006301000000000000000201010000000700000002000300000000000000060000000704000000000000000100740500000000000000",
        "1e040100630100000000000000020000000000000000000000",
    ];
    for (record, golden) in records.zip(golden) {
        let mut bytes = BytesMut::new();
        record.encode(&mut bytes);
        assert_eq!(super::hex("record", &bytes), format!("record {golden}"));
        assert_eq!(record.version(), Version(4));
        assert_eq!(Record::decode(&mut bytes.freeze()), Ok(record));
    }
}

#[test]
fn terms_and_ends_are_of_version_5() {
    let terms = ReplayTerms {
        live_above: Position(1),
        windows: vec![ReplayWindow {
            above: Position(2),
            from_ms: 3,
            until_ms: 4,
        }],
        oldest: Some(ReplayOldest {
            floors: 5,
            from_ms: 6,
        }),
        is_ended: true,
    };
    let cursor = ReplayCursor {
        terms,
        ..ReplayCursor::default()
    };
    let step = ReplayChange::Step {
        parity: false,
        cursors: vec![(7, cursor)],
    };
    for (change, golden) in [
        (
            step,
            "020001000000070000000000000000000000000000000000080301000000000000000100000002000000000000000300000000000000040000000000000005000000000000000600000000000000",
        ),
        (ReplayChange::End(vec![7]), "030100000007000000"),
    ] {
        let record = Record::Replay(Box::new(ReplayRecord {
            client: ClientId(Text::from_static("c")),
            epoch: Epoch(1),
            change,
        }));
        let mut bytes = BytesMut::new();
        record.encode(&mut bytes);
        let expected = format!("record 460100630100000000000000{golden}");
        assert_eq!(super::hex("record", &bytes), expected);
        assert_eq!(record.version(), Version(5));
        assert_eq!(Record::decode(&mut bytes.freeze()), Ok(record));
    }
}
