//! Wakes connections shortly before distant deadlines, such as the end of a Keep Alive.
//!
//! Every 262 s, tokio moves all timers of that length within its wheel, under a lock that every other timer needs. A coarse timer is an entry in a
//! dense table instead, which takes a fraction of the memory, and can be postponed without waking its task.

use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use slab::Slab;
use tokio_util::sync::CancellationToken;

use crate::mailbox::Wakes;

/// The resolution. A timer fires up to two steps early.
const STEP: Duration = Duration::from_secs(2);
/// The step of a timer that has fired.
const NEVER: u32 = u32::MAX;
/// The most timers that are checked under one hold of the lock.
const CHECKS_MAX: usize = 16_384;

/// The coarse timers of a node's connections.
pub(crate) struct CoarseTimers {
    began: Instant,
    /// The step in which each fires, and its task.
    table: Mutex<Slab<(u32, Waker)>>,
}

/// One entry in [`CoarseTimers`], which its owner must [remove](CoarseTimers::remove).
pub(super) struct CoarseTimer {
    key: u32,
    step: u32,
}

impl CoarseTimers {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            began: now,
            table: Mutex::default(),
        }
    }

    /// Fires the timers until the node stops.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut ticks = magpie_task::ticks(STEP);
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            self.fire(Instant::now());
        }
    }

    /// Sets or moves a timer. `at` must be more than two steps away.
    pub(super) fn set(&self, entry: &mut Option<CoarseTimer>, waker: &Waker, at: Instant) {
        let step = self.step_of(at).saturating_sub(1);
        match entry {
            Some(entry) if entry.step == step => {}
            Some(entry) => {
                entry.step = step;
                self.table.lock()[entry.key as usize].0 = step;
            }
            None => {
                // No node has four billion connections.
                let key = self.table.lock().insert((step, waker.clone())) as u32;
                *entry = Some(CoarseTimer { key, step });
            }
        }
    }

    pub(super) fn remove(&self, entry: CoarseTimer) {
        self.table.lock().remove(entry.key as usize);
    }

    pub(super) fn fire(&self, now: Instant) {
        let (current, mut wakes) = (self.step_of(now), Wakes::default());
        let mut table = self.table.lock();
        if table.len() < table.capacity() / 4 {
            table.shrink_to_fit();
        }
        for key in 0..table.capacity() {
            if let Some((step, waker)) = table.get_mut(key)
                && *step <= current
            {
                *step = NEVER;
                wakes.add(Some(waker.clone()));
            }
            if key % CHECKS_MAX == 0 {
                MutexGuard::bump(&mut table);
            }
        }
    }

    fn step_of(&self, at: Instant) -> u32 {
        let seconds = at.saturating_duration_since(self.began).as_secs();
        u32::try_from(seconds / STEP.as_secs()).unwrap_or(NEVER)
    }
}
