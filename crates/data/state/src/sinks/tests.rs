#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use crate::control::{ControlAnswer, ControlCommand, ControlState};
use crate::{NodeId, StateMachine};

pub(crate) fn sink(name: &str) -> Box<Sink> {
    Box::new(Sink {
        id: 0,
        revision: 0,
        name: name.to_owned(),
        filters: vec!["chat/#".to_owned()],
        destination: SinkDestination(vec![201, 202]),
        bytes_max: SINK_BYTES_MIN,
        dead_letter_topic: "dead".to_owned(),
        start: SinkStart::History { from_ms: 5 },
        created_ms: 7,
        pause: None,
        is_suspended: false,
        stores_qos0: false,
        dead_letter_bytes: None,
        are_letters_full: false,
        gap: None,
    })
}

fn apply(state: &mut ControlState, change: SinkChange) -> ControlAnswer {
    state.apply(1, &ControlCommand::Sinks(change).encode())
}

#[test]
fn a_repeated_add_succeeds_and_another_sink_of_that_name_is_refused() {
    let mut sinks = Sinks::default();
    sinks.apply(SinkChange::Add(sink("db"))).unwrap();
    sinks.apply(SinkChange::Add(sink("db"))).unwrap();
    let mut other = sink("db");
    other.created_ms += 1;
    let refusal = sinks.apply(SinkChange::Add(other)).unwrap_err();
    assert_eq!(refusal, "a sink named db exists already");
    assert_eq!(sinks.sinks.len(), 1);
}

#[test]
fn the_number_of_sinks_is_limited() {
    let mut sinks = Sinks::default();
    let mut add = |name: usize| sinks.apply(SinkChange::Add(sink(&name.to_string())));
    (0..SINKS_MAX).try_for_each(&mut add).unwrap();
    assert!(add(SINKS_MAX).unwrap_err().contains("limit of 16 sinks"));
}

#[test]
fn a_failure_from_before_the_operators_change_has_no_effect() {
    let mut sinks = Sinks::default();
    sinks.apply(SinkChange::Add(sink("db"))).unwrap();
    let fail = |sinks: &mut Sinks| {
        let (revision, reason) = (1, "401".to_owned());
        sinks.apply(SinkChange::Fail { revision, reason }).unwrap();
        sinks
            .apply(SinkChange::Suspend {
                revision,
                from_ms: None,
            })
            .unwrap();
        (sinks.sinks[0].pause.clone(), sinks.sinks[0].is_suspended)
    };
    let failed = Some(SinkPause::Failed("401".to_owned()));
    assert_eq!(fail(&mut sinks), (failed, true));
    sinks.apply(SinkChange::Resume(1)).unwrap();
    assert_eq!(fail(&mut sinks), (None, false));
}

#[test]
fn sinks_are_stored_as_rows_and_a_restore_pauses_them() {
    let mut state = ControlState::default();
    let added = apply(&mut state, SinkChange::Add(sink("db")));
    assert_eq!(added, ControlAnswer::Done);
    let mut loaded = ControlState::default();
    for row in state.take_changed() {
        loaded.load(row).unwrap();
    }
    assert_eq!(loaded.sinks(), state.sinks());
    loaded.restore(NodeId(1), 0);
    assert_eq!(loaded.sinks().sinks[0].pause, Some(SinkPause::Restored));
}

#[test]
fn debug_output_hides_the_destination() {
    let shown = format!("{:?}", ControlCommand::Sinks(SinkChange::Add(sink("db"))));
    assert!(
        shown.contains("chat/#") && !shown.contains("201"),
        "{shown}"
    );
}

#[test]
fn the_gap_spans_all_suspensions_until_a_resume() {
    let mut sinks = Sinks::default();
    sinks.apply(SinkChange::Add(sink("db"))).unwrap();
    sinks.apply(SinkChange::Pause(1)).unwrap();
    let revision = 2;
    for at_ms in [100, 300] {
        let from_ms = Some(at_ms);
        sinks
            .apply(SinkChange::Suspend { revision, from_ms })
            .unwrap();
        assert_eq!(sinks.sinks[0].gap.unwrap().to_ms, None);
        let now_ms = at_ms + 50;
        sinks
            .apply(SinkChange::Collect { revision, now_ms })
            .unwrap();
    }
    let db = &sinks.sinks[0];
    assert!(!db.is_suspended && db.pause.is_some());
    assert_eq!(
        db.gap,
        Some(SinkGap {
            from_ms: 100,
            to_ms: Some(350)
        })
    );
    sinks.apply(SinkChange::Resume(1)).unwrap();
    assert_eq!(sinks.sinks[0].gap, None);
}

#[test]
fn only_the_partition_of_the_dead_letters_has_a_companion() {
    let mut state = ControlState::default();
    apply(&mut state, SinkChange::Add(sink("db")));
    let rules = |state: &ControlState, format| {
        let of = |partition| {
            state
                .sinks()
                .rules(PartitionId(partition), 4, format)
                .rules
                .len()
        };
        (0..4).map(of).sum::<usize>()
    };
    assert_eq!(rules(&state, Version::FLOOR), 4);
    assert_eq!(rules(&state, Version::NEWEST), 5);
    for (budget, count) in [(Some(0), 4), (None, 5)] {
        let change = SinkChange::Update {
            id: 1,
            destination: None,
            bytes_max: None,
            stores_qos0: None,
            dead_letter_bytes: Some([budget]),
        };
        apply(&mut state, change);
        assert_eq!(rules(&state, Version::NEWEST), count);
    }
}
