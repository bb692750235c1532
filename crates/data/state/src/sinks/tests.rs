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
        sinks.apply(SinkChange::Suspend { revision }).unwrap();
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
