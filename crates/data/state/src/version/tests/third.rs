//! The bytes that data format 3 adds.

use super::*;

/// As [`FIRST`].
const THIRD: &str = include_str!("../3.txt");

fn commands() -> Vec<PartitionCommand> {
    let away = Record::SubscribeOffline {
        client: phone(),
        session: EPOCH,
        subscriptions: vec![StoredSubscription {
            filter: TopicFilter::from_static("chat/g/42"),
            options: SubscriptionOptions {
                qos: QoS::AtLeastOnce,
                ..SubscriptionOptions::default()
            },
            id: None,
            since: vec![PLACE],
            basis: crate::Basis::Own,
        }],
        ended: vec![TopicFilter::from_static("chat/g/+")],
    };
    vec![
        PartitionCommand::ComputeDigest { part: 2, parts: 9 },
        PartitionCommand::Append(batch(&[away])),
    ]
}

/// To print the file: `MAGPIE_PRINT=1 cargo test -p magpie-state what_version_3`.
#[test]
fn what_version_3_writes_is_read_and_written_as_ever() {
    check_pinned(commands(), THIRD);
}

#[test]
fn each_of_them_brings_a_state_to_version_3() {
    check_raise(commands(), Version(3));
}
