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
