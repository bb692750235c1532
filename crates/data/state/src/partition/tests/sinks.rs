//! The backlogs and cursors of sinks.

use super::*;

fn rules(revision: u64, sinks: &[(u64, bool)]) -> PartitionCommand {
    let rule = |&(id, is_suspended): &(u64, bool)| SinkRule {
        id,
        filters: vec![filter("a/#"), filter("+/b")],
        reads_history: id == 9,
        is_suspended,
        stores_qos0: false,
    };
    let rules = sinks.iter().map(rule).collect();
    PartitionCommand::Sinks(Box::new(SinkCommand::Rules(SinkRules { revision, rules })))
}

fn step(from: &SinkCursor, to: &SinkCursor, dead_letter: Option<Arc<Message>>) -> PartitionCommand {
    PartitionCommand::Sinks(Box::new(SinkCommand::Step(SinkStep {
        sink: 1,
        from: from.clone(),
        to: to.clone(),
        delivered: 5,
        rejected: dead_letter.is_some().into(),
        dead_letter,
    })))
}

fn floors(replica: &Replica) -> Vec<u64> {
    replica.state.series().iter().map(|it| it.floor).collect()
}

#[test]
fn a_backlog_begins_after_the_entry_that_adds_its_sink() {
    let mut replica = Replica::configured();
    replica.apply(&rules(1, &[(1, false)]));
    replica.apply(&rules(9, &[(1, false), (9, false)]));
    // A deposed leader's older copy commits late.
    replica.apply(&rules(1, &[(1, false)]));
    assert_eq!(floors(&replica), [2, 3]);
    let sinks = replica.state.sinks().all().iter();
    assert!(
        sinks
            .map(SinkProgress::is_reading_history)
            .eq([false, true])
    );
    assert!(replica.state.is_archived());
    replica.apply(&rules(10, &[]));
    assert!(!replica.state.is_archived());
}

#[test]
fn a_step_and_its_dead_letter_take_effect_once() {
    let mut replica = Replica::configured();
    replica.apply(&rules(1, &[(1, false)]));
    let window = Some(SinkWindow {
        upto: 3,
        topic: topic("a/b"),
        position: Position::at(3, 1),
    });
    let start = SinkCursor::after(2);
    let inside = SinkCursor { done: 2, window };
    let letter = message("dead", "x", Epoch::default()).message;
    replica.apply(&step(&start, &inside, Some(Arc::clone(&letter))));
    replica.apply(&step(&start, &inside, Some(Arc::clone(&letter))));
    assert_eq!(replica.wills(), std::slice::from_ref(&letter.payload));
    assert_eq!(floors(&replica), [2], "an open window is still needed");
    replica.apply(&step(&inside, &SinkCursor::after(3), None));
    assert_eq!(floors(&replica), [3]);
    let sink = replica.state.sinks().get(1).unwrap();
    assert_eq!((sink.delivered, sink.dead_letters), (10, 1));
}

#[test]
fn a_suspended_sink_counts_exactly_the_messages_that_it_does_not_collect() {
    let mut replica = Replica::configured();
    let batch = ["a/b", "a/c", "c"].map(|to| Record::Publish(message(to, "x", Epoch::default())));
    let mut sent_at = Vec::new();
    for (revision, is_suspended) in (1..).zip([false, true, true, false, true]) {
        replica.apply(&rules(revision, &[(1, is_suspended), (2, false)]));
        replica.send(A1, &batch);
        sent_at.push(replica.index);
    }
    // The stream retries its last batch.
    replica.append(A1, 5, &batch);
    let missed: Vec<_> = replica
        .state
        .sinks()
        .all()
        .iter()
        .map(|it| it.missed)
        .collect();
    assert_eq!(missed, [6, 0]);
    let series = replica.state.series().remove(0);
    let taken = sent_at
        .iter()
        .map(|at| series.takes(*at, &topic("a/b"), false));
    assert!(taken.eq([true, false, false, true, false]));

    replica.apply(&step(
        &SinkCursor::after(2),
        &SinkCursor::after(sent_at[3]),
        None,
    ));
    assert_eq!(
        replica.state.series()[0].gaps.len(),
        1,
        "a passed gap is forgotten"
    );
}
