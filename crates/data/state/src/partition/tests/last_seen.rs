//! When a session's client was last seen.

use super::*;

fn seen(at_ms: u64) -> Record {
    Record::ClientSeen {
        client: client("phone"),
        at_ms,
    }
}

fn report(at_ms: u64) -> [Record; 2] {
    let progress = Record::Progress {
        floors: vec![(THERE, Position(1))],
        laggards: Vec::new(),
        joined: Vec::new(),
    };
    [progress, Record::NodeAlive { at_ms }]
}

fn last_seen_ms(replica: &Replica) -> Option<u64> {
    let session = replica.session("phone").unwrap();
    assert_eq!(
        StoredSession::decode(session.encode()).as_ref(),
        Ok(&session)
    );
    session.last_seen_ms
}

#[test]
fn a_detach_stores_the_last_packet_and_a_dead_node_its_last_report() {
    let mut replica = Replica::of_version(Version(4));
    let epoch = replica.connect(A1, "phone", false, 60, None).epoch;
    assert_eq!(last_seen_ms(&replica), None);
    replica.send(A1, &[seen(100)]);
    replica.send(A1, &report(500));
    replica.send(A1, &[seen(200), detach("phone", epoch, false)]);
    replica.send(A1, &report(600));
    assert_eq!(last_seen_ms(&replica), Some(200));

    replica.connect(B1, "phone", false, 60, None);
    replica.send(B1, &[seen(700)]);
    replica.send(B1, &report(800));
    replica.apply(&PartitionCommand::EndStream { stream: B1 });
    assert_eq!(last_seen_ms(&replica), Some(800));
}

#[test]
fn neither_a_refused_attach_nor_a_slow_clock_changes_it() {
    let mut replica = Replica::of_version(Version(4));
    replica.try_connect_as(A1, "phone", false, 60, None, Some("ann"));
    replica.send(A1, &[seen(100), seen(50)]);
    let foreign = replica.try_connect_as(B1, "phone", false, 60, None, Some("ben"));
    assert!(foreign.is_none());
    replica.send(B1, &[seen(900)]);
    assert_eq!(last_seen_ms(&replica), Some(100));
}
