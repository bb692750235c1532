//! The bytes that data format 2 adds.

use super::*;
use crate::PublishKey;
use crate::partition::QueuedMessage;

/// As [`FIRST`].
const SECOND: &str = include_str!("../2.txt");

fn keyed() -> Record {
    let Record::Publish(publish) = publish(QoS::ExactlyOnce, true) else {
        unreachable!("it makes a publish");
    };
    Record::Publish(Publish {
        key: Some(PublishKey::new(&phone(), "17", true, &publish.message)),
        owner: Some(Text::from_static("ann")),
        ..publish
    })
}

fn commands() -> Vec<PartitionCommand> {
    vec![
        PartitionCommand::Append(batch(&[keyed()])),
        PartitionCommand::SetLimits(PartitionLimits {
            keys_max: 5,
            ..PartitionLimits::default()
        }),
        PartitionCommand::SetEvents { is_on: true },
        PartitionCommand::AnnounceQueued {
            partition: PLACE.0,
            late: true,
            messages: vec![QueuedMessage {
                topic: TopicName::from_static("chat/g/42"),
                position: PLACE.1,
            }],
        },
        PartitionCommand::EmitEvents,
    ]
}

/// To print the file: `MAGPIE_PRINT=1 cargo test -p magpie-state what_version_2`.
#[test]
fn what_version_2_writes_is_read_and_written_as_ever() {
    check_pinned(commands(), SECOND);
}

#[test]
fn each_of_them_brings_a_state_to_version_2() {
    check_raise(commands(), Version(2));
}
