//! The bytes of history rules and floors, which data format 4 has added, and of the gaps of data format 5.

use super::*;
use crate::HistoryChange;
use crate::partition::{HistoryCommand, HistoryFloor, HistoryGap};

/// Control commands, partition commands, and then the row of each state.
const GOLDEN: &str = include_str!("../4-history.txt");

/// To print the file: `MAGPIE_PRINT=1 cargo test -p magpie-state history_bytes -- --nocapture`.
#[test]
fn history_bytes_do_not_change_and_raise_a_state_to_version_4() {
    let (mut lines, mut control) = (Vec::new(), ControlState::default());
    let set = HistoryChange::Set {
        filter: "chat/#".to_owned(),
        retention_s: 60,
        bytes_max: 1 << 30,
        now_ms: 1_700_000_000_123,
        edit_within_s: 0,
        announces_erasures: false,
        has_chats: false,
        stores_qos0: false,
        user_bytes_per_day: 0,
        restrictions: crate::Restrictions::default(),
    };
    let filter = "other".to_owned();
    for command in [set, HistoryChange::Remove { filter }].map(ControlCommand::History) {
        let bytes = command.encode();
        assert_eq!(ControlCommand::decode(&bytes), Ok(command));
        control.apply(1, &bytes);
        lines.push(hex("control", &bytes));
    }
    let floor = HistoryFloor {
        index: 9,
        time_ms: 1_700_000_000_456,
    };
    let commands = [
        HistoryCommand::Rules(control.history().clone()),
        HistoryCommand::Floor { rule: 1, floor },
    ];
    let mut partition = PartitionState::default();
    for (index, command) in (8..).zip(commands.map(PartitionCommand::History)) {
        let (bytes, mut fresh) = (command.encode(), PartitionState::default());
        fresh.apply(1, &bytes);
        assert_eq!(fresh.version(), Version(4), "{command:?}");
        assert_eq!(PartitionCommand::decode(&bytes), Ok(command));
        partition.apply(index, &bytes);
        lines.push(hex("partition", &bytes));
    }
    for (rows, key) in [(control.rows(), b"h"), (partition.rows(), b"H")] {
        let row = rows.into_iter().find(|row| row.key == key);
        let value = row.and_then(|row| row.value?.bytes()).expect("a row");
        lines.extend([hex("key", key), hex("value", &value)]);
    }
    if std::env::var_os("MAGPIE_PRINT").is_some() {
        lines.iter().for_each(|line| println!("{line}"));
    }
    assert_eq!(lines, GOLDEN.lines().collect::<Vec<_>>());
}

/// To print the file: `MAGPIE_PRINT=1 cargo test -p magpie-state gap_bytes -- --nocapture`.
#[test]
fn gap_bytes_do_not_change_and_raise_a_state_to_version_5() {
    let (mut lines, mut rules) = (Vec::new(), crate::HistoryRules::default());
    let set = HistoryChange::Set {
        filter: "#".to_owned(),
        retention_s: 1,
        bytes_max: 2,
        now_ms: 3,
        edit_within_s: 0,
        announces_erasures: false,
        has_chats: false,
        stores_qos0: false,
        user_bytes_per_day: 0,
        restrictions: crate::Restrictions::default(),
    };
    rules.apply(set).expect("a valid rule");
    let mut partition = PartitionState::default();
    partition.apply(
        1,
        &PartitionCommand::History(HistoryCommand::Rules(rules)).encode(),
    );
    let floor = HistoryFloor {
        index: 4,
        time_ms: 5,
    };
    let last_missing = Position::at(3, 6);
    let gap = HistoryGap::new(Position::at(7, 0), Position::at(8, 0), None, 9);
    let commands = [
        HistoryCommand::Drop {
            rule: 1,
            floor,
            last_missing,
        },
        HistoryCommand::Gap { rule: 1, gap },
    ];
    for (index, command) in (10..).zip(commands.map(PartitionCommand::History)) {
        let bytes = command.encode();
        assert_eq!(command.version(), Version(5));
        assert_eq!(PartitionCommand::decode(&bytes), Ok(command));
        partition.apply(index, &bytes);
        lines.push(hex("partition", &bytes));
    }
    let row = partition.rows().into_iter().find(|row| row.key == b"H");
    lines.push(hex(
        "value",
        &row.and_then(|row| row.value?.bytes()).expect("a row"),
    ));
    if std::env::var_os("MAGPIE_PRINT").is_some() {
        lines.iter().for_each(|line| println!("{line}"));
    }
    assert_eq!(
        lines,
        Vec::from_iter(include_str!("../5-history.txt").lines())
    );
}
