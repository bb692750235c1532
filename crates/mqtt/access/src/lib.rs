//! Access control: the users, ACL rules, bans and API keys that operators set, and the policy that is compiled from them.
//!
//! This crate is pure: it uses no socket, clock, task, lock, disk or random numbers, so callers pass in salts and the time. [`Tables`] are replicated in
//! the control group and modified by a [`Change`]. Every node compiles them into a [`Policy`], which checks a [`Subject`] without any remote lookup. Other
//! crates authenticate connections, using the hashes from this crate.

mod affected;
mod api_key;
mod ban;
mod change;
mod foreign;
mod hash_memory;
mod key_hash;
mod limits;
mod modes;
mod name;
mod own_rules;
mod password;
mod pattern;
mod policy;
mod publish_losses;
mod revocation;
mod rows;
mod rule;
mod scram;
mod shards;
mod subject;
mod tables;
mod user;

pub use affected::Affected;
pub use api_key::{API_KEYS_MAX, ApiKey, Scope};
pub use ban::{Ban, BanTarget, Network};
pub use change::{Change, Changed, UserIs};
pub use hash_memory::HashMemory;
pub use key_hash::KeyHash;
pub use limits::Limits;
pub use modes::Modes;
pub use name::{NAME_BYTES_MAX, NameError, check_name};
pub use own_rules::{OwnRule, OwnRules, Period};
pub use password::{PASSWORD_BYTES_MAX, PasswordError, PasswordHash, SALT_BYTES, verify_nobody};
pub use pattern::{PATTERN_BYTES_MAX, PATTERN_LEVELS_MAX, Pattern, PatternError};
pub use policy::{Policy, needs_a_rule};
pub use publish_losses::PublishLosses;
pub use revocation::{REVOCATIONS_ASSURED, REVOCATIONS_MAX, Revocation};
pub use rows::{Key, RowError};
pub use rule::{Action, Effect, Rule, RuleId, Who};
pub use scram::{SCRAM_ITERATIONS, ScramVerifier};
pub use subject::Subject;
pub use tables::{BANS_MAX, RULES_MAX, Snapshot, Tables, USERS_MAX};
pub use user::User;

/// Why a change or a value is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A user name or client id is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The pattern of an ACL rule is invalid.
    #[error(transparent)]
    Pattern(#[from] PatternError),
    /// A password or a password hash is invalid.
    #[error(transparent)]
    Password(#[from] PasswordError),
    /// The text is not a valid subject of an ACL rule.
    #[error(
        "{0:?} is not one of everybody, anonymous, user:NAME, client:ID, user-prefix:TEXT or client-prefix:TEXT"
    )]
    Who(String),
    /// A rule for all or for anonymous clients is marked as a prefix.
    #[error("`prefix` needs a `who` of user:TEXT or client:TEXT")]
    PrefixWithoutName,
    /// A change of the ACL would leave no rule.
    #[error("without any ACL rule, every client could use all topics: keep at least one rule")]
    NoRules,
    /// The text is not a valid ban target.
    #[error("{0:?} is not one of client:ID, user:NAME, address:IP, network:IP/BITS or key:SHA256")]
    BanTarget(String),
    /// The text is not the hash of a public key.
    #[error(
        "{0:?} is not the SHA-256 of a public key, which has 64 hexadecimal digits and is not the certificate's fingerprint: use `magpie ctl ban add --certificate FILE`"
    )]
    KeyHash(String),
    /// The reason of a ban is too long.
    #[error("the reason has more than {} bytes", ban::REASON_BYTES_MAX)]
    Reason,
    /// A user with this name already exists.
    #[error("a user with this name already exists")]
    UserExists,
    /// A user without a password is to be a superuser, or to have SCRAM keys.
    #[error(
        "a user without a password can have only limits: it cannot be a superuser or use SCRAM"
    )]
    NeedsPassword,
    /// The name or the topics of an API key are invalid.
    #[error("{0}")]
    ApiKey(String),
    /// The name is taken by a key that has not expired.
    #[error("an API key with this name already exists")]
    ApiKeyExists,
    /// The table of revocations is full.
    #[error(
        "the limit of {REVOCATIONS_MAX} users with revoked tokens is reached: set or lower auth.jwt_lifetime_max, so that revocations end"
    )]
    RevocationsFull,
    /// A table is full.
    #[error("the limit of {0} {1} is reached")]
    Full(usize, &'static str),
}
