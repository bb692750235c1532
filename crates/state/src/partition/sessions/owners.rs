//! An index of the sessions by user, derived from the rows. All sessions of a user share one allocation of the name.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use super::session::Session;

/// Users with at least one session here.
#[derive(Debug, Default)]
pub(super) struct Owners {
    counts: HashMap<Arc<str>, u32, foldhash::fast::RandomState>,
    /// The [`address`] of the user's name, and the session number, for each persistent session.
    persistent: BTreeSet<(usize, u32)>,
}

impl Owners {
    pub(super) fn count(&self, name: &str) -> u32 {
        self.counts.get(name).copied().unwrap_or_default()
    }

    /// Counts one more session for a user, and returns the shared name.
    pub(super) fn count_in(&mut self, name: &str) -> Arc<str> {
        if let Some((shared, _)) = self.counts.get_key_value(name) {
            let shared = Arc::clone(shared);
            *self.counts.entry(Arc::clone(&shared)).or_default() += 1;
            return shared;
        }
        let shared: Arc<str> = name.into();
        self.counts.insert(Arc::clone(&shared), 1);
        shared
    }

    /// Indexes a session whose owner was [counted in](Self::count_in), if it is persistent.
    pub(super) fn link(&mut self, session: &Session, number: u32) {
        if let (Some(name), true) = (&session.owner, session.is_persistent) {
            self.persistent.insert((address(name), number));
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
        self.persistent.remove(&(address(name), number));
        if let Some(count) = self.counts.get_mut(name) {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(name);
            }
        }
    }
}

/// Identifies a user for as long as it has sessions here, because they share one allocation of the name.
fn address(name: &Arc<str>) -> usize {
    name.as_ptr().addr()
}
