//! Exact amounts per user, for tables whose rows name their users. They are derived from the rows,
//! so they are not stored, and a name disappears with its last row.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};

use super::reserve::Usage;
use super::weights::Extras;

/// The number and the size of each user's rows in one table.
#[derive(Debug, Clone, Default)]
pub(crate) struct Holdings {
    by_user: HashMap<Box<[u8]>, Holding, foldhash::fast::RandomState>,
    counts: Amounts,
    sizes: Amounts,
    /// The length of all names.
    name_bytes: u64,
}

#[derive(Debug, Clone, Copy, Default)]
struct Holding {
    count: u64,
    bytes: u64,
}

impl Holdings {
    /// Counts a row of this size.
    pub(crate) fn add(&mut self, user: &[u8], bytes: usize) {
        let own = match self.by_user.get_mut(user) {
            Some(own) => own,
            None => {
                self.name_bytes += user.len() as u64;
                self.by_user.entry(user.into()).or_default()
            }
        };
        self.counts.replace(own.count, own.count + 1);
        self.sizes.replace(own.bytes, own.bytes + bytes as u64);
        own.count += 1;
        own.bytes += bytes as u64;
    }

    /// The reverse of [`add`](Self::add).
    pub(crate) fn remove(&mut self, user: &[u8], bytes: usize) {
        let own = self.by_user.get_mut(user).expect("the row was counted");
        self.counts.replace(own.count, own.count - 1);
        self.sizes.replace(own.bytes, own.bytes - bytes as u64);
        own.count -= 1;
        own.bytes -= bytes as u64;
        if own.count == 0 {
            self.name_bytes -= user.len() as u64;
            self.by_user.remove(user);
        }
    }

    /// The memory of this table itself.
    pub(crate) fn extras(&self) -> Extras {
        Extras {
            users: self.by_user.len() as u64,
            text_bytes: self.name_bytes,
            ..Extras::default()
        }
    }

    pub(crate) const fn total_bytes(&self) -> u64 {
        self.sizes.total
    }

    pub(crate) fn count(&self, user: &[u8]) -> Usage {
        self.counts
            .usage(self.by_user.get(user).map_or(0, |it| it.count))
    }

    pub(crate) fn bytes(&self, user: &[u8]) -> Usage {
        self.sizes
            .usage(self.by_user.get(user).map_or(0, |it| it.bytes))
    }

    pub(crate) fn counts(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.by_user.iter().map(|(user, it)| (&**user, it.count))
    }

    pub(crate) fn sizes(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.by_user.iter().map(|(user, it)| (&**user, it.bytes))
    }
}

/// The amounts of all users, without their names. It finds the largest without a scan, and stays
/// small because most users have equal amounts.
#[derive(Debug, Clone, Default)]
pub(crate) struct Amounts {
    /// The number of users with each amount above 0.
    users: BTreeMap<u64, u32>,
    total: u64,
}

impl Amounts {
    /// Records that the amount of one user has changed.
    pub(crate) fn replace(&mut self, old: u64, new: u64) {
        self.total = self.total + new - old;
        if new > 0 {
            *self.users.entry(new).or_default() += 1;
        }
        if let Entry::Occupied(mut users) = self.users.entry(old) {
            *users.get_mut() -= 1;
            if *users.get() == 0 {
                users.remove();
            }
        }
    }

    pub(crate) const fn total(&self) -> u64 {
        self.total
    }

    /// The usage for a user who holds `own`.
    pub(crate) fn usage(&self, own: u64) -> Usage {
        Usage {
            total: self.total,
            own,
            heaviest: self.users.last_key_value().map_or(0, |(it, _)| *it),
        }
    }
}
