//! The changes that operators make to the tables.

use serde::{Deserialize, Serialize};

use crate::{
    ApiKey, Ban, BanTarget, Limits, PasswordHash, Revocation, Rule, RuleId, ScramVerifier, User,
};

/// A change to the tables. It is safe to retry, because its response may get lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Adds a user, or replaces all fields of an existing one.
    SetUser {
        /// The user name.
        name: String,
        /// The user's data.
        user: User,
        /// Whether a user with this name may already exist.
        expect: UserIs,
    },
    /// Sets only the password of a user.
    SetPassword {
        /// The user name.
        name: String,
        /// The new hash.
        password: PasswordHash,
        /// The SCRAM keys of the same password. With `None`, the user can no longer use SCRAM.
        scram: Option<ScramVerifier>,
    },
    /// Replaces an imported hash with a native one, if the user still has the imported hash.
    RenewPassword {
        /// The user name.
        name: String,
        /// The hash that the password was verified against.
        was: PasswordHash,
        /// The new hash of the same password.
        password: PasswordHash,
    },
    /// Sets only the superuser flag of a user.
    SetSuperuser {
        /// The user name.
        name: String,
        /// Whether the user is exempt from ACL rules.
        is_superuser: bool,
    },
    /// Sets only the limits of a user.
    SetLimits {
        /// The user name.
        name: String,
        /// The new limits, which replace all previous ones.
        limits: Limits,
    },
    /// Removes a user. ACL rules that name the user remain.
    RemoveUser {
        /// The user name.
        name: String,
    },
    /// Adds an ACL rule, unless an equal one exists.
    AddRule {
        /// The rule. Its number is returned in [`Changed::Rule`].
        rule: Rule,
    },
    /// Adds several ACL rules atomically, so that no client is checked against only some of them.
    AddRules {
        /// The rules. Their numbers are returned in [`Changed::Rules`], in this order.
        rules: Vec<Rule>,
    },
    /// Adds and removes ACL rules atomically.
    ReplaceRules {
        /// All rules that must exist afterwards; at least one. Those that exist keep their numbers.
        rules: Vec<Rule>,
        /// The rules to remove. They are named, so that a late retry removes no newer rule.
        remove: Vec<RuleId>,
    },
    /// Replaces an ACL rule, unless another change has removed it. Since data format 10.
    ReplaceRule {
        /// The number of the old rule.
        id: RuleId,
        /// The new rule.
        rule: Rule,
    },
    /// Removes an ACL rule. Removing it again also succeeds.
    RemoveRule {
        /// The number that the rule got when it was added.
        id: RuleId,
    },
    /// Like [`RemoveRule`](Self::RemoveRule), but it refuses to remove the last rule. Since data
    /// format 9.
    RemoveRuleUnlessLast {
        /// The number that the rule got when it was added.
        id: RuleId,
    },
    /// Adds a ban, or changes the reason or the expiry of an existing one.
    AddBan {
        /// A target has at most one ban.
        target: BanTarget,
        /// The reason and duration.
        ban: Ban,
        /// The current Unix time in milliseconds. Bans that have expired by then are removed.
        now_ms: u64,
    },
    /// Removes a ban.
    RemoveBan {
        /// Must equal the target that the ban was added with.
        target: BanTarget,
        /// The current Unix time in milliseconds. Bans that have expired by then are removed.
        now_ms: u64,
    },
    /// Adds an API key, and deletes those that have expired.
    AddApiKey {
        /// The key, whose name must not be in use.
        key: ApiKey,
    },
    /// Adds an API key, or replaces the one of its name.
    SetApiKey {
        /// The key.
        key: ApiKey,
    },
    /// Revokes an API key.
    RemoveApiKey {
        /// The name of the key.
        name: String,
    },
    /// Revokes a user's tokens. An existing revocation only moves forward.
    RevokeTokens {
        /// The user name in the tokens.
        user: String,
        /// The times of the revocation.
        revocation: Revocation,
    },
    /// Removes the revocations that have ended, and moves those that a wrong clock has put into the
    /// future to the present.
    TidyRevocations {
        /// The revision of the tables before the times were read. At any other revision, nothing
        /// changes, because a newer revocation would seem to lie in the future.
        revision: u64,
        /// The earlier reading of cluster time, in Unix milliseconds.
        earlier_ms: u64,
        /// The later reading.
        later_ms: u64,
    },
    /// Removes a bounded number of revocations that have ended. Open-ended ones raise the lowest
    /// `iat` of all users. Since data format 9.
    EndRevocations {
        /// The earlier reading of cluster time, in Unix milliseconds.
        now_ms: u64,
        /// Every token that was issued before this Unix time, in seconds, has expired.
        expired_before_s: u64,
    },
    /// Removes a user's revocation, so that its tokens are valid again. Since data format 9.
    LiftRevocation {
        /// The user name in the tokens.
        user: String,
    },
    /// Removes the lowest `iat` that ended revocations have left. Since data format 9.
    LiftLowestIat,
    /// Keeps only a digest of the name in a user's revocation. Since data format 9.
    EraseRevokedName {
        /// The user name in the tokens.
        user: String,
    },
}

/// The precondition of [`Change::SetUser`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserIs {
    /// No other user may have this name.
    New,
    /// An existing user with this name is replaced.
    NewOrKnown,
}

/// The result of a valid change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Changed {
    /// The change is in effect.
    Done,
    /// The number of the rule, whether it is new or already existed.
    Rule(RuleId),
    /// The rules have these numbers, in the order in which they were given.
    Rules(Vec<RuleId>),
    /// There is no such user, rule, ban, revocation or API key.
    Absent,
}
