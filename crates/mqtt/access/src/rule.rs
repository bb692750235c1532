//! ACL rules, which allow or deny actions on topics to clients.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::name::check_name;
use crate::{Error, Pattern, Subject};

/// One entry of the access control list. The order of rules is irrelevant: any matching deny wins over any allow.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(into = "Fields", try_from = "Fields")]
pub struct Rule {
    /// Whether the rule allows or denies.
    pub effect: Effect,
    /// The action that the rule applies to.
    pub action: Action,
    /// The clients that the rule applies to.
    pub who: Who,
    /// The topics that the rule applies to.
    pub pattern: Pattern,
}

/// A rule in the API and in the store. A prefix has a field of its own, so that `who` keeps the forms that released programs parse.
#[derive(Serialize, Deserialize)]
struct Fields {
    effect: Effect,
    action: Action,
    who: Who,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    prefix: bool,
    pattern: Pattern,
}

/// The number of a rule. It is assigned when the rule is added, and never reused.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct RuleId(pub u64);

/// The effect of a matching rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Effect {
    /// Allows the action, unless a deny also matches.
    Allow,
    /// Denies the action, regardless of other rules.
    Deny,
}

/// The action that a rule applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// Publishing messages, including a Will Message.
    Publish,
    /// Subscribing, and receiving stored or retained messages.
    Subscribe,
    /// Publishing and subscribing.
    All,
    /// Reading message history.
    History,
}

/// The clients that a rule applies to. The text form is `everybody`, `anonymous`, `user:NAME`, `client:ID`, `user-prefix:TEXT` or `client-prefix:TEXT`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum Who {
    /// Every client, anonymous ones included.
    Everybody,
    /// The clients of this user.
    User(String),
    /// Any client with this id. Clients choose their own ids, so without users, this restricts no one.
    Client(String),
    /// Clients without a user name.
    Anonymous,
    /// The clients of all users whose name starts with this text.
    UserPrefix(String),
    /// The clients whose id starts with this text.
    ClientPrefix(String),
}

impl Rule {
    /// The rule that closes a cluster with chats, in which only memberships are to grant access.
    /// It allows no messages: a subscription to `$chats/#` only asks for a user's own notices.
    pub fn closing() -> Self {
        Self {
            effect: Effect::Allow,
            action: Action::Subscribe,
            who: Who::Everybody,
            pattern: Pattern::try_from("$chats/#").expect("a fixed pattern"),
        }
    }

    /// Returns a test of whether another rule names all clients and all topics that this one does.
    /// It compares neither effects nor actions.
    pub fn is_within(&self) -> impl Fn(&Self) -> bool + use<> {
        // No rule has these names, so one that applies to them applies to all that they stand for.
        let (user, client) = match &self.who {
            Who::Everybody => (Some("\u{1}".to_owned()), "\u{2}".to_owned()),
            Who::Anonymous => (None, "\u{2}".to_owned()),
            Who::User(name) => (Some(name.clone()), "\u{2}".to_owned()),
            Who::UserPrefix(prefix) => (Some(format!("{prefix}\u{1}")), "\u{2}".to_owned()),
            Who::Client(id) => (Some("\u{1}".to_owned()), id.clone()),
            Who::ClientPrefix(prefix) => (Some("\u{1}".to_owned()), format!("{prefix}\u{2}")),
        };
        let subject = Subject {
            username: user.and_then(|it| it.try_into().ok()),
            ..Subject::anonymous(client.try_into().unwrap_or_default())
        };
        let filter = self.pattern.filled(&subject);
        move |wide| {
            let covers = |filter: &String| wide.pattern.covers(filter, &subject);
            wide.is_about(&subject) && filter.as_ref().is_some_and(covers)
        }
    }

