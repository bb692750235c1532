//! Client authentication: the chain of authenticators that a CONNECT goes through.
//!
//! The broker passes in a client's credentials and gets an identity, which [`magpie_access`] authorizes. Everything slow (password hashes, the
//! HTTP authenticator, key sets) has a concurrency limit, a bounded queue and a timeout, and runs in a task of its own, so one client does not
//! delay others. Authentication fails closed: a client is refused when no decision can be made.

mod certificate;
mod chain;
mod client_id;
mod config;
mod extras;
mod files;
mod http;
mod identity;
mod jwt;
mod own_rules;
mod password_cache;
mod passwords;
mod pool;
mod proven;
mod publish_check;
mod refusal;
mod scram;
mod sso;
mod web;

pub use certificate::NameSource;
pub use chain::{AnonymousAccess, Authenticator, Login};
pub use client_id::IdClaim;
pub use config::{AuthConfig, Kind, Kinds};
pub use extras::{Extras, FirstSubscription};
pub use files::AuthFile;
pub use identity::{By, Identity, Request};
pub use jwt::METHOD as JWT_METHOD;
pub use magpie_tls::{CertificateDetails, CertificateNames};
pub use password_cache::PasswordCache;
pub use publish_check::{CheckRequest, OnFailure, PublishCheck, PublishCheckConfig, Verdict};
pub use refusal::Refusal;
pub use scram::{METHOD as SCRAM_METHOD, Scram};
pub use sso::{Misfit, Operator, Provider, Sso, SsoConfig, SsoRefusal};

/// Why a node cannot authenticate as it is configured.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file of the configuration cannot be read.
    #[error("auth.{key}: cannot read {path}: {error}")]
    File {
        /// The setting that names the file.
        key: &'static str,
        /// The path that the configuration names.
        path: String,
        /// The operating system's error.
        error: std::io::Error,
    },
    /// A setting has an invalid value.
    #[error("auth.{key}: {what}")]
    Value {
        /// The name of the setting to correct.
        key: &'static str,
        /// The problem, and how to correct it.
        what: String,
    },
}

impl From<Error> for magpie_config::Problem {
    fn from(error: Error) -> Self {
        let (key, what) = match error {
            Error::File { key, path, error } => (key, format!("cannot read {path}: {error}")),
            Error::Value { key, what } => (key, what),
        };
        Self::new(format!("auth.{key}"), what)
    }
}
