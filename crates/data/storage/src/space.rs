//! The free space on a node's disk, and the part of it that is already spoken for (ADR 20).
//!
//! Deleting data takes space before it frees any: the delete is logged and checkpointed behind all
//! that was accepted earlier, and only a rewrite shrinks the store. So the node must refuse
//! messages while that work still fits. The parts of the node [earmark](Earmark) what they will
//! need, and the log's keeper measures the disk.
//!
//! The log's live bytes count as earmarked too. Sessions may need all of its messages, and a
//! replica copies those into payload files before it can purge them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::log::Options;

/// How much room there is. The caller acts on it; the log takes what it is given as long as it can.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Space {
    /// There is room.
    #[default]
    Ok,
    /// New messages should be refused. The remaining space is for votes, acknowledgements, deletes
    /// and the work that frees space.
    Soft,
    /// The reserve is nearly used up: this node should not count as ready.
    Hard,
}

/// The steps in which a disk fills up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    Ample,
    /// Refusals are near.
    Tight,
    /// A rewrite of the store would cut into the margin.
    Earmarked,
    /// The pending checkpoints and copies cut into the margin, or the log lacks a spare segment.
    Low,
    Exhausted,
}

impl Level {
    const fn space(self) -> Space {
        match self {
            Self::Ample | Self::Tight => Space::Ok,
            Self::Earmarked | Self::Low => Space::Soft,
            Self::Exhausted => Space::Hard,
        }
    }
}

/// The free space of the log's disk. Clones share it.
#[derive(Debug, Clone)]
pub struct FreeSpace(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// The space that must stay free besides the earmarks.
    margin_bytes: u64,
    hard_bytes: u64,
    segment_bytes: u64,
    /// The last measurement.
    free_bytes: AtomicU64,
    /// The live bytes of the log at that time.
    log_bytes: AtomicU64,
    /// The sums of the earmarks, by [`Purpose`].
    earmarked: [AtomicU64; 2],
    level: Mutex<Level>,
}

/// The work for which space is earmarked.
#[derive(Debug, Clone, Copy)]
enum Purpose {
    Checkpoint,
    Rewrite,
}

impl FreeSpace {
    pub(crate) fn new(options: &Options) -> Self {
        Self(Arc::new(Shared {
            margin_bytes: options.soft_free_bytes,
            hard_bytes: options.hard_free_bytes,
            segment_bytes: options.segment_bytes.into(),
            free_bytes: AtomicU64::new(u64::MAX),
            log_bytes: AtomicU64::new(0),
            earmarked: Default::default(),
            level: Mutex::new(Level::Ample),
        }))
    }

    /// Whether the disk is running out of space.
    pub fn space(&self) -> Space {
        self.level().space()
    }

    /// Whether messages are refused, or soon will be. Work that frees space should not wait then.
    pub fn is_tight(&self) -> bool {
        self.level() >= Level::Tight
    }

    /// Whether there is space for work that passes through the log and shrinks the store. Such work
    /// may borrow the earmark for the rewrite, so this can hold while messages are refused.
    pub fn has_margin(&self) -> bool {
        self.level() <= Level::Earmarked
    }

    /// The free bytes at the last measurement; `u64::MAX` if they are unknown.
    pub fn bytes(&self) -> u64 {
        self.0.free_bytes.load(Ordering::Relaxed)
    }

    /// The free bytes below which messages are refused now.
    pub fn threshold_bytes(&self) -> u64 {
        self.low_bytes() + self.earmarked(Purpose::Rewrite)
    }

    /// An empty earmark for the next checkpoint of a Raft group.
    #[must_use]
    pub fn earmark_checkpoint(&self) -> Earmark {
        self.earmark(Purpose::Checkpoint)
    }

    /// An empty earmark for the next rewrite of the store.
    pub(crate) fn earmark_rewrite(&self) -> Earmark {
        self.earmark(Purpose::Rewrite)
    }

    /// Records a measurement. The level becomes at least `floor`, whatever the free bytes are.
    pub(crate) fn measured(&self, free_bytes: u64, log_bytes: u64, floor: Level) {
        let mut level = self.0.level.lock();
        self.0.free_bytes.store(free_bytes, Ordering::Relaxed);
        self.0.log_bytes.store(log_bytes, Ordering::Relaxed);
        self.change(&mut level, self.level_by_bytes().max(floor));
    }

    /// Raises the level until the next measurement.
    pub(crate) fn raise(&self, floor: Level) {
        let mut level = self.0.level.lock();
        if floor > *level {
            self.change(&mut level, floor);
        }
    }

