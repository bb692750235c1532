//! The bytes of topic memberships, which data format 4 has added.

use super::*;
use crate::{
    Basis, MembershipChange, MembershipLimits, MembershipOptions, MembershipStart,
    TopicMembershipRecord, VisibleHistory,
};

/// As [`FIRST`], followed by the rows.
const GOLDEN: &str = include_str!("../4-topic-memberships.txt");

fn commands() -> Vec<PartitionCommand> {
    let (group, narrower) = (
        TopicFilter::from_static("g/#"),
        TopicFilter::from_static("g/1"),
    );
    let change = MembershipChange {
        user: Text::from_static("ann"),
        filter: group.clone(),
        options: Some(MembershipOptions {
            qos: QoS::ExactlyOnce,
            may_publish: true,
            history: VisibleHistory::Joined,
            receipts: false,
        }),
    };
    let start = MembershipStart {
        at_ms: 1_700_000_000_123,
        since: [PLACE].into(),
    };
    let memberships = [
        TopicMembershipRecord::Change {
            change: change.clone(),
            start: start.clone(),
            based_on: 7,
            registered: None,
            limits: MembershipLimits {
                user_max: 8,
                partition_max: 9,
            },
        },
        TopicMembershipRecord::Changed {
            change,
            start,
            revision: PLACE.1,
        },
        TopicMembershipRecord::Synchronize {
            client: phone(),
            epoch: EPOCH,
            revision: PLACE.1,
            memberships: vec![(group.clone(), QoS::ExactlyOnce)],
            covered: vec![narrower.clone()],
            since: vec![PLACE],
        },
    ];
    let subscriptions = [
        (group, Basis::Membership(QoS::ExactlyOnce)),
        (narrower, Basis::Covered),
    ];
    let subscriptions = subscriptions.map(|(filter, basis)| StoredSubscription {
        filter,
        options: SubscriptionOptions::default(),
        id: None,
        since: Vec::new(),
        basis,
    });
    let others = [
        Record::Subscribe {
            client: phone(),
            epoch: EPOCH,
            subscriptions: subscriptions.into(),
        },
        Record::CountLost {
            client: phone(),
            epoch: EPOCH,
            messages: 3,
        },
    ];
    let records = memberships
        .map(|it| Record::TopicMembership(Box::new(it)))
        .into_iter()
        .chain(others);
    let batches = records.map(|record| PartitionCommand::Append(batch(&[record])));
    batches
        .chain([PartitionCommand::ConfirmMemberships { upto: PLACE.1 }])
        .collect()
}

#[test]
fn markers_receipts_and_replaced_payloads_are_of_version_5() {
    let (user, chat) = (Text::from_static("ann"), TopicFilter::from_static("g/1"));
    let options = MembershipOptions {
        qos: QoS::AtLeastOnce,
        may_publish: false,
        history: VisibleHistory::All,
        receipts: true,
    };
    let memberships = [
        TopicMembershipRecord::Changed {
            change: MembershipChange {
                user: user.clone(),
                filter: chat.clone(),
                options: Some(options),
            },
            start: MembershipStart {
                at_ms: 1,
                since: [PLACE].into(),
            },
            revision: PLACE.1,
        },
        TopicMembershipRecord::Mark {
            user,
            chat,
            read: PLACE.1,
            muted_until_ms: Some(7),
        },
    ];
    let message = Message {
        topic: TopicName::from_static("g/1"),
        payload: "***".into(),
        properties: None,
        stamp: None,
        sender: None,
    };
    let replaced = Record::Publish(Publish {
        original: Some(7),
        ..Publish::from_broker(message.into())
    });
    let records = memberships.map(|it| Record::TopicMembership(Box::new(it)));
    for record in records.into_iter().chain([replaced]) {
        let mut bytes = BytesMut::new();
        record.encode(&mut bytes);
        assert_eq!(record.version(), Version(5));
        assert_eq!(Record::decode(&mut bytes.freeze()), Ok(record));
    }
}

/// To print the file: `MAGPIE_PRINT=1 cargo test -p magpie-state their_bytes -- --nocapture`.
#[test]
fn their_bytes_do_not_change_and_raise_a_state_to_version_4() {
    let (mut lines, mut rows) = (Vec::new(), Vec::new());
    for command in commands() {
        let (bytes, mut state) = (command.encode(), PartitionState::default());
        state.apply(1, &bytes);
        assert_eq!(state.version(), Version(4), "{command:?}");
        assert_eq!(PartitionCommand::decode(&bytes), Ok(command));
        lines.push(hex("partition", &bytes));
        for table in *b"MU" {
            rows.extend(state.rows().into_iter().filter(|row| row.key[0] == table));
        }
    }
    for row in rows {
        let value = row
            .value
            .and_then(|value| value.bytes())
            .expect("not a message");
        lines.extend([hex("key", &row.key), hex("value", &value)]);
    }
    lines.push(hex(
        "control",
        &ControlCommand::UseTopicMemberships.encode(),
    ));
    if std::env::var_os("MAGPIE_PRINT").is_some() {
        lines.iter().for_each(|line| println!("{line}"));
    }
    assert_eq!(lines, GOLDEN.lines().collect::<Vec<_>>());
}
