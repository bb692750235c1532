//! The ordered queue of operations from the log's callers and the keeper to the committer.
//!
//! The queue forms the batches of the group commit, and applies backpressure to appends by bytes. It is FIFO, except on a full disk, where
//! some operations may overtake entries that cannot be written. It does no I/O.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::group::{Entry, GroupCell, Purged, SegmentBytes};
use super::record::{HEADER_BYTES, record_bytes};
use super::slots::Slot;
use crate::GroupId;
use crate::error::Error;

/// The assumed length of a commit index or other register value, which is only read when its record is written.
const NOTE_BYTES: usize = 256;

/// Called once when an operation is durable or has failed.
pub(super) type Done = Box<dyn FnOnce(Result<(), Error>) + Send>;

/// A queued operation and its completion callback.
pub(super) struct Operation {
    pub(super) action: Action,
    pub(super) done: Option<Done>,
}

/// The change that an operation writes. A [`SegmentBytes`] holds the bytes that it frees once it is durable.
pub(super) enum Action {
    Append {
        group: Arc<GroupCell>,
        entries: Vec<Entry>,
        /// The number of truncations of the group before this append.
        truncations: u64,
    },
    Vote(Arc<GroupCell>, Bytes),
    /// Saves the commit index. The value is read when the record is written, because only the newest matters.
    Committed(Arc<GroupCell>),
    /// Removes the entries from this index on.
    Truncate(Arc<GroupCell>, u64, SegmentBytes),
    Purge {
        group: Arc<GroupCell>,
        purged: Purged,
        freed: SegmentBytes,
        /// Whether all purged entries were durable when the purge was queued.
        is_durable: bool,
    },
    Remove(Arc<GroupCell>, SegmentBytes),
    /// Rewrites live entries of a segment that is being compacted. Each comes with its old slot.
    Move {
        group: Arc<GroupCell>,
        entries: Vec<(Entry, Slot)>,
    },
    /// Rewrites the group's vote, commit index and purge records if they are in this segment.
    MoveRegisters(Arc<GroupCell>, u32),
    /// Records that the segments below this number are about to be dropped.
    Drop(u32),
    /// Seals the active segment and continues in a spare one, if there is one.
    Seal,
    /// Writes and syncs a watermark, to measure the disk.
    Probe,
}

impl Action {
    /// An upper bound on the size of the operation's records on disk.
    pub(super) fn records_bytes(&self) -> usize {
        match self {
            Self::Append { entries, .. } => {
                entries.iter().map(|e| record_bytes(e.payload.len())).sum()
            }
            Self::Move { entries, .. } => entries
                .iter()
                .map(|(e, _)| record_bytes(e.payload.len()))
                .sum(),
            Self::Vote(_, bytes) => record_bytes(bytes.len()),
            Self::Purge { purged, .. } => record_bytes(purged.note.len()),
            // These values are not known yet, but callers keep them short.
            Self::Committed(_) => record_bytes(NOTE_BYTES),
            Self::MoveRegisters(..) => 3 * record_bytes(NOTE_BYTES),
            _ => HEADER_BYTES,
        }
    }

    /// Whether the operation may overtake entries that wait for space on a full disk. Call it in queue order; `waiting` collects the groups
    /// that have such entries. Within those groups, only a purge of durable entries or a move of registers may overtake.
    fn may_overtake(&self, waiting: &mut HashSet<GroupId>) -> bool {
        let group = match self {
            Self::Drop(_) | Self::MoveRegisters(..) => return true,
            Self::Seal | Self::Probe => return false,
            Self::Purge {
                is_durable: true, ..
            } => return true,
            // An empty append writes nothing, but is a barrier that must stay behind its group's entries.
            Self::Append { group, entries, .. } if entries.is_empty() => group.id,
            Self::Append { group, .. } | Self::Move { group, .. } => {
                waiting.insert(group.id);
                return false;
            }
            Self::Purge { group, .. }
            | Self::Vote(group, _)
            | Self::Committed(group)
            | Self::Truncate(group, ..)
            | Self::Remove(group, _) => group.id,
        };
        !waiting.contains(&group)
    }

