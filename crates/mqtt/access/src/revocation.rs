//! Revocations, which make the tokens that a user got before some time invalid.
//!
//! They are not bans: a backend may add them, and a new ban would replace that of an operator.

mod expiry;
mod table;

use magpie_codec::Text;
use serde::{Deserialize, Serialize};

use crate::name::{NameError, check_name};
use crate::{Change, Changed, Error, Key, Snapshot, Tables};
pub(crate) use expiry::Timeline;
pub(crate) use table::Revocations;
use table::{Entry, digest_of};

/// The maximum number of users with a revocation. At the limit, existing ones can still be renewed.
pub const REVOCATIONS_MAX: usize = 1_000_000;
/// The table holds this many revocations in data format 8, and at the ceiling of memory.
pub const REVOCATIONS_ASSURED: usize = 100_000;
/// A revocation that begins further in the future was made by a wrong clock. This is well above the
/// difference between the cluster times of two nodes.
const AHEAD_S_MAX: u64 = 15;
/// The stored duration of an open-ended revocation. Release 0.7.0 enforces it too.
const OPEN_S: u64 = 10 * Revocation::FOR_S_MAX;
/// Release 0.7.0 stored this duration if the caller gave none, so it also means open-ended.
const FORMER_DEFAULT_S: u64 = 30 * 86_400;

/// The revocation of one user's tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// A token needs an `iat` of at least this Unix time, in seconds.
    pub valid_from_s: u64,
    /// The Unix time in milliseconds at which the revocation ends, unless it is
    /// [open-ended](Self::is_open_ended).
    pub until_ms: u64,
}

impl Revocation {
    /// The longest duration that a caller can choose.
    pub const FOR_S_MAX: u64 = 36_500 * 86_400;

    /// Revokes the tokens that were issued until `now_ms`: for `for_s` seconds, or open-ended.
    pub const fn starting(now_ms: u64, for_s: Option<u64>) -> Self {
        match for_s {
            None => Self::new(now_ms, OPEN_S),
            Some(FORMER_DEFAULT_S) => Self::new(now_ms, FORMER_DEFAULT_S + 1),
            Some(for_s) => Self::new(now_ms, for_s),
        }
    }

    const fn new(now_ms: u64, for_s: u64) -> Self {
        // A token of the current second may be older than the revocation.
        let valid_from_s = now_ms / 1000 + 1;
        Self {
            valid_from_s,
            until_ms: valid_from_s.saturating_add(for_s).saturating_mul(1000),
        }
    }

    /// Checks that a token can have this user name, which may be longer than other names.
    ///
    /// # Errors
    /// The name is empty, or not a valid MQTT string.
    pub fn check_user(user: &str) -> Result<(), NameError> {
        match check_name(user) {
            Err(NameError::TooLong) => Text::try_from(user).map(drop).map_err(NameError::from),
            result => result,
        }
    }

    /// Whether it lasts until no earlier token can be valid, and not for a chosen duration.
    pub const fn is_open_ended(&self) -> bool {
        let for_s = (self.until_ms / 1000).saturating_sub(self.valid_from_s);
        for_s > Self::FOR_S_MAX || for_s == FORMER_DEFAULT_S
    }

    /// When it ends, in Unix milliseconds, if no token is valid for more than `validity_s`.
    pub fn ends_ms(&self, validity_s: Option<u64>) -> u64 {
        if !self.is_open_ended() {
            return self.until_ms;
        }
        let for_s = validity_s.unwrap_or(OPEN_S).min(OPEN_S);
        self.valid_from_s.saturating_add(for_s).saturating_mul(1000)
    }

    /// Whether a token with this `iat` is refused at `now_ms`.
    pub fn refuses(&self, issued_s: Option<u64>, now_ms: u64) -> bool {
        (self.is_open_ended() || now_ms < self.until_ms) && issued_s < Some(self.valid_from_s)
    }

    /// The revocation that refuses all tokens that either of the two refuses.
    #[must_use]
    pub fn merged(self, other: Self) -> Self {
        Self {
            valid_from_s: self.valid_from_s.max(other.valid_from_s),
            until_ms: self.until_ms.max(other.until_ms),
        }
    }

