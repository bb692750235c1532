//! An index of the sessions by user, derived from the rows. All sessions of a user share one allocation of the name.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use super::session::Session;
use crate::partition::holdings::Amounts;
use crate::partition::reserve::Usage;

/// Users with at least one session here.
#[derive(Debug, Default)]
pub(super) struct Owners {
    counts: HashMap<Arc<str>, Counts, foldhash::fast::RandomState>,
    /// The [`address`] of the user's name, and the session number, for each persistent session.
    persistent: BTreeSet<(usize, u32)>,
    /// The numbers of persistent sessions that users have.
    amounts: Amounts,
}

#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    all: u32,
    persistent: u32,
}

impl Owners {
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
                persistent: 0,
            },
        );
        shared
    }

    /// Indexes a session whose owner was [counted in](Self::count_in), if it is persistent.
    pub(super) fn link(&mut self, session: &Session, number: u32) {
        if let (Some(name), true) = (&session.owner, session.is_persistent)
            && let Some(counts) = self.counts.get_mut(name)
        {
            self.persistent.insert((address(name), number));
            let before = u64::from(counts.persistent);
            self.amounts.replace(before, before + 1);
            counts.persistent += 1;
        }
    }

    /// The numbers of a user's persistent sessions.
    pub(super) fn persistent_sessions(&self, name: &str) -> Vec<u32> {
        let Some((name, _)) = self.counts.get_key_value(name) else {
            return Vec::new();
        };
        let of_user = (address(name), 0)..=(address(name), u32::MAX);
        self.persistent
            .range(of_user)
            .map(|(_, number)| *number)
            .collect()
    }

    /// Removes a session from its user's count and from the index.
    pub(super) fn count_out(&mut self, name: &Arc<str>, number: u32) {
        if let Some(counts) = self.counts.get_mut(name) {
            if self.persistent.remove(&(address(name), number)) {
                let before = u64::from(counts.persistent);
                self.amounts.replace(before, before - 1);
                counts.persistent -= 1;
            }
            counts.all -= 1;
            if counts.all == 0 {
                self.counts.remove(name);
            }
        }
    }
}

/// Identifies a user for as long as it has sessions here, because they share one allocation of the name.
fn address(name: &Arc<str>) -> usize {
    name.as_ptr().addr()
}
