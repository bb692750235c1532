//! Decides whose wills and session ends still fit into the outbox.
//!
//! The record of a session's end names no user, so users are counted as they add records. That
//! happens only while the outbox has a backlog, and the amounts are forgotten when it has drained.

use bytes::Bytes;

use crate::partition::limits::heavy_users::HeavyUsers;
use crate::partition::limits::reserve::Usage;
use crate::partition::{Changed, mark, table};
use crate::wire::{Wire, read_whole};
use crate::{DecodeError, Version};

#[derive(Debug, Default)]
pub(crate) struct OutboxSpace {
    /// The size of the outbox, with an estimate for the effects of the current command.
    bytes: u64,
    bytes_max: u64,
    version: Version,
    /// The only field that is stored.
    users: HeavyUsers,
}

impl OutboxSpace {
    /// Takes note of the outbox as it is between two commands.
    pub(crate) fn update(
        &mut self,
        bytes: u64,
        bytes_max: u64,
        version: Version,
        changed: &mut Changed,
    ) {
        self.bytes = bytes;
        self.bytes_max = bytes_max;
        self.version = version;
        if !self.users.is_empty() && !self.has_backlog() {
            self.users = HeavyUsers::default();
            mark(changed, &[table::OUTBOX_USERS]);
        }
    }

    /// Whether further records of this user are deferred where possible, and otherwise refused.
    pub(crate) fn is_full_for(&self, user: Option<&str>) -> bool {
        let usage = Usage {
            total: self.bytes,
            own: self.users.of(user.unwrap_or_default().as_bytes()),
            heaviest: self.users.heaviest(),
        };
        !usage.admits(1, self.bytes_max, self.version)
    }

    pub(crate) fn add(&mut self, user: Option<&str>, bytes: usize, changed: &mut Changed) {
        self.bytes += bytes as u64;
        if self.has_backlog() && self.version >= Version::FAIR_SHARES {
            self.users
                .add(user.unwrap_or_default().as_bytes(), bytes as u64);
            mark(changed, &[table::OUTBOX_USERS]);
        }
    }

    const fn has_backlog(&self) -> bool {
        self.bytes > self.bytes_max / 8
    }

    pub(crate) const fn users(&self) -> &HeavyUsers {
        &self.users
    }

    pub(crate) fn erase_users(&mut self, is_erased: impl Fn(&[u8]) -> bool, changed: &mut Changed) {
        if self.users.erase(is_erased) {
            mark(changed, &[table::OUTBOX_USERS]);
        }
    }

    pub(crate) fn key(&self) -> Option<Vec<u8>> {
        (!self.users.is_empty()).then(|| vec![table::OUTBOX_USERS])
    }

    pub(crate) fn value(&self) -> Option<Vec<u8>> {
        (!self.users.is_empty()).then(|| self.users.to_row())
    }

    pub(crate) fn load(&mut self, value: Bytes) -> Result<(), DecodeError> {
        self.users = read_whole(value, "users of the outbox")?;
        Ok(())
    }
}
