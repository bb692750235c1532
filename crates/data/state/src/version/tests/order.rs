//! The bytes that data format 3 adds for ordered share groups.

use super::*;
use crate::partition::{OrderedAssignments, TopicAssignments};

/// As [`FIRST`].
const THIRD: &str = include_str!("../3-order.txt");

fn commands() -> Vec<PartitionCommand> {
    let filter = || TopicFilter::from_static("$share/g/chat/#");
    let join = Record::JoinShare {
        filter: filter(),
        member: 5,
        qos: QoS::AtLeastOnce,
        session: None,
        in_order: true,
    };
    let subscribe = Record::Subscribe {
        client: phone(),
        epoch: EPOCH,
        subscriptions: vec![StoredSubscription {
            filter: filter(),
            options: SubscriptionOptions {
                qos: QoS::AtLeastOnce,
                in_order: true,
                ..SubscriptionOptions::default()
            },
            id: None,
            since: vec![PLACE],
            basis: crate::Basis::Own,
        }],
    };
    let assignments = |messages: Vec<_>, behind| TopicAssignments {
        topic: TopicName::from_static("chat/g/42"),
        member: JOIN_ID,
        messages,
        behind,
    };
    vec![
        PartitionCommand::Append(batch(&[join])),
        PartitionCommand::Append(batch(&[subscribe])),
        PartitionCommand::AssignInOrder {
            assignments: vec![OrderedAssignments {
                group: ShareGroupId(PLACE.1),
                round: 7,
                upto: PLACE.1,
                topics: vec![
                    assignments(vec![(PLACE.1, QoS::ExactlyOnce)], None),
                    assignments(Vec::new(), Some(PLACE.1)),
                ],
            }],
        },
    ]
}

/// To print the file: `MAGPIE_PRINT=1 cargo test -p magpie-state what_version_3_writes_for_order`.
#[test]
fn what_version_3_writes_for_order_is_read_and_written_as_ever() {
    let lines: Vec<_> = commands()
        .into_iter()
        .map(|command| {
            let bytes = command.encode();
            assert_eq!(PartitionCommand::decode(&bytes), Ok(command));
            hex("partition", &bytes)
        })
        .collect();
    if std::env::var_os("MAGPIE_PRINT").is_some() {
        lines.iter().for_each(|line| println!("{line}"));
    }
    assert_eq!(lines, THIRD.lines().collect::<Vec<_>>());
}

#[test]
fn each_of_them_brings_a_state_to_version_3() {
    for command in commands() {
        let mut state = PartitionState::default();
        state.apply(1, &command.encode());
        assert_eq!(state.version(), Version(3), "{command:?}");
    }
}
