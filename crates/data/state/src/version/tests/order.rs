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
    check_pinned(commands(), THIRD);
}

#[test]
fn each_of_them_brings_a_state_to_version_3() {
    check_raise(commands(), Version(3));
}
