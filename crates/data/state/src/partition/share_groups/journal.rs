//! The share groups that have changed lately, so that the dispatcher need not compare all of them.

use std::collections::VecDeque;

use magpie_failpoint::Size;

use crate::ShareGroupId;

/// The most changes that are remembered. A reader that falls further behind reads all groups.
const CHANGES_MAX: Size<usize> = Size::new(4096, "queue page", 2);

/// Numbers the changes of groups and their members. It is local to this replica.
#[derive(Debug, Default)]
pub(super) struct Journal {
    /// The number of all changes so far.
    generation: u64,
    /// The group of each of the latest changes, oldest first.
    latest: VecDeque<ShareGroupId>,
}

impl Journal {
    pub(super) const fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) fn note(&mut self, group: ShareGroupId) {
        self.generation += 1;
        if self.latest.len() == CHANGES_MAX.get() {
            self.latest.pop_front();
        }
        self.latest.push_back(group);
    }

    /// Records a change that may concern any group.
    pub(super) fn note_any(&mut self) {
        self.generation += 1;
        self.latest.clear();
    }

    /// The groups of all changes after `generation`; `None` if some are forgotten.
    pub(super) fn since(&self, generation: u64) -> Option<impl Iterator<Item = ShareGroupId>> {
        let count = usize::try_from(self.generation.checked_sub(generation)?).ok()?;
        let first = self.latest.len().checked_sub(count)?;
        Some(self.latest.range(first..).copied())
    }
}
