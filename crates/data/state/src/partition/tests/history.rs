//! History rules in the control group, and their floors in a partition.

use super::*;
use crate::control::{ControlAnswer, ControlCommand, ControlState};
use crate::{HISTORY_RULES_MAX, HistoryChange};

/// Applies a change, and checks that the changed rows restore the rules.
fn change(control: &mut ControlState, change: HistoryChange) -> ControlAnswer {
    let answer = control.apply(0, &ControlCommand::History(change).encode());
    let mut reloaded = ControlState::default();
    let rows = control.take_changed().into_iter();
    for row in rows.filter(|row| row.value.is_some()) {
        reloaded.load(row).unwrap();
    }
    assert_eq!(reloaded.history(), control.history());
    answer
}

fn set(control: &mut ControlState, filter: &str, retention_s: u64, now_ms: u64) -> ControlAnswer {
    let set = HistoryChange::Set {
        filter: filter.to_owned(),
        retention_s,
        bytes_max: retention_s * 1000,
        now_ms,
        edit_within_s: 0,
        announces_erasures: false,
        has_chats: false,
        stores_qos0: false,
        user_bytes_per_day: 0,
        restrictions: crate::Restrictions::default(),
    };
    change(control, set)
}

fn remove(control: &mut ControlState, filter: &str) {
    let filter = filter.to_owned();
    let answer = change(control, HistoryChange::Remove { filter });
    assert_eq!(answer, ControlAnswer::Done);
}

fn gap(above: u64, upto: u64, until_ms: u64) -> HistoryGap {
    let (above, upto) = (Position::end_of(above), Position::end_of(upto));
    HistoryGap {
        above,
        upto,
        until_ms,
    }
}

impl Replica {
    /// Returns the index of the entry.
    fn copy_rules(&mut self, control: &ControlState) -> u64 {
        let rules = HistoryCommand::Rules(control.history().clone());
        self.apply(&PartitionCommand::History(rules));
        self.index
    }

    fn raise_floor(&mut self, rule: u64, index: u64, time_ms: u64) {
        let floor = HistoryFloor { index, time_ms };
        self.apply(&PartitionCommand::History(HistoryCommand::Floor {
            rule,
            floor,
        }));
    }

    /// The id of each rule, with the index and the time of its floor.
    fn floors(&self) -> Vec<(u64, u64, u64)> {
        let rules = self.state.history().rules();
        let floors = rules.map(|(rule, it)| (rule.id, it.floor.index, it.floor.time_ms));
        floors.collect()
    }

    /// Adds a gap to the first rule. Its ends are log indexes.
    fn add_gap(&mut self, above: u64, upto: u64, until_ms: u64) {
        let gap = gap(above, upto, until_ms);
        self.apply(&PartitionCommand::History(HistoryCommand::Gap {
            rule: 1,
            gap,
        }));
    }

    fn extent(&self) -> HistoryExtent {
        self.state.history().rules().next().unwrap().1.clone()
    }
}

#[test]
fn a_changed_rule_keeps_its_history_and_a_recreated_one_does_not() {
    let (mut control, mut replica) = (ControlState::default(), Replica::configured());
    set(&mut control, "chat/#", 60, 1000);
    let began = replica.copy_rules(&control);
    set(&mut control, "chat/#", 90, 2000);
    replica.copy_rules(&control);
    assert_eq!(replica.floors(), [(1, began, 1000)]);
    let (rule, _) = replica.state.history().rules().next().unwrap();
    assert_eq!((rule.retention_s, rule.bytes_max), (90, 90_000));

    // The partition never sees the revision without the rule.
    remove(&mut control, "chat/#");
    set(&mut control, "chat/#", 90, 3000);
    let began = replica.copy_rules(&control);
    assert_eq!(replica.floors(), [(4, began, 3000)]);

    remove(&mut control, "chat/#");
    remove(&mut control, "chat/#");
    replica.copy_rules(&control);
    assert_eq!(replica.floors(), []);
    assert_eq!(replica.state.history().revision(), 5);
}

#[test]
fn a_refused_rule_changes_nothing() {
    let mut control = ControlState::default();
    let refuses = |control: &mut ControlState, filter| {
        let before = control.history().clone();
        let answer = set(control, filter, 60, 1);
        matches!(answer, ControlAnswer::Refused(_)) && *control.history() == before
    };
    for invalid in ["", "a/#/b", "$share/g/a"] {
        assert!(refuses(&mut control, invalid), "{invalid}");
    }
    for number in 0..HISTORY_RULES_MAX {
        set(&mut control, &number.to_string(), 60, 1);
    }
    assert!(refuses(&mut control, "one/more"));
    assert_eq!(set(&mut control, "0", 90, 1), ControlAnswer::Done);
    assert_eq!(control.history().rules.len(), HISTORY_RULES_MAX);
}

#[test]
fn a_late_proposal_does_not_bring_back_older_rules() {
    let (mut control, mut replica) = (ControlState::default(), Replica::configured());
    set(&mut control, "chat/#", 60, 1000);
    let late = HistoryCommand::Rules(control.history().clone());
    remove(&mut control, "chat/#");
    replica.copy_rules(&control);
    replica.apply(&PartitionCommand::History(late));
    assert_eq!(replica.floors(), []);
}

#[test]
fn a_floor_only_rises_and_stays_within_the_log() {
    let (mut control, mut replica) = (ControlState::default(), Replica::configured());
    set(&mut control, "a", 60, 1000);
    set(&mut control, "b", 60, 1000);
    let began = replica.copy_rules(&control);
    replica.raise_floor(1, began + 1, 5000);
    replica.raise_floor(1, began, 4000);
    replica.raise_floor(9, began + 2, 6000);
    assert_eq!(replica.floors(), [(1, began + 1, 5000), (2, began, 1000)]);
    replica.raise_floor(2, u64::MAX, 7000);
    assert_eq!(replica.floors()[1], (2, replica.index, 7000));
}

#[test]
fn gaps_are_joined_and_stay_until_the_floor_passes_them() {
    let (mut control, mut replica) = (ControlState::default(), Replica::configured());
    set(&mut control, "a", 60, 1000);
    set(&mut control, "b", 60, 1000);
    replica.copy_rules(&control);
    replica.index = 1000;
    for (above, upto, until_ms) in [
        (50, 60, 6000),
        (10, 20, 2000),
        (20, 30, 3000),
        (10, 20, 2000),
    ] {
        replica.add_gap(above, upto, until_ms);
    }
    set(&mut control, "a", 90, 7000);
    replica.copy_rules(&control);
    assert_eq!(
        replica.extent().gaps,
        [gap(10, 30, 3000), gap(50, 60, 6000)]
    );

    let floor = HistoryFloor {
        index: 55,
        time_ms: 1500,
    };
    let last_missing = Position::at(9, 3);
    let drop = HistoryCommand::Drop {
        rule: 1,
        floor,
        last_missing,
    };
    replica.apply(&PartitionCommand::History(drop));
    let extent = replica.extent();
    assert_eq!(extent.gaps, [gap(50, 60, 6000)]);
    assert_eq!(extent.last_missing, Position::end_of(30));
    assert_eq!(extent.kept_from_ms(&control.history().rules[0]), 3000);

    for number in 0..40 {
        replica.add_gap(100 + 2 * number, 101 + 2 * number, 7000 + number);
    }
    let gaps = replica.extent().gaps;
    assert_eq!((gaps.len(), gaps[0]), (32, gap(50, 117, 7008)));
}
