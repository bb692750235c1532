//! Revocations, which make the tokens that a user got before some time invalid.
//!
//! They are not bans: a backend may add them, and a new ban would replace that of an operator.

use std::borrow::Cow;

use magpie_codec::Text;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::name::{NAME_BYTES_MAX, NameError, check_name};
use crate::{Changed, Error, Key, Snapshot, Tables};

/// The maximum number of users with a revocation. At the limit, existing ones can still be renewed.
pub const REVOCATIONS_MAX: usize = 100_000;
/// A revocation that begins further in the future was made by a wrong clock. This is well above the
/// difference between the cluster times of two nodes.
const AHEAD_S_MAX: u64 = 15;
/// Begins the key of a long name. No user name contains this character.
const DIGEST_MARK: char = '\0';

/// The revocation of one user's tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// A token needs an `iat` of at least this Unix time, in seconds.
    pub valid_from_s: u64,
    /// The Unix time in milliseconds at which the revocation ends.
    pub until_ms: u64,
}

impl Revocation {
    /// Revokes the tokens that were issued until `now_ms`, for `for_s` seconds.
    #[must_use]
    pub const fn new(now_ms: u64, for_s: u64) -> Self {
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

    /// Whether a token with this `iat` is refused at `now_ms`.
    #[must_use]
    pub fn refuses(&self, issued_s: Option<u64>, now_ms: u64) -> bool {
        now_ms < self.until_ms && issued_s < Some(self.valid_from_s)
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

/// The key of a user's revocation. A digest stands for a long name, so that the table stays small.
fn key_of(user: &str) -> Cow<'_, str> {
    if user.len() <= NAME_BYTES_MAX {
        return Cow::Borrowed(user);
    }
    let digest = Sha256::digest(user.as_bytes());
    let digits = digest.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    let digits = digits.filter_map(|digit| char::from_digit(digit.into(), 16));
    Cow::Owned(std::iter::once(DIGEST_MARK).chain(digits).collect())
}

impl Tables {
    pub(crate) fn revoke_tokens(
        &mut self,
        user: String,
        new: Revocation,
        touched: &mut Vec<Key>,
    ) -> Result<Changed, Error> {
        Revocation::check_user(&user)?;
        let user = key_of(&user).into_owned();
        let revocations = &mut self.now.revocations;
        let known = revocations.get(&user).copied();
        if known.is_none() && revocations.len() >= REVOCATIONS_MAX {
            return Err(Error::Full(REVOCATIONS_MAX, "users with revoked tokens"));
        }
        let merged = known.map_or(new, |known| known.merged(new));
        if known != Some(merged) {
            revocations.insert(user.clone(), merged);
            touched.push(Key::Revocation(user));
        }
        Ok(Changed::Done)
    }

    pub(crate) fn tidy_revocations(
        &mut self,
        earlier_ms: u64,
        later_ms: u64,
        touched: &mut Vec<Key>,
    ) {
        let untidy = self.now.untidy_revocations(earlier_ms, later_ms);
        for (user, tidied) in Vec::from_iter(untidy.map(|(user, it)| (user.clone(), it))) {
            match tidied {
                Some(tidied) => self.now.revocations.insert(user.clone(), tidied),
                None => self.now.revocations.remove(&user),
            };
            touched.push(Key::Revocation(user));
        }
    }
}

impl Snapshot {
    /// The revocation of this user's tokens. It may have ended a moment ago.
    #[must_use]
    pub fn revocation(&self, user: &str) -> Option<Revocation> {
        self.revocations.get(&*key_of(user)).copied()
    }

    /// The number of users with a revocation.
    #[must_use]
    pub const fn revocation_count(&self) -> usize {
        self.revocations.len()
    }

    /// The users whose revocation is new or has changed since an older snapshot. `None` stands
    /// for a name of more than [`NAME_BYTES_MAX`] bytes, which is not stored.
    pub fn revoked_since<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = Option<&'a str>> {
        let keys = self.revocations.changed_since(&older.revocations);
        keys.map(|key| (!key.starts_with(DIGEST_MARK)).then_some(key.as_str()))
    }

    /// Whether the users, ACL rules and bans are certainly those of an older snapshot.
    #[must_use]
    pub fn has_same_permissions(&self, older: &Self) -> bool {
        self.rules_revision == older.rules_revision
            && self.users.is_clone_of(&older.users)
            && self.bans.is_clone_of(&older.bans)
    }

    /// Whether [`Change::TidyRevocations`](crate::Change::TidyRevocations) would change anything.
    #[must_use]
    pub fn has_untidy_revocations(&self, earlier_ms: u64, later_ms: u64) -> bool {
        let mut untidy = self.untidy_revocations(earlier_ms, later_ms);
        untidy.next().is_some()
    }

    fn untidy_revocations(
        &self,
        earlier_ms: u64,
        later_ms: u64,
    ) -> impl Iterator<Item = (&String, Option<Revocation>)> {
        self.revocations.iter().filter_map(move |(user, known)| {
            let tidied = known.tidied(earlier_ms, later_ms);
            (tidied != Some(*known)).then_some((user, tidied))
        })
    }
}

#[cfg(test)]
mod tests;
