//! What operators do to the tables.

use serde::{Deserialize, Serialize};

use crate::{ApiKey, Ban, BanTarget, Limits, PasswordHash, Rule, RuleId, ScramVerifier, User};

/// A change of the tables. Repeating one does no harm: the answer to it may get lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Adds a user, or sets all of one.
    SetUser {
        /// The user name.
        name: String,
        /// What is to be known.
        user: User,
        /// Whether there may be one of this name.
        expect: UserIs,
    },
    /// Sets the password of a user, nothing else.
    SetPassword {
        /// The user name.
        name: String,
        /// The new hash.
        password: PasswordHash,
        /// Keys for SCRAM of the same password; without, the user cannot use SCRAM any more.
        scram: Option<ScramVerifier>,
    },
    /// Puts a hash of ours in the place of one that another broker made, if it is still the user's. Since version 3 of the data.
    RenewPassword {
        /// The user name.
        name: String,
        /// The hash that the password was compared with.
        was: PasswordHash,
        /// Of the same password.
        password: PasswordHash,
    },
    /// Sets whether rules apply to a user, nothing else.
    SetSuperuser {
        /// The user name.
        name: String,
        /// They do not.
        is_superuser: bool,
    },
    /// Sets the limits of a user, nothing else. Since data format 3.
    SetLimits {
        /// The user name.
        name: String,
        /// All of them.
        limits: Limits,
    },
    /// Removes a user. Rules about the name stay.
    RemoveUser {
        /// The user name.
        name: String,
    },
    /// Adds a rule; an equal one is not added again.
    AddRule {
        /// Its number comes back in [`Changed::Rule`].
        rule: Rule,
    },
    /// Adds all of these or none, so that nobody is judged by a part of them. Since data format 3.
    AddRules {
        /// Their numbers come back in [`Changed::Rules`], in this order.
        rules: Vec<Rule>,
    },
    /// Removes a rule; one that was removed before counts as removed.
    RemoveRule {
        /// The number that the rule got when it was added.
        id: RuleId,
    },
    /// Bans somebody, or changes the reason or the end of a ban.
    AddBan {
        /// A target has at most one ban.
        target: BanTarget,
        /// Why and how long.
        ban: Ban,
        /// Milliseconds since 1970: bans that are over are taken away.
        now_ms: u64,
    },
    /// Takes a ban away.
    RemoveBan {
        /// Must equal the target that the ban was added with.
        target: BanTarget,
        /// Milliseconds since 1970: bans that are over are taken away.
        now_ms: u64,
    },
    /// Adds an API key, and deletes those that have expired. Since data format 4.
    AddApiKey {
        /// Its name must be free.
        key: ApiKey,
    },
    /// Revokes an API key. Since data format 4.
    RemoveApiKey {
        /// The name of the key.
        name: String,
    },
}

/// What [`Change::SetUser`] expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserIs {
    /// A user of this name would be somebody else.
    New,
    /// It does not matter.
    NewOrKnown,
}

/// What came of a change that was understood.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Changed {
    /// It is so now.
    Done,
    /// The rule has this number now, or had it before.
    Rule(RuleId),
    /// The rules have these numbers, in the order in which they were given.
    Rules(Vec<RuleId>),
    /// There is no such user, rule, ban or API key.
    Absent,
}
