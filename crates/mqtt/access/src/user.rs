//! Users.

use serde::{Deserialize, Serialize};

use crate::{Error, Limits, PasswordHash, ScramVerifier};

/// The stored data of a user, apart from the name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The password hash, for a CONNECT with user name and password.
    /// Without one, the user cannot log in, and exists for the limits of the clients whose
    /// certificates have its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<PasswordHash>,
    /// The keys for enhanced authentication with SCRAM-SHA-256, if the operator enabled it for this user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scram: Option<ScramVerifier>,
    /// ACL rules do not apply to this user.
    #[serde(default)]
    pub is_superuser: bool,
    /// The limits that override the configuration for this user.
    #[serde(default, skip_serializing_if = "Limits::are_usual")]
    pub limits: Limits,
    /// `ctl apply` created this user, and so may prune it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_managed: bool,
}

impl User {
    /// Checks that a user without a password has nothing but limits. The permissions of offline
    /// sessions are looked up by name, so a certificate would otherwise get those of a superuser.
    ///
    /// # Errors
    /// [`Error::NeedsPassword`].
    pub const fn check(&self) -> Result<(), Error> {
        if self.password.is_none() && (self.is_superuser || self.scram.is_some()) {
            return Err(Error::NeedsPassword);
        }
        Ok(())
    }
}
