//! Operations on a session's list of cursors, which is ordered by partition.

use crate::{Cursor, Inflight, PartitionId, Position};

/// The most messages that a cursor lists as done above its floor. A node delivers no more above a floor than may be in flight, which is far
/// fewer. All replicas must use the same value.
pub(super) const DONE_MAX: usize = 65_535;

/// Truncates each cursor to [`DONE_MAX`], which no correct node exceeds. Returns the number of dropped positions; they are the highest, and
/// their messages are redelivered.
pub(super) fn truncate(cursors: &mut [Cursor]) -> u64 {
    let mut left_out = 0;
    for cursor in cursors {
        left_out += cursor.done.len().saturating_sub(DONE_MAX) as u64;
        cursor.done.truncate(DONE_MAX);
    }
    left_out
}

pub(super) fn is_done(cursors: &[Cursor], partition: PartitionId, position: Position) -> bool {
    find(cursors, partition).is_some_and(|cursor| cursor.is_done(position))
}

/// Whether a delivery is done. Cursors do not cover the deliveries of share groups.
pub(super) fn is_over(cursors: &[Cursor], it: &Inflight) -> bool {
    it.share.is_none() && is_done(cursors, it.partition, it.position)
}

pub(super) fn floor(cursors: &[Cursor], partition: PartitionId) -> Position {
    find(cursors, partition).map_or(Position::START, |cursor| cursor.floor)
}

fn find(cursors: &[Cursor], partition: PartitionId) -> Option<&Cursor> {
    let at = cursors.binary_search_by_key(&partition, |cursor| cursor.partition);
    Some(&cursors[at.ok()?])
}

/// Merges the progress in `more`, which need not be ordered.
pub(in super::super) fn merge(cursors: &mut Vec<Cursor>, more: &[Cursor]) {
    for more in more {
        let cursor = raise(cursors, more.partition, more.floor);
        cursor.done.extend(&more.done);
        normalize(cursor);
    }
    cursors.retain(|cursor| cursor.floor > Position::START || !cursor.done.is_empty());
}

/// Raises each partition's cursor to its floor in `floors`.
pub(super) fn merge_floors(cursors: &mut Vec<Cursor>, floors: &[(PartitionId, Position)]) {
    for (partition, floor) in floors {
        normalize(raise(cursors, *partition, *floor));
    }
}

fn raise(cursors: &mut Vec<Cursor>, partition: PartitionId, floor: Position) -> &mut Cursor {
    let at = match cursors.binary_search_by_key(&partition, |cursor| cursor.partition) {
        Ok(at) => at,
        Err(at) => {
            let new = Cursor {
                partition,
                ..Cursor::default()
            };
            cursors.insert(at, new);
            at
        }
    };
    let cursor = &mut cursors[at];
    cursor.floor = cursor.floor.max(floor);
    cursor
}

fn normalize(cursor: &mut Cursor) {
    cursor.done.retain(|position| *position > cursor.floor);
    cursor.done.sort_unstable();
    cursor.done.dedup();
    cursor.done.shrink_to_fit();
}