    fn change(&self, level: &mut Level, new: Level) {
        let before = std::mem::replace(level, new).space();
        let now = new.space();
        let free_bytes = self.bytes();
        let threshold_bytes = self.threshold_bytes();
        if now > before {
            tracing::warn!(
                ?before,
                ?now,
                free_bytes,
                threshold_bytes,
                "disk space is running low"
            );
        } else if now < before {
            tracing::info!(
                ?before,
                ?now,
                free_bytes,
                threshold_bytes,
                "disk space has recovered"
            );
        }
    }

    fn level(&self) -> Level {
        *self.0.level.lock()
    }

    fn level_by_bytes(&self) -> Level {
        let free = self.bytes();
        let checkpoints = self.earmarked(Purpose::Checkpoint);
        let threshold = self.threshold_bytes();
        if free < self.0.hard_bytes {
            Level::Exhausted
        } else if free < self.low_bytes() {
            Level::Low
        } else if free < threshold {
            Level::Earmarked
        } else if free < threshold + checkpoints + 2 * self.0.segment_bytes {
            // The checkpoints need time, and a new segment takes its space in one step.
            Level::Tight
        } else {
            Level::Ample
        }
    }

    /// The free bytes below which the level is [`Level::Low`].
    fn low_bytes(&self) -> u64 {
        let log_bytes = self.0.log_bytes.load(Ordering::Relaxed);
        self.0.margin_bytes + log_bytes + self.earmarked(Purpose::Checkpoint)
    }

    fn earmarked(&self, purpose: Purpose) -> u64 {
        self.0.earmarked[purpose as usize].load(Ordering::Relaxed)
    }

    fn earmark(&self, purpose: Purpose) -> Earmark {
        Earmark {
            free_space: self.clone(),
            purpose,
            bytes: 0,
        }
    }
}

/// Free space that new messages must leave to other work, until this is dropped.
#[derive(Debug)]
pub struct Earmark {
    free_space: FreeSpace,
    purpose: Purpose,
    bytes: u64,
}

impl Earmark {
    /// Changes the amount. A rise takes effect at once, because a burst would outrun the
    /// measurements. A fall waits for the next one, which shows what the work has taken.
    pub fn set(&mut self, bytes: u64) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        let sum = &self.free_space.0.earmarked[self.purpose as usize];
        if bytes < before {
            sum.fetch_sub(before - bytes, Ordering::Relaxed);
        } else if bytes > before {
            sum.fetch_add(bytes - before, Ordering::Relaxed);
            let level = self.free_space.level_by_bytes();
            if level > Level::Ample {
                self.free_space.raise(level);
            }
        }
    }

    /// The space of which this is a part.
    pub(crate) const fn free_space(&self) -> &FreeSpace {
        &self.free_space
    }
}

impl Drop for Earmark {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn free_space() -> FreeSpace {
        FreeSpace::new(&Options {
            segment_bytes: 64 << 20,
            ..Options::default()
        })
    }

    #[test]
    fn earmarks_raise_every_threshold_but_that_of_readiness() {
        let space = free_space();
        let mut earmarks = [
            space.earmark_checkpoint(),
            space.earmark_checkpoint(),
            space.earmark_rewrite(),
        ];
        for (earmark, mib) in earmarks.iter_mut().zip([10, 30, 100]) {
            earmark.set(mib * MIB);
        }
        assert_eq!(space.threshold_bytes(), 332 * MIB);
        for (mib, below, at) in [
            (32, Level::Exhausted, Level::Low),
            (282, Level::Low, Level::Earmarked),
            (382, Level::Earmarked, Level::Tight),
            (550, Level::Tight, Level::Ample),
        ] {
            space.measured(mib * MIB - 1, 50 * MIB, Level::Ample);
            assert_eq!(space.level(), below, "below {mib} MiB");
            space.measured(mib * MIB, 50 * MIB, Level::Ample);
            assert_eq!(space.level(), at, "at {mib} MiB");
        }
        drop(earmarks);
        assert_eq!(space.threshold_bytes(), 242 * MIB);
    }

    #[test]
    fn refusals_begin_with_an_earmark_and_end_with_a_measurement() {
        let space = free_space();
        space.measured(1000 * MIB, 0, Level::Ample);
        let mut earmark = space.earmark_checkpoint();
        earmark.set(900 * MIB);
        assert_eq!(space.space(), Space::Soft);
        earmark.set(0);
        earmark.set(1);
        assert_eq!(space.space(), Space::Soft);
        space.measured(1000 * MIB, 0, Level::Ample);
        assert_eq!(space.space(), Space::Ok);
    }
}
