//! An index of the sessions by user, derived from the rows. All sessions of a user share one allocation of the name.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use super::session::Session;
use crate::partition::limits::holdings::Amounts;
use crate::partition::limits::memory::Weight;
use crate::partition::limits::reserve::Usage;

/// Users with at least one session here.
#[derive(Debug, Default)]
pub(in super::super) struct Owners {
    counts: HashMap<Arc<str>, Counts, foldhash::fast::RandomState>,
    /// The [`address`] of the user's name, and the session number, for each persistent session.
    persistent: BTreeSet<(usize, u32)>,
    /// The same for the other sessions.
    transient: BTreeSet<(usize, u32)>,
    /// The numbers of persistent sessions that users have.
    amounts: Amounts,
    /// The memory of the sessions of each user.
    memories: Amounts,
    /// The memory of the sessions without a user.
    unowned_memory: u64,
}

#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    all: u32,
    persistent: u32,
    /// It follows only at the end of a command, and the user stays in the table until then.
    memory: u64,
}

impl Owners {
    pub(super) const fn memory(&self) -> u64 {
        self.memories.total() + self.unowned_memory
    }

    pub(in super::super) fn weight(&self, name: &str) -> Weight {
        let own = match name {
            "" => self.unowned_memory,
            _ => self.counts.get(name).map_or(0, |it| it.memory),
        };
        let heaviest = self.memories.usage(own).heaviest.max(self.unowned_memory);
        Weight { own, heaviest }
    }

    /// Records that a session of this user has gone from `old` to `new` bytes of memory.
    pub(super) fn reweigh(&mut self, name: Option<&Arc<str>>, old: u64, new: u64) {
        if old == new {
            return;
        }
        let Some(name) = name else {
            self.unowned_memory = self.unowned_memory + new - old;
            return;
        };
        let counts = self
            .counts
            .get_mut(name)
            .expect("a user stays until its memory is 0");
        let before = counts.memory;
        counts.memory = before + new - old;
        self.memories.replace(before, counts.memory);
        if counts.all == 0 && counts.memory == 0 {
            self.counts.remove(name);
        }
    }

    pub(super) fn count(&self, name: &str) -> u32 {
        self.counts.get(name).map_or(0, |it| it.all)
    }

    /// The use of the limit on persistent sessions. Their `total` includes those without an owner.
    pub(super) fn usage(&self, name: &str, total: usize) -> Usage {
        let unowned = (total - self.persistent.len()) as u64;
        let own = match name {
            "" => unowned,
            _ => self.counts.get(name).map_or(0, |it| it.persistent.into()),
        };
        Usage {
            total: total as u64,
            own,
            heaviest: self.amounts.usage(own).heaviest.max(unowned),
        }
    }

    /// Each user's part of `total` persistent sessions.
    pub(super) fn persistent_counts(&self, total: usize) -> impl Iterator<Item = (&[u8], u64)> {
        let owned = self
            .counts
            .iter()
            .map(|(name, it)| (name.as_bytes(), it.persistent.into()));
        owned.chain([(&b""[..], self.usage("", total).own)])
    }

    /// Counts one more session for a user, and returns the shared name.
    pub(super) fn count_in(&mut self, name: &str) -> Arc<str> {
        if let Some((shared, _)) = self.counts.get_key_value(name) {
            let shared = Arc::clone(shared);
            self.counts.entry(Arc::clone(&shared)).or_default().all += 1;
            return shared;
        }
        let shared: Arc<str> = name.into();
        self.counts.insert(
            Arc::clone(&shared),
            Counts {
                all: 1,
                ..Counts::default()
            },
        );
        shared
    }

    /// Indexes a session whose owner was [counted in](Self::count_in).
    pub(super) fn link(&mut self, session: &Session, number: u32) {
        let Some(name) = &session.owner else {
            return;
        };
        if !session.is_persistent {
            self.transient.insert((address(name), number));
        } else if let Some(counts) = self.counts.get_mut(name) {
            debug_assert!(
                !self.persistent.contains(&(address(name), number)),
                "a session is linked once"
            );
            self.persistent.insert((address(name), number));
            let before = u64::from(counts.persistent);
            self.amounts.replace(before, before + 1);
            counts.persistent += 1;
        }
    }

    pub(in super::super) fn has_persistent(&self, name: &str) -> bool {
        self.numbers_in(&self.persistent, name).next().is_some()
    }

    /// The numbers of a user's persistent sessions.
    pub(super) fn persistent_sessions(&self, name: &str) -> Vec<u32> {
        self.numbers_in(&self.persistent, name).collect()
    }

    /// The numbers of all sessions of a user.
    pub(super) fn sessions(&self, name: &str) -> impl Iterator<Item = u32> {
        let persistent = self.numbers_in(&self.persistent, name);
        persistent.chain(self.numbers_in(&self.transient, name))
    }

    fn numbers_in<'a>(
        &self,
        index: &'a BTreeSet<(usize, u32)>,
        name: &str,
    ) -> impl Iterator<Item = u32> + use<'a> {
        let user = self.counts.get_key_value(name).map(|(it, _)| address(it));
        let entries = user.map(|it| index.range((it, 0)..=(it, u32::MAX)));
        entries.into_iter().flatten().map(|(_, number)| *number)
    }

    /// Removes a session from its user's count and from the index.
    pub(super) fn count_out(&mut self, name: &Arc<str>, number: u32) {
        if let Some(counts) = self.counts.get_mut(name) {
            if self.persistent.remove(&(address(name), number)) {
                let before = u64::from(counts.persistent);
                self.amounts.replace(before, before - 1);
                counts.persistent -= 1;
            } else {
                debug_assert!(
                    self.transient.contains(&(address(name), number)),
                    "each owned session is in one index"
                );
                self.transient.remove(&(address(name), number));
            }
            counts.all -= 1;
            debug_assert!(
                counts.persistent <= counts.all,
                "persistent sessions count among all"
            );
            if counts.all == 0 && counts.memory == 0 {
                self.counts.remove(name);
            }
        }
    }
}

/// Identifies a user for as long as it has sessions here, because they share one allocation of the name.
fn address(name: &Arc<str>) -> usize {
    name.as_ptr().addr()
}
