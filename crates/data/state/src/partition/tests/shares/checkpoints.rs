//! The rows of open messages that checkpoints write and delete.

use super::*;
use crate::machine::CHANGED_MAX;

/// A group with one member, whose rows are in the checkpoint. No further checkpoint is automatic.
fn stored_group() -> (Replica, JoinId) {
    let mut replica = Replica::configured();
    replica.send(A1, &[join(1, QoS::AtLeastOnce, None)]);
    replica.defers_checkpoints = true;
    let member = replica.join_id(0);
    (replica, member)
}

fn assign_new(replica: &mut Replica, member: JoinId, count: u32) -> Vec<Position> {
    let index = replica.publish().index();
    let positions = Vec::from_iter((0..count).map(|ordinal| Position::at(index, ordinal)));
    let assignments = positions.iter().map(|it| (*it, member, QoS::AtLeastOnce));
    replica.assign(&Vec::from_iter(assignments));
    positions
}

/// Writes a checkpoint, and returns how many rows of open messages it has written and deleted.
fn checkpoint(replica: &mut Replica) -> (usize, usize) {
    let mut rows = replica.write_checkpoint();
    rows.retain(|row| row.key.starts_with(b"g\x02"));
    let written = rows.iter().filter(|row| row.value.is_some()).count();
    (written, rows.len() - written)
}

#[test]
fn a_message_that_is_done_before_the_next_checkpoint_costs_no_row() {
    let (mut replica, member) = stored_group();
    for round in 0..3 {
        let positions = assign_new(&mut replica, member, 100);
        replica.send(A1, &[done(member, &positions[1..])]);
        assert_eq!(checkpoint(&mut replica), (1, 0), "round {round}");
    }
    assert_eq!(checkpoint(&mut replica), (0, 0));
}

#[test]
fn a_row_that_was_checkpointed_or_loaded_is_deleted() {
    for is_loaded in [false, true] {
        let (mut replica, member) = stored_group();
        let stored = assign_new(&mut replica, member, 5);
        assert_eq!(checkpoint(&mut replica), (5, 0));
        if is_loaded {
            replica.state = replica.reloaded();
        }
        assign_new(&mut replica, member, 7);
        replica.send(A1, &[done(member, &stored[3..])]);
        assert_eq!(checkpoint(&mut replica), (7, 2));
        assign_new(&mut replica, member, 9);
        replica.send(A1, &[leave(1, None, None)]);
        assert_eq!(checkpoint(&mut replica), (0, 10), "the group has ended");
    }
}

#[test]
fn many_open_messages_without_a_row_ask_for_a_checkpoint() {
    let (mut replica, member) = stored_group();
    let positions = assign_new(&mut replica, member, CHANGED_MAX.get() as u32);
    assert!(replica.state.wants_checkpoint());
    replica.send(A1, &[done(member, &positions[100..])]);
    assert!(!replica.state.wants_checkpoint());
}