    /// Returns `None` if it has ended. If it lies in the future, it is moved to the present: it
    /// still refuses all tokens that it was meant for, but no longer those issued from now on.
    fn tidied(self, earlier_ms: u64, later_ms: u64) -> Option<Self> {
        if self.valid_from_s > later_ms / 1000 + AHEAD_S_MAX {
            let for_s = (self.until_ms / 1000).saturating_sub(self.valid_from_s);
            return Some(Self::new(later_ms, for_s));
        }
        (earlier_ms < self.until_ms).then_some(self)
    }
}

impl Tables {
    pub(crate) fn revoke_tokens(
        &mut self,
        user: &str,
        new: Revocation,
        touched: &mut Vec<Key>,
    ) -> Result<Changed, Error> {
        Revocation::check_user(user)?;
        let known = self.now.revocation(user);
        if known.is_none() && self.now.revocation_count() >= REVOCATIONS_MAX {
            return Err(Error::RevocationsFull);
        }
        let merged = known.map_or(new, |known| known.merged(new));
        if known != Some(merged) {
            self.put_revocation(Entry::new(user, merged), touched);
        }
        Ok(Changed::Done)
    }

    pub(crate) fn lift_revocation(&mut self, user: &str, touched: &mut Vec<Key>) -> Changed {
        let lifted = self.take_revocation(&digest_of(user), touched);
        lifted.map_or(Changed::Absent, |_| Changed::Done)
    }

    pub(crate) fn erase_revoked_name(&mut self, user: &str, touched: &mut Vec<Key>) {
        let known = self.now.revocations.get(&digest_of(user));
        if let Some(entry) = known.filter(|it| it.name.is_some()) {
            let nameless = Entry {
                name: None,
                ..*entry
            };
            self.put_revocation(nameless, touched);
        }
    }

    /// Loads the row with this key. Returns `None` if the key is invalid.
    pub(crate) fn load_revocation(&mut self, key: &str, revocation: Revocation) -> Option<()> {
        self.insert_revocation(Entry::of_row(key, revocation)?);
        Some(())
    }

    fn put_revocation(&mut self, entry: Entry, touched: &mut Vec<Key>) {
        self.take_revocation(&entry.digest, touched);
        touched.push(entry.key());
        self.insert_revocation(entry);
    }

    fn insert_revocation(&mut self, entry: Entry) {
        self.revocation_times.add(&entry);
        self.now.revocations.insert(entry);
    }

    fn take_revocation(&mut self, digest: &table::Digest, touched: &mut Vec<Key>) -> Option<Entry> {
        let entry = self.now.revocations.remove(digest)?;
        self.revocation_times.remove(&entry);
        touched.push(entry.key());
        Some(entry)
    }
}

impl Snapshot {
    /// The revocation of this user's tokens. It may have ended a moment ago.
    pub fn revocation(&self, user: &str) -> Option<Revocation> {
        if self.revocation_count() == 0 {
            return None;
        }
        Some(self.revocations.get(&digest_of(user))?.revocation)
    }

    /// The number of users with a revocation.
    pub const fn revocation_count(&self) -> usize {
        self.revocations.len
    }

    /// Whether a change would add a revocation beyond the first [`REVOCATIONS_ASSURED`].
    pub fn exceeds_assured_revocations(&self, change: &Change) -> bool {
        self.revocation_count() >= REVOCATIONS_ASSURED
            && matches!(change, Change::RevokeTokens { user, .. } if self.revocation(user).is_none())
    }

    /// Whether a token with this `iat` may be one that an ended revocation has refused. That is so
    /// for the tokens of all users, because the tables no longer know whose revocation it was.
    pub fn is_below_lowest_iat(&self, issued_s: Option<u64>) -> bool {
        issued_s.unwrap_or(0) < self.lowest_iat_s
    }

    /// The users whose revocation is new or has changed since an older snapshot. `None` stands
    /// for a name that is not stored, because it is long or its user is erased.
    pub fn revoked_since<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = Option<&'a str>> {
        let changed = self.revocations.changed_since(&older.revocations);
        changed.map(|it| it.name.as_deref())
    }
}

#[cfg(test)]
mod tests;
