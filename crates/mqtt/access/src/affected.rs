//! Determines which connected clients a change of users, ACL rules or bans can affect.

use std::collections::BTreeSet;

use crate::{BanTarget, Snapshot};

/// After more changes than this, checking every client is cheaper than finding the differences.
const CHANGES_MAX: u64 = 1024;

/// Some of the clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Affected<'a> {
    /// Those with this client id.
    Client(&'a str),
    /// Those of this user.
    User(&'a str),
}

impl Snapshot {
    /// The clients whose permissions may have changed since an older snapshot, apart from
    /// [revoked tokens](Self::revoked_since). Returns `None` if that may be any client.
    pub fn affected_since<'a>(&'a self, older: &'a Self) -> Option<Vec<Affected<'a>>> {
        if self.rules_revision != older.rules_revision {
            return None;
        }
        if self.users.is_clone_of(&older.users) && self.bans.is_clone_of(&older.bans) {
            return Some(Vec::new());
        }
        let changes = self.revision.checked_sub(older.revision);
        let changes = changes.filter(|it| *it <= CHANGES_MAX)?;
        let set = self.users.changed_since(&older.users);
        let removed = older.users.changed_since(&self.users);
        let users = BTreeSet::from_iter(set.chain(removed));
        let users = users.into_iter().map(|it| Some(Affected::User(it)));
        let banned = self.bans.changed_since(&older.bans).map(|it| match it {
            BanTarget::Client(id) => Some(Affected::Client(id)),
            BanTarget::User(name) => Some(Affected::User(name)),
            BanTarget::Address(_) | BanTarget::Network(_) | BanTarget::Key(_) => None,
        });
        let all = users.chain(banned).collect::<Option<Vec<_>>>()?;
        // A change that a later one has undone leaves no difference, but a client may have connected between them.
        (changes == 1 || changes == all.len() as u64).then_some(all)
    }
}
