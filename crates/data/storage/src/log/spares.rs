//! Segments prepared in advance, so that the committer never waits for one to be filled.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::segment::Segment;
use crate::error::Error;

#[derive(Debug, Default)]
pub(super) struct Spares {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    ready: VecDeque<Arc<Segment>>,
    /// Something happened that the keeper should look at.
    keeper_called: bool,
    is_closed: bool,
    /// The last attempt to prepare one found the disk full.
    is_full: bool,
    gives_up_when_full: bool,
    failed: Option<Error>,
}

impl Spares {
    /// The next segment. Waits while there is none, that is, while the disk is full.
    pub(super) fn first(&self) -> Result<Arc<Segment>, Error> {
        let mut state = self.state.lock();
        loop {
            if let Some(segment) = state.ready.front() {
                return Ok(Arc::clone(segment));
            }
            if let Some(error) = &state.failed {
                return Err(error.clone());
            }
            if state.is_closed || (state.is_full && state.gives_up_when_full) {
                return Err(Error::Closed);
            }
            self.changed.wait(&mut state);
        }
    }

    pub(super) fn remove_first(&self) {
        debug_assert!(self.count() > 0, "only the committer takes a spare");
        self.state.lock().ready.pop_front();
        self.call_keeper();
    }

    pub(super) fn get(&self, number: u32) -> Option<Arc<Segment>> {
        let state = self.state.lock();
        state.ready.iter().find(|it| it.number == number).cloned()
    }

    /// Waits at most this long; true if there is a spare, or will be none any more.
    pub(super) fn wait(&self, at_most: Duration) -> bool {
        let mut state = self.state.lock();
        let is_none_yet = |state: &mut State| {
            state.ready.is_empty() && state.failed.is_none() && !state.is_closed
        };
        self.changed
            .wait_while_for(&mut state, is_none_yet, at_most);
        !state.ready.is_empty() || state.failed.is_some() || state.is_closed
    }

    pub(super) fn add(&self, segment: Segment) {
        let mut state = self.state.lock();
        state.ready.push_back(Arc::new(segment));
        state.is_full = false;
        drop(state);
        self.changed.notify_all();
    }

    pub(super) fn set_full(&self) {
        self.state.lock().is_full = true;
        self.changed.notify_all();
    }

    pub(super) fn is_full(&self) -> bool {
        self.state.lock().is_full
    }

    /// The log is to be closed: nobody waits any more for room that may never come.
    pub(super) fn give_up_when_full(&self) {
        self.state.lock().gives_up_when_full = true;
        self.changed.notify_all();
    }

    pub(super) fn count(&self) -> usize {
        self.state.lock().ready.len()
    }

    /// No segment can be prepared any more, for another reason than a full disk.
    pub(super) fn fail(&self, error: Error) {
        self.state.lock().failed = Some(error);
        self.changed.notify_all();
    }

    pub(super) fn call_keeper(&self) {
        self.state.lock().keeper_called = true;
        self.changed.notify_all();
    }

    /// Waits until the keeper is called, or for this long. False when the log is closed.
    pub(super) fn wait_as_keeper(&self, at_most: Duration) -> bool {
        let mut state = self.state.lock();
        let is_quiet = |state: &mut State| !state.keeper_called && !state.is_closed;
        self.changed.wait_while_for(&mut state, is_quiet, at_most);
        state.keeper_called = false;
        !state.is_closed
    }

    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_all();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }
}
