//! What an authenticator is given, and what it decides.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use magpie_access::{Limits, PasswordHash, Policy, Subject, User};
use magpie_codec::Text;

use crate::{CertificateNames, Extras, Kinds, Refusal};

/// A client's credentials, from its CONNECT and its TLS handshake. `Debug` does not show the password.
#[derive(Clone)]
pub struct Request {
    /// Its client id, or the one that it will get.
    pub client_id: Text,
    /// The User Name that the client claims; not verified yet.
    pub username: Option<Text>,
    /// The Password field: any bytes, which may also be a token.
    pub password: Option<Bytes>,
    /// The client's address.
    pub remote: SocketAddr,
    /// 3, 4 or 5, as CONNECT has it.
    pub protocol_version: u8,
    /// The names in its verified client certificate.
    pub certificate: Option<Arc<CertificateNames>>,
    /// The authenticators of its listener.
    pub authenticators: Kinds,
    /// Whether this listener accepts anonymous clients. `None`: only on loopback, and while no authentication is set up.
    pub allow_anonymous: Option<bool>,
    /// Whether only this machine can reach the listener.
    pub is_loopback: bool,
}

/// An authenticated client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The client as ACL rules see it.
    pub subject: Subject,
    /// When its credentials expire, which ends the connection.
    pub expires_at: Option<SystemTime>,
    /// The `iat` of its token, in Unix seconds.
    pub issued_s: Option<u64>,
    /// The authenticator that accepted it.
    pub by: By,
    /// Its automatic subscriptions and limits.
    pub extras: Extras,
    /// For a user of the cluster: the [`fingerprint_of`](Self::fingerprint_of) the user when it authenticated.
    pub fingerprint: u64,
}

/// How a client was authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum By {
    /// Not at all.
    Anonymous,
    /// The cluster's users, by password.
    Users,
    /// The cluster's users, by SCRAM.
    Scram,
    /// A JSON Web Token that the client presented.
    Jwt,
    /// The HTTP authenticator.
    Http,
    /// The client's TLS certificate.
    Certificate,
}

/// The result of one authenticator.
#[derive(Debug, Clone)]
pub(crate) enum Decision {
    /// It does not know the client: try the next.
    Ignore,
    Allow(Identity),
    Refuse(Refusal),
}

impl Identity {
    /// The identity of an authenticated user of the cluster.
    pub fn of_user(by: By, username: Text, user: &User, client_id: Text) -> Self {
        let mut subject = Subject::user(username, client_id);
        subject.is_superuser = user.is_superuser;
        Self {
            subject,
            expires_at: None,
            by,
            extras: Extras::limited(user.limits),
            issued_s: None,
            fingerprint: Self::fingerprint_of(user),
        }
    }

    /// The identity of a client whose certificate has the name `username`.
    pub(crate) fn of_certificate(username: Text, policy: &Policy, client_id: Text) -> Self {
        Self {
            extras: Extras::limited(certificate_limits(policy, &username)),
            subject: Subject::user(username, client_id),
            expires_at: None,
            by: By::Certificate,
            issued_s: None,
            fingerprint: 0,
        }
    }

    /// A number that changes with the user's password, SCRAM keys, superuser flag and limits. A change ends older connections.
    pub fn fingerprint_of(user: &User) -> u64 {
        let mut hasher = DefaultHasher::new();
        user.password
            .as_ref()
            .map(PasswordHash::fingerprint)
            .hash(&mut hasher);
        user.is_superuser.hash(&mut hasher);
        if let Some(scram) = &user.scram {
            scram.stored_key.hash(&mut hasher);
        }
        user.limits.hash(&mut hasher);
        hasher.finish()
    }

    /// Whether the client has authenticated with a token that is revoked at `now_ms`.
    #[must_use]
    pub fn is_revoked(&self, policy: &Policy, now_ms: u64) -> bool {
        let user = self.subject.username.as_deref();
        self.by == By::Jwt
            && (policy.tables().is_below_lowest_iat(self.issued_s)
                || user.is_some_and(|it| policy.is_revoked(it, self.issued_s, now_ms)))
    }

    /// Whether the identity is still valid under a newer policy: a user of the cluster must exist and be unchanged.
    /// A client with a certificate must have the same limits.
    pub fn holds(&self, policy: &Policy) -> bool {
        match self.by {
            By::Users | By::Scram => self
                .subject
                .username
                .as_ref()
                .and_then(|name| policy.user(name))
                .is_some_and(|user| Self::fingerprint_of(user) == self.fingerprint),
            By::Certificate => {
                let name = self.subject.username.as_deref().unwrap_or_default();
                certificate_limits(policy, name) == self.extras.limits
            }
            By::Anonymous | By::Jwt | By::Http => true,
        }
    }
}

/// A user with a password may be another party, which only has the name that a CA has signed. So
/// only a user without one lends its limits to a certificate.
fn certificate_limits(policy: &Policy, name: &str) -> Limits {
    let user = policy.user(name).filter(|user| user.password.is_none());
    user.map(|user| user.limits).unwrap_or_default()
}

impl By {
    /// The name in lower case, for output and metric labels.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Anonymous => "anonymous",
            Self::Users => "users",
            Self::Scram => "scram",
            Self::Jwt => "jwt",
            Self::Http => "http",
            Self::Certificate => "certificate",
        }
    }
}

impl std::fmt::Debug for Request {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Request")
            .field("client_id", &self.client_id)
            .field("username", &self.username)
            .field("has_password", &self.password.is_some())
            .field("remote", &self.remote)
            .finish_non_exhaustive()
    }
}
