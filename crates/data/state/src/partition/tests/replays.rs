//! The stored replays of a session.

use super::*;
use crate::{Binding, REPLAYED, Replay, ReplayChange, ReplayCursor, ReplayRecord};

#[test]
fn a_step_clears_the_previous_one_and_a_replay_ends_with_its_subscription() {
    let mut replica = Replica::of_version(Version(4));
    let epoch = replica.connect(A1, "phone", false, 60, None).epoch;
    let change = |change| {
        Record::Replay(Box::new(ReplayRecord {
            client: client("phone"),
            epoch,
            change,
        }))
    };
    let cursor = |above| ReplayCursor {
        above: Position(above),
        ..ReplayCursor::default()
    };
    let step = |number, above| {
        change(ReplayChange::Step {
            parity: true,
            cursors: vec![(number, cursor(above))],
        })
    };
    let replay = |number| Replay {
        number,
        filter: filter("a"),
        start: Text::from_static("all"),
        from_ms: 0,
        rules: vec![1],
        cursors: vec![cursor(0)],
    };
    let bind = |position| Record::Bind {
        client: client("phone"),
        epoch,
        bindings: vec![Binding {
            packet_id: packet_id(1),
            partition: PartitionId(REPLAYED),
            position: Position(position),
            share: None,
            copy: 0,
        }],
    };
    let begin = change(ReplayChange::Begin(vec![replay(1), replay(2)]));
    let subscribed = subscribe("phone", epoch, subscription("a", QoS::ExactlyOnce, &[]));
    replica.send(A1, &[subscribed, begin, bind(3), bind(4)]);
    let session = replica.session("phone").unwrap();
    assert_eq!((session.inflight.len(), session.cursors.len()), (1, 1));
    assert_eq!(StoredSession::decode(session.encode()), Ok(session));

    // The second step is a late one of the replay that was replaced.
    replica.send(A1, &[step(2, 7), step(1, 9)]);
    let session = replica.session("phone").unwrap();
    assert_eq!((session.inflight.len(), session.cursors.len()), (0, 0));
    assert_eq!(
        session.replays.all,
        [Replay {
            cursors: vec![cursor(7)],
            ..replay(2)
        }]
    );

    let unsubscribe = Record::Unsubscribe {
        client: client("phone"),
        epoch,
        filters: vec![filter("a")],
        inflight: Vec::new(),
    };
    replica.send(A1, &[unsubscribe]);
    assert_eq!(replica.session("phone").unwrap().replays.all, []);
}

#[test]
fn an_ended_replay_is_removed_once_it_is_finished() {
    let replay = Replay {
        number: 1,
        filter: filter("a"),
        start: Text::from_static("all"),
        from_ms: 0,
        rules: vec![1],
        cursors: vec![ReplayCursor::default()],
    };
    let step = |cursor| ReplayChange::Step {
        parity: true,
        cursors: vec![(1, cursor)],
    };
    let mut replays = crate::StoredReplays::default();
    replays.apply(ReplayChange::Begin(vec![replay]));
    replays.apply(ReplayChange::End(vec![1]));
    // These steps were read before the end.
    replays.apply(step(ReplayCursor::default()));
    assert!(replays.all[0].is_ended());
    replays.apply(step(ReplayCursor::default().into_finished()));
    assert_eq!(replays.all, []);
}
