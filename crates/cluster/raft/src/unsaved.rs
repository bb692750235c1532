//! Counts the commands that a group's checkpoint lacks, and earmarks the disk space to write them.
//!
//! A checkpoint that runs out of space waits, and every later delete waits behind it (ADR 20).

use magpie_storage::{Earmark, FreeSpace};

/// The store grows by up to this many times the rows of a checkpoint: the redo record repeats them,
/// and sled writes each about twice.
const GROWTH_FACTOR: u64 = 4;

/// Each count is in bytes of the commands that were applied since the group started.
pub(super) struct Unsaved {
    applied: u64,
    /// The latest checkpoint has collected its rows here.
    collected: u64,
    /// The latest checkpoint that is on disk had collected its rows here.
    saved: u64,
    /// See [`StateMachine::row_bytes_max`](magpie_state::StateMachine::row_bytes_max).
    row_bytes_max: u64,
    earmark: Earmark,
}

impl Unsaved {
    pub(super) fn new(free_space: &FreeSpace) -> Self {
        Self {
            applied: 0,
            collected: 0,
            saved: 0,
            row_bytes_max: 0,
            earmark: free_space.earmark_checkpoint(),
        }
    }

    /// Records commands of this length, after which the state has at most `row_bytes_max`.
    pub(super) fn apply(&mut self, bytes: u64, row_bytes_max: u64) {
        self.applied += bytes;
        self.row_bytes_max = row_bytes_max;
        self.update_earmark();
    }

    /// Records that a checkpoint has collected its rows.
    pub(super) const fn collect(&mut self) {
        self.collected = self.applied;
    }

    /// Records that the collected rows are on disk.
    pub(super) fn save(&mut self) {
        self.saved = self.collected;
        self.update_earmark();
    }

    /// The bytes of the commands that no checkpoint has collected.
    pub(super) const fn command_bytes(&self) -> u64 {
        self.applied - self.collected
    }

    /// An upper estimate of the rows that those commands have changed. Most messages only pass
    /// through the log, so the size of the state often gives the better one.
    pub(super) fn row_bytes(&self) -> u64 {
        self.command_bytes().min(self.row_bytes_max)
    }

    fn update_earmark(&mut self) {
        let writing = (self.collected - self.saved).min(self.row_bytes_max);
        self.earmark
            .set(GROWTH_FACTOR * (writing + self.row_bytes()));
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use magpie_storage::{Log, Options, SimulatedDisk};

    use super::*;

    #[test]
    fn space_is_earmarked_until_the_rows_are_on_disk_and_never_for_more_than_the_state() {
        let options = Options {
            segment_bytes: 64 << 10,
            soft_free_bytes: 0,
            ..Options::default()
        };
        let (log, _) = Log::open("/log", options, SimulatedDisk::default()).unwrap();
        let earmarked = || log.free_space().threshold_bytes() / GROWTH_FACTOR;
        let mut unsaved = Unsaved::new(log.free_space());
        unsaved.apply(100, 1000);
        assert_eq!(earmarked(), 100);
        unsaved.collect();
        unsaved.apply(30, 1000);
        assert_eq!((earmarked(), unsaved.command_bytes()), (130, 30));
        unsaved.save();
        assert_eq!(earmarked(), 30);
        unsaved.apply(1 << 30, 1000);
        assert_eq!(earmarked(), 1000);
        drop(unsaved);
        assert_eq!(earmarked(), 0);
    }
}
