//! The digests by which replicas are compared.

use super::*;

fn with_sessions(payload: &'static [u8]) -> Replica {
    let mut replica = Replica::configured();
    for id in ["c0", "c1", "c2"] {
        replica.connect(A1, id, true, 60, Some(will(payload, 5)));
    }
    replica
}

#[test]
fn a_digest_tells_replicas_apart_by_any_row() {
    let (one, same, other) = (
        with_sessions(b"a"),
        with_sessions(b"a"),
        with_sessions(b"b"),
    );
    assert_eq!(one.state.digest_of(0, 1), same.state.digest_of(0, 1));
    assert_ne!(one.state.digest_of(0, 1), other.state.digest_of(0, 1));
}

#[test]
fn each_row_is_in_one_part() {
    let replica = with_sessions(b"a");
    let parts = (0..5).map(|part| replica.state.digest_of(part, 5));
    assert_eq!(parts.sum::<u64>(), replica.state.digest_of(0, 1));
}

#[test]
fn a_comparison_records_its_log_index_and_changes_no_row() {
    let mut replica = with_sessions(b"a");
    replica.apply(&PartitionCommand::RaiseVersion { to: Version(3) });
    let before = (replica.checkpoint.clone(), replica.state.digest_of(1, 2));
    replica.apply(&PartitionCommand::ComputeDigest { part: 1, parts: 2 });
    let digest = replica.state.digest().unwrap();
    assert_eq!(digest.index, replica.index);
    assert_eq!((replica.checkpoint.clone(), digest.value), before);
}