    fn queued_bytes(&self) -> usize {
        let payload = match self {
            Self::Append { entries, .. } => {
                entries.iter().map(|e| e.payload.len() + HEADER_BYTES).sum()
            }
            Self::Move { entries, .. } => entries
                .iter()
                .map(|(e, _)| e.payload.len() + HEADER_BYTES)
                .sum(),
            Self::Vote(_, bytes) => bytes.len(),
            Self::Purge { purged, .. } => purged.note.len(),
            _ => 0,
        };
        payload + HEADER_BYTES
    }

    /// Whether the operation needs a sync of its own. Others are written with the next batch, or when the log is idle.
    fn is_urgent(&self) -> bool {
        !matches!(self, Self::Committed(_))
    }
}

/// The committer's next task.
pub(super) enum Work {
    /// Operations to write and sync.
    Batch(Vec<Operation>),
    /// Nothing urgent has arrived for a while. These operations, if any, are written without a sync.
    Idle(Vec<Operation>),
    /// The log is closed and the queue is empty.
    Closed,
}

pub(super) struct Queue {
    state: Mutex<State>,
    /// Wakes the committer when there is work, or the queue closes.
    changed: Condvar,
    /// Wakes blocked appenders when the queue has capacity again.
    taken: Condvar,
    bytes_max: usize,
}

#[derive(Default)]
struct State {
    operations: VecDeque<Operation>,
    /// The number of urgent operations in the queue.
    urgent: usize,
    bytes: usize,
    wakers: Vec<Waker>,
    /// Whether the committer waits without a timeout. Otherwise only an urgent operation needs to wake it.
    is_asleep: bool,
    is_closed: bool,
    stopped: Option<Error>,
}

