//! The commands and rows of sinks, which data format 4 has added.

use super::*;
use crate::SinkChange;
use crate::partition::{SinkCommand, SinkCursor, SinkStep, SinkWindow};
use crate::sinks::tests::sink;

const GOLDEN: &str = include_str!("../4-sinks.txt");

/// To print the file: `MAGPIE_PRINT=1 cargo test -p magpie-state the_bytes_of_sinks -- --nocapture`.
#[test]
fn the_bytes_of_sinks_do_not_change() {
    let (mut lines, mut control) = (Vec::new(), ControlState::default());
    let (revision, reason) = (2, "401".to_owned());
    for change in [
        SinkChange::Add(sink("db")),
        SinkChange::Update {
            id: 1,
            destination: None,
            bytes_max: Some(1 << 20),
            stores_qos0: None,
            dead_letter_bytes: None,
        },
        SinkChange::Fail { revision, reason },
        SinkChange::Suspend {
            revision,
            from_ms: None,
        },
        SinkChange::Pause(7),
        SinkChange::Resume(7),
        SinkChange::Remove(7),
    ] {
        let command = ControlCommand::Sinks(change);
        let bytes = command.encode();
        control.apply(1, &bytes);
        assert_eq!(ControlCommand::decode(&bytes), Ok(command));
        lines.push(hex("control", &bytes));
    }
    let Record::Publish(letter) = publish(QoS::AtLeastOnce, false) else {
        unreachable!("a publish");
    };
    let window = Some(SinkWindow {
        upto: 1,
        topic: TopicName::from_static("chat/g/42"),
        position: PLACE.1,
    });
    let step = SinkCommand::Step(SinkStep {
        sink: 1,
        from: SinkCursor::after(0),
        to: SinkCursor { done: 0, window },
        delivered: 3,
        rejected: 1,
        dead_letter: Some(letter.message),
    });
    let mut partition = PartitionState::default();
    for command in [
        SinkCommand::Rules(control.sinks().rules(PartitionId(0), 1, Version::FLOOR)),
        step,
    ] {
        let command = PartitionCommand::Sinks(Box::new(command));
        let bytes = command.encode();
        partition.apply(1, &bytes);
        assert_eq!(partition.version(), Version(4));
        assert_eq!(PartitionCommand::decode(&bytes), Ok(command));
        lines.push(hex("partition", &bytes));
    }
    let rows = control.rows().into_iter().chain(partition.rows());
    for row in rows.filter(|row| row.key == b"S") {
        let value = row.value.and_then(|value| value.bytes());
        lines.push(hex("value", &value.expect("not a message")));
    }
    if std::env::var_os("MAGPIE_PRINT").is_some() {
        lines.iter().for_each(|line| println!("{line}"));
    }
    assert_eq!(lines, GOLDEN.lines().collect::<Vec<_>>());
}

#[test]
fn the_option_qos0_needs_data_format_8_wherever_it_is_named() {
    let mut added = sink("db");
    added.stores_qos0 = true;
    let mut control = ControlState::default();
    let update = SinkChange::Update {
        id: 1,
        destination: None,
        bytes_max: None,
        stores_qos0: Some(true),
        dead_letter_bytes: None,
    };
    let rule =
        r#"{"Set":{"filter":"a","retention_s":1,"bytes_max":2,"stores_qos0":true,"now_ms":3}}"#;
    let commands = [
        ControlCommand::Sinks(SinkChange::Add(added)),
        ControlCommand::Sinks(update),
        ControlCommand::History(serde_json::from_str(rule).expect("a change")),
    ];
    for (index, command) in (1..).zip(commands) {
        control.apply(index, &command.encode());
    }
    let history = crate::partition::HistoryCommand::Rules(control.history().clone());
    for command in [
        PartitionCommand::History(history),
        PartitionCommand::Sinks(Box::new(SinkCommand::Rules(control.sinks().rules(
            PartitionId(0),
            1,
            Version::FLOOR,
        )))),
    ] {
        assert_eq!(command.version(), Version(8));
        assert_eq!(PartitionCommand::decode(&command.encode()), Ok(command));
    }
}