    /// Whether the rule applies to this subject.
    pub(crate) fn is_about(&self, subject: &Subject) -> bool {
        match &self.who {
            Who::Everybody => true,
            Who::Anonymous => subject.username.is_none(),
            Who::User(name) => subject
                .username
                .as_ref()
                .is_some_and(|username| username.as_str() == name),
            Who::Client(id) => subject.client_id.as_str() == id,
            Who::UserPrefix(prefix) => subject
                .username
                .as_ref()
                .is_some_and(|username| username.starts_with(prefix)),
            Who::ClientPrefix(prefix) => subject.client_id.starts_with(prefix),
        }
    }
}

impl Who {
    /// Whether it matches names by prefix instead of exactly.
    pub const fn is_prefix(&self) -> bool {
        matches!(self, Self::UserPrefix(_) | Self::ClientPrefix(_))
    }
}

impl From<Rule> for Fields {
    fn from(rule: Rule) -> Self {
        Self {
            effect: rule.effect,
            action: rule.action,
            prefix: rule.who.is_prefix(),
            who: match rule.who {
                Who::UserPrefix(prefix) => Who::User(prefix),
                Who::ClientPrefix(prefix) => Who::Client(prefix),
                who => who,
            },
            pattern: rule.pattern,
        }
    }
}

impl TryFrom<Fields> for Rule {
    type Error = Error;

    fn try_from(fields: Fields) -> Result<Self, Error> {
        let who = match (fields.who, fields.prefix) {
            (Who::User(prefix), true) => Who::UserPrefix(prefix),
            (Who::Client(prefix), true) => Who::ClientPrefix(prefix),
            (Who::Everybody | Who::Anonymous, true) => return Err(Error::PrefixWithoutName),
            (who, _) => who,
        };
        Ok(Self {
            effect: fields.effect,
            action: fields.action,
            who,
            pattern: fields.pattern,
        })
    }
}

impl Action {
    /// Whether a rule with this action and `effect` applies to `asked`, which is not [`Action::All`].
    ///
    /// Only an allow of `history` grants history: otherwise, enabling history would show removed members what they missed. A deny of
    /// subscribing denies it too.
    pub fn includes(self, effect: Effect, asked: Self) -> bool {
        match (self, asked) {
            (Self::All | Self::Subscribe, Self::History) => effect == Effect::Deny,
            _ => self == Self::All || self == asked,
        }
    }
}

/// The form of a line in a file of rules.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} {} {} {}",
            self.effect, self.action, self.who, self.pattern
        )
    }
}

impl fmt::Display for RuleId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for Who {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Everybody => f.write_str("everybody"),
            Self::Anonymous => f.write_str("anonymous"),
            Self::User(name) => write!(f, "user:{name}"),
            Self::Client(id) => write!(f, "client:{id}"),
            Self::UserPrefix(prefix) => write!(f, "user-prefix:{prefix}"),
            Self::ClientPrefix(prefix) => write!(f, "client-prefix:{prefix}"),
        }
    }
}

impl FromStr for Who {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let named = |name: &str| check_name(name).map(|()| name.to_owned());
        let (kind, name) = text.split_once(':').unzip();
        match (kind.unwrap_or(text).to_ascii_lowercase().as_str(), name) {
            ("everybody", None) => Ok(Self::Everybody),
            ("anonymous", None) => Ok(Self::Anonymous),
            ("user", Some(name)) => Ok(Self::User(named(name)?)),
            ("client", Some(id)) => Ok(Self::Client(named(id)?)),
            ("user-prefix", Some(prefix)) => Ok(Self::UserPrefix(named(prefix)?)),
            ("client-prefix", Some(prefix)) => Ok(Self::ClientPrefix(named(prefix)?)),
            _ => Err(Error::Who(text.to_owned())),
        }
    }
}

impl From<Who> for String {
    fn from(who: Who) -> Self {
        who.to_string()
    }
}

impl TryFrom<String> for Who {
    type Error = Error;

    fn try_from(text: String) -> Result<Self, Error> {
        text.parse()
    }
}

impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Allow => "allow",
            Self::Deny => "deny",
        })
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Publish => "publish",
            Self::Subscribe => "subscribe",
            Self::All => "all",
            Self::History => "history",
        })
    }
}