impl Queue {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            state: Mutex::default(),
            changed: Condvar::new(),
            taken: Condvar::new(),
            bytes_max,
        }
    }

    /// Blocks while the queue is full. The caller must not hold a lock that the committer needs.
    pub(super) fn wait_for_room(&self) {
        let mut state = self.state.lock();
        while state.bytes >= self.bytes_max && state.stopped.is_none() && !state.is_closed {
            self.taken.wait(&mut state);
        }
    }

    /// Adds an operation at the back, even if the queue is full.
    pub(super) fn push(&self, operation: Operation) -> Result<(), Error> {
        let mut state = self.state.lock();
        if let Some(stopped) = &state.stopped {
            return Err(stopped.clone());
        }
        if state.is_closed {
            return Err(Error::Closed);
        }
        state.bytes += operation.action.queued_bytes();
        let urgent = operation.action.is_urgent();
        state.urgent += usize::from(urgent);
        state.operations.push_back(operation);
        let wake = std::mem::take(&mut state.is_asleep) || (urgent && state.urgent == 1);
        drop(state);
        if wake {
            self.changed.notify_one();
        }
        Ok(())
    }

    /// Returns `Ready` if an append would not block; otherwise registers `waker`.
    pub(super) fn poll_room(&self, waker: &Waker) -> Poll<()> {
        let mut state = self.state.lock();
        if state.bytes < self.bytes_max || state.stopped.is_some() || state.is_closed {
            return Poll::Ready(());
        }
        if !state.wakers.iter().any(|known| known.will_wake(waker)) {
            state.wakers.push(waker.clone());
        }
        Poll::Pending
    }

    /// Waits for an urgent operation, and takes as many operations as fit into `batch_bytes`, but at least one. If none arrives, returns
    /// [`Work::Idle`] after `idle_after`; without that timeout, only if other operations are queued.
    pub(super) fn take(&self, batch_bytes: usize, idle_after: Option<Duration>) -> Work {
        let mut state = self.state.lock();
        loop {
            if state.urgent > 0 || (state.is_closed && !state.operations.is_empty()) {
                return Work::Batch(self.drain(state, batch_bytes));
            }
            if state.is_closed {
                return Work::Closed;
            }
            // Operations that are not urgent must not stay queued forever either.
            let wait = match (idle_after, state.operations.is_empty()) {
                (None, true) => {
                    state.is_asleep = true;
                    self.changed.wait(&mut state);
                    continue;
                }
                (Some(idle_after), _) => idle_after,
                (None, false) => super::IDLE_AFTER,
            };
            let is_idle = |state: &mut State| state.urgent == 0 && !state.is_closed;
            let timeout = self.changed.wait_while_for(&mut state, is_idle, wait);
            if timeout.timed_out() && state.urgent == 0 && !state.is_closed {
                return Work::Idle(self.drain(state, batch_bytes));
            }
        }
    }

    /// Returns a batch to the front of the queue.
    pub(super) fn put_back(&self, batch: Vec<Operation>) {
        let mut state = self.state.lock();
        for operation in batch.into_iter().rev() {
            state.bytes += operation.action.queued_bytes();
            state.urgent += usize::from(operation.action.is_urgent());
            state.operations.push_front(operation);
        }
    }

    /// Takes, in order, the operations that may overtake on a full disk, up to `room` bytes of records.
    pub(super) fn take_overtaking(&self, room: usize) -> Vec<Operation> {
        let mut state = self.state.lock();
        let mut waiting = HashSet::new();
        let mut taken = Vec::new();
        let mut bytes = 0;
        let mut left = VecDeque::with_capacity(state.operations.len());
        for operation in std::mem::take(&mut state.operations) {
            let more = operation.action.records_bytes();
            if operation.action.may_overtake(&mut waiting) && bytes + more <= room {
                bytes += more;
                state.bytes -= operation.action.queued_bytes();
                state.urgent -= usize::from(operation.action.is_urgent());
                taken.push(operation);
            } else {
                left.push_back(operation);
            }
        }
        state.operations = left;
        self.wake_appenders(state);
        taken
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    fn drain(&self, mut state: MutexGuard<'_, State>, batch_bytes: usize) -> Vec<Operation> {
        let mut bytes = 0;
        let mut count = 0;
        let mut urgent = 0;
        for operation in &state.operations {
            let more = operation.action.queued_bytes();
            if count > 0 && bytes + more > batch_bytes {
                break;
            }
            bytes += more;
            count += 1;
            urgent += usize::from(operation.action.is_urgent());
        }
        state.bytes -= bytes;
        state.urgent -= urgent;
        let batch = if count == state.operations.len() {
            std::mem::take(&mut state.operations).into()
        } else {
            state.operations.drain(..count).collect()
        };
        self.wake_appenders(state);
        batch
    }

    /// Wakes all waiting appenders if the queue has capacity.
    fn wake_appenders(&self, mut state: MutexGuard<'_, State>) {
        if state.bytes >= self.bytes_max {
            return;
        }
        let wakers = std::mem::take(&mut state.wakers);
        drop(state);
        self.taken.notify_all();
        wakers.into_iter().for_each(Waker::wake);
    }

    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_all();
        self.taken.notify_all();
    }

    /// Rejects all further operations with `error`, and returns the queued ones.
    pub(super) fn stop(&self, error: Error) -> Vec<Operation> {
        let mut state = self.state.lock();
        state.stopped = Some(error);
        state.bytes = 0;
        state.urgent = 0;
        let left = std::mem::take(&mut state.operations);
        let wakers = std::mem::take(&mut state.wakers);
        drop(state);
        self.taken.notify_all();
        self.changed.notify_all();
        wakers.into_iter().for_each(Waker::wake);
        left.into()
    }

    pub(super) fn stopped(&self) -> Option<Error> {
        self.state.lock().stopped.clone()
    }

    pub(super) fn bytes(&self) -> usize {
        self.state.lock().bytes
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::Wake;

    use super::super::group::Group;
    use super::*;

    #[derive(Default)]
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::SeqCst);
        }
    }

    #[test]
    fn what_overtakes_on_a_full_disk_makes_room_in_the_queue() {
        let queue = Queue::new(150);
        let group = Arc::new(GroupCell::new(GroupId(1), Group::default()));
        let entry = Entry {
            index: 1,
            term: 1,
            payload: Bytes::new(),
        };
        let append = Action::Append {
            group: Arc::clone(&group),
            entries: vec![entry],
            truncations: 0,
        };
        let purge = Action::Purge {
            group,
            purged: Purged {
                index: 0,
                term: 1,
                note: vec![0; 50].into(),
            },
            freed: SegmentBytes::default(),
            is_durable: true,
        };
        for action in [append, purge] {
            queue.push(Operation { action, done: None }).unwrap();
        }
        let woken = Arc::new(Woken::default());
        assert!(queue.poll_room(&Arc::clone(&woken).into()).is_pending());
        assert_eq!(queue.take_overtaking(1000).len(), 1);
        assert!(woken.0.load(Ordering::SeqCst));
    }
}
