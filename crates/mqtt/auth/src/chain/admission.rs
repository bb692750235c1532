//! Predicts, without credentials, which clients the chain accepts. Operators use this to preview a change.

use magpie_access::Policy;
use serde::Serialize;

use super::Authenticator;

/// Whether clients without credentials may connect. The most open value is the least.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum AnonymousAccess {
    /// The operator has allowed it.
    Allowed,
    /// On loopback, until there is a first user or a first rule.
    UntilSetUp,
    /// They are refused.
    Refused,
}

/// The outcome for a client that connects with the right credentials for its user name, or without a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Login {
    /// The client is accepted, or a token, a certificate or the HTTP authenticator decides.
    Possible,
    /// The client is accepted as anonymous, because no authenticator could verify its name.
    Nameless,
    /// Nobody knows the name.
    UnknownUser,
    /// The user has no password, and no other authenticator is configured.
    NoPassword,
    /// It has no name, and needs one.
    NeedsCredentials,
}

impl Authenticator {
    /// The anonymous access of a listener. `allow_anonymous` and `is_loopback` are as in a [`Request`](super::Request).
    pub fn anonymous_access(
        &self,
        policy: &Policy,
        allow_anonymous: Option<bool>,
        is_loopback: bool,
    ) -> AnonymousAccess {
        match allow_anonymous {
            Some(true) => AnonymousAccess::Allowed,
            None if is_loopback && !self.is_set_up(policy) && policy.is_open() => {
                AnonymousAccess::UntilSetUp
            }
            _ => AnonymousAccess::Refused,
        }
    }

    /// The best outcome that [`authenticate`](Self::authenticate) could return.
    pub fn login(&self, policy: &Policy, user: Option<&str>, anonymous: AnonymousAccess) -> Login {
        let takes_anonymous = anonymous != AnonymousAccess::Refused;
        match user {
            None if takes_anonymous || self.hook.is_some() => Login::Possible,
            None => Login::NeedsCredentials,
            Some(_) if self.has_others => Login::Possible,
            Some(name) if policy.user(name).is_some_and(|it| it.password.is_none()) => {
                Login::NoPassword
            }
            Some(name) if policy.user(name).is_some() => Login::Possible,
            Some(_) if takes_anonymous && !self.is_set_up(policy) => Login::Nameless,
            Some(_) => Login::UnknownUser,
        }
    }

    /// Whether anybody could check credentials.
    pub(super) const fn is_set_up(&self, policy: &Policy) -> bool {
        policy.has_users() || self.has_others
    }
}
