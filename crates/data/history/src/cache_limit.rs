//! Bounds the total cost of values that can be loaded again.

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::Error;

/// Evicts with the CLOCK algorithm. A value that is in use counts until its reader drops it.
pub(crate) struct CacheLimit<T> {
    max: u64,
    used: Arc<AtomicU64>,
    queue: Mutex<Queue<T>>,
}

struct Queue<T> {
    slots: VecDeque<Weak<Slot<T>>>,
    /// The length after the slots of deleted runs were last removed.
    live: usize,
}

/// The place of a value in its run. The value is freed with the run, so a deleted file is closed at once.
pub(crate) struct Slot<T> {
    value: Mutex<Option<Arc<Cached<T>>>>,
    was_used: AtomicBool,
}

/// A value that counts towards a budget while it exists.
pub(crate) struct Cached<T> {
    value: T,
    cost: u64,
    used: Arc<AtomicU64>,
}

impl<T> CacheLimit<T> {
    pub(crate) fn new(max: u64) -> Arc<Self> {
        let queue = Queue {
            slots: VecDeque::new(),
            live: 0,
        };
        Arc::new(Self {
            max,
            used: Arc::default(),
            queue: Mutex::new(queue),
        })
    }

    pub(crate) fn used(&self) -> u64 {
        self.used.load(Relaxed)
    }

    /// The value of a slot. If it has none that `is_current`, `load` returns one with its cost.
    pub(crate) fn get(
        &self,
        slot: &Arc<Slot<T>>,
        is_current: impl FnOnce(&T) -> bool,
        load: impl FnOnce() -> Result<(T, u64), Error>,
    ) -> Result<Arc<Cached<T>>, Error> {
        let known = slot.peek();
        if let Some(known) = known.filter(|it| is_current(it)) {
            slot.was_used.store(true, Relaxed);
            return Ok(known);
        }
        // No lock is held during the read, so two readers may both load it.
        let (value, cost) = load()?;
        self.used.fetch_add(cost, Relaxed);
        let cached = Arc::new(Cached {
            value,
            cost,
            used: Arc::clone(&self.used),
        });
        let is_new = slot.value.lock().replace(Arc::clone(&cached)).is_none();
        let mut queue = self.queue.lock();
        queue.slots.extend(is_new.then(|| Arc::downgrade(slot)));
        self.evict(&mut queue);
        Ok(cached)
    }

    fn evict(&self, queue: &mut Queue<T>) {
        let mut chances = queue.slots.len();
        while self.used.load(Relaxed) > self.max
            && let Some(oldest) = queue.slots.pop_front()
        {
            match oldest.upgrade() {
                Some(slot) if slot.was_used.swap(false, Relaxed) && chances > 0 => {
                    chances -= 1;
                    queue.slots.push_back(oldest);
                }
                Some(slot) => *slot.value.lock() = None,
                None => {}
            }
        }
        if queue.slots.len() > 2 * queue.live {
            queue.slots.retain(|it| it.strong_count() > 0);
            queue.live = queue.slots.len();
        }
    }
}

impl<T> Slot<T> {
    /// The value, if it is loaded.
    pub(crate) fn peek(&self) -> Option<Arc<Cached<T>>> {
        self.value.lock().clone()
    }
}

impl<T> Default for Slot<T> {
    fn default() -> Self {
        Self {
            value: Mutex::new(None),
            was_used: AtomicBool::new(false),
        }
    }
}

impl<T> Deref for Cached<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> Drop for Cached<T> {
    fn drop(&mut self) {
        debug_assert!(
            self.used.load(Relaxed) >= self.cost,
            "a value counts while it exists"
        );
        self.used.fetch_sub(self.cost, Relaxed);
    }
}
