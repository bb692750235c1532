//! The policy: users, ACL rules and bans, compiled for the checks that every connection makes.

mod rule_set;
mod trie;

#[cfg(test)]
mod tests;

use core::net::IpAddr;
use std::sync::Arc;

use magpie_codec::QoS;

use crate::own_rules::Operation;
use crate::{
    Action, Ban, BanTarget, Effect, KeyHash, Modes, Network, OwnRules, Period, Rule, RuleId,
    Snapshot, Subject, Tables, User,
};
pub(crate) use rule_set::RuleSet;

/// An immutable view of users, ACL rules and bans, shared by all connections of a node.
#[derive(Debug, Default)]
pub struct Policy {
    tables: Snapshot,
    rules: Arc<RuleSet>,
}

/// Whether a filter, or a topic, is for client events. These need an ACL rule that allows them, even in a cluster without rules.
pub fn needs_a_rule(filter: &str) -> bool {
    filter == "$events" || filter.starts_with("$events/")
}

impl Policy {
    /// Compiles the tables.
    pub fn new(tables: &Tables) -> Self {
        Self::default().followed_by(tables.snapshot())
    }

    /// Returns the policy for newer tables. The rules are recompiled only if they have changed.
    pub fn followed_by(&self, tables: Snapshot) -> Self {
        let is_same = Arc::ptr_eq(&tables.rules, &self.tables.rules)
            || tables.rules_revision == self.tables.rules_revision;
        let rules = match is_same {
            true => Arc::clone(&self.rules),
            false => Arc::new(RuleSet::new(&tables.rules)),
        };
        Self { tables, rules }
    }

    /// The tables that were compiled.
    pub const fn tables(&self) -> &Snapshot {
        &self.tables
    }

    /// Grows with every change of users, rules or bans.
    pub const fn revision(&self) -> u64 {
        self.tables.revision
    }

    /// Grows with every change of the rules. The result of an ACL check can be cached while this does not change.
    pub const fn rules_revision(&self) -> u64 {
        self.tables.rules_revision
    }

    /// Whether the cluster has no ACL rules. A client without rules of its own may then do everything.
    pub fn is_open(&self) -> bool {
        self.tables.rules.is_empty()
    }

    /// Whether any user exists.
    pub const fn has_users(&self) -> bool {
        self.tables.user_count() > 0
    }

    /// The user with exactly this name.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.tables.user(name)
    }

    /// Finds a ban of this client, authenticated user or address that is in effect at `now_ms` (milliseconds since 1970).
    #[must_use]
    pub fn ban_of(
        &self,
        client_id: &str,
        username: Option<&str>,
        address: IpAddr,
        now_ms: u64,
    ) -> Option<&Ban> {
        self.name_ban(client_id, username, now_ms)
            .or_else(|| self.address_ban(address, now_ms))
    }

    /// Finds a ban of this client or user that is in effect at `now_ms`.
    pub fn name_ban(&self, client_id: &str, username: Option<&str>, now_ms: u64) -> Option<&Ban> {
        if self.tables.ban_count() == 0 {
            return None;
        }
        let user = username.map(|name| BanTarget::User(name.to_owned()));
        self.ban(&BanTarget::Client(client_id.to_owned()), now_ms)
            .or_else(|| self.ban(&user?, now_ms))
    }

    /// Finds a ban of this address, or of a network that contains it, that is in effect at `now_ms`. This check can run before CONNECT.
    pub fn address_ban(&self, address: IpAddr, now_ms: u64) -> Option<&Ban> {
        if self.tables.ban_count() == 0 {
            return None;
        }
        let address = address.to_canonical();
        self.ban(&BanTarget::Address(address), now_ms).or_else(|| {
            let kinds = self.tables.networks.keys();
            kinds
                .filter(|(is_v4, _)| *is_v4 == address.is_ipv4())
                .filter_map(|(_, bits)| Network::of(address, *bits))
                .find_map(|network| self.ban(&BanTarget::Network(network), now_ms))
        })
    }

    /// Finds a ban of this public key that is in effect at `now_ms`.
    pub fn key_ban(&self, key: KeyHash, now_ms: u64) -> Option<&Ban> {
        self.ban(&BanTarget::Key(key), now_ms)
    }

    /// Whether a token of this user with this `iat` is revoked at `now_ms`.
    #[must_use]
    pub fn is_revoked(&self, user: &str, issued_s: Option<u64>, now_ms: u64) -> bool {
        let revocation = self.tables.revocation(user);
        revocation.is_some_and(|it| it.refuses(issued_s, now_ms))
    }

    fn ban(&self, target: &BanTarget, now_ms: u64) -> Option<&Ban> {
        let ban = self.tables.bans.get(target)?;
        ban.holds(now_ms).then_some(ban)
    }

    /// The QoS levels and RETAIN flags with which the subject may publish to this Topic Name.
    pub fn publish_modes(&self, subject: &Subject, topic: &str) -> Modes {
        self.allowed(subject, Operation::Publish, topic)
    }

    /// Whether the subject may publish to this Topic Name with every QoS and RETAIN flag.
    #[must_use]
    pub fn may_publish(&self, subject: &Subject, topic: &str) -> bool {
        self.publish_modes(subject, topic) == Modes::ALL
    }

    /// Whether the subject may subscribe with this Topic Filter at this QoS. For `$share/name/filter` the caller passes `filter`.
    ///
    /// One allow pattern must cover the whole filter and no deny pattern may overlap it, so deliveries need no check.
    #[must_use]
    pub fn may_subscribe_at(&self, subject: &Subject, filter: &str, qos: QoS) -> bool {
        let allowed = self.allowed(subject, Operation::Subscribe, filter);
        allowed.contains(qos, false)
    }

    /// Whether the subject [may subscribe](Self::may_subscribe_at) with this Topic Filter at every QoS.
    #[must_use]
    pub fn may_subscribe(&self, subject: &Subject, filter: &str) -> bool {
        self.allowed(subject, Operation::Subscribe, filter) == Modes::ALL
    }

    /// Whether this Topic Filter is refused whatever credentials the subject brings: a rule denies it, or the subject is a user with a password
    /// and no rule allows it. Other clients may bring rules of their own.
    pub fn never_lets_subscribe(&self, subject: &Subject, filter: &str) -> bool {
        let is_known = || {
            let name = subject.username.as_deref();
            let user = name.and_then(|name| self.user(name));
            user.is_some_and(|user| user.password.is_some())
        };
        !self.may_subscribe(subject, filter)
            && (is_known()
                || self.rules.verdict(subject, Action::Subscribe, filter) == Some(Effect::Deny))
    }

    /// Whether an unacknowledged message with this Topic Name may be redelivered to the subject: it may still receive the topic at QoS 1
    /// or 2.
    #[must_use]
    pub fn may_read(&self, subject: &Subject, topic: &str) -> bool {
        let allowed = self.allowed(subject, Operation::Read, topic);
        allowed - Modes::with_qos(QoS::AtMostOnce) != Modes::NONE
    }

    /// The periods of history that the subject may read of a Topic Name, or of all topics of a Topic Filter. Empty if it may read none.
    ///
    /// A cluster without rules allows it, like everything else, to clients without rules of their own.
    pub fn history_periods(&self, subject: &Subject, filter: &str) -> Vec<Period> {
        if self.allowed(subject, Operation::History, filter) == Modes::NONE {
            return Vec::new();
        }
        let is_limited = |own: &&Arc<OwnRules>| {
            !subject.is_superuser
                && (own.is_exhaustive
                    || self
                        .rules
                        .verdict(subject, Action::History, filter)
                        .is_none())
        };
        let Some(own) = subject.own_rules.as_ref().filter(is_limited) else {
            return vec![Period::ALWAYS];
        };
        // No deny matches, so these are allows.
        let matching = own
            .rules
            .iter()
            .filter(|rule| rule.matches(subject, Operation::History, filter));
        matching.map(|rule| rule.period).collect()
    }

    /// The modes of an action that neither the cluster's rules nor the subject's own deny. A permission from elsewhere, such as a topic membership,
    /// applies in these modes.
    pub fn undenied(&self, subject: &Subject, action: Action, filter: &str) -> Modes {
        if subject.is_superuser {
            return Modes::ALL;
        }
        if self.rules.verdict(subject, action, filter) == Some(Effect::Deny) {
            return Modes::NONE;
        }
        let operation = match action {
            Action::Publish => Operation::Publish,
            Action::Subscribe | Action::All => Operation::Subscribe,
            Action::History => Operation::History,
        };
        let own = subject.own_rules.as_ref();
        Modes::ALL
            - own.map_or(Modes::NONE, |own| {
                own.modes(Effect::Deny, subject, operation, filter)
            })
    }

    /// Whether a deny rule keeps the subject from subscribing at any QoS, even as a member.
    #[must_use]
    pub fn hides(&self, subject: &Subject, filter: &str) -> bool {
        self.undenied(subject, Action::Subscribe, filter) == Modes::NONE
    }

    /// Whether [`undenied`](Self::undenied) and [`history_periods`](Self::history_periods) may
    /// differ for the subject under another policy. The cost does not depend on the topics.
    #[must_use]
    pub fn may_differ_in_chats(&self, other: &Self, subject: &Subject) -> bool {
        let terms = |it: &Self| (it.is_open(), it.rules.chat_digest(subject));
        !subject.is_superuser && terms(self) != terms(other)
    }

    /// Whether a rule that names the subject's user or client id denies it a subscription with this Topic Filter.
    pub fn denies_by_name(&self, subject: &Subject, filter: &str) -> bool {
        !subject.is_superuser && self.rules.denies_by_name(subject, filter)
    }

    /// The rules of the cluster that decide whether a subject may perform an action on a topic or filter: those that deny it, or else
    /// those that allow it.
    pub fn settling(
        &self,
        subject: &Subject,
        action: Action,
        filter: &str,
    ) -> Vec<(RuleId, &Rule)> {
        let rules = self.tables.rules.iter().map(|(id, rule)| (*id, rule));
        let about = rules.filter(|(_, rule)| {
            rule.action.includes(rule.effect, action) && rule.is_about(subject)
        });
        let (allowing, denying): (Vec<_>, Vec<_>) =
            about.partition(|(_, rule)| rule.effect == Effect::Allow);
        let forbids = |(_, rule): &(RuleId, &Rule)| rule.pattern.overlaps(filter, subject);
        let forbidding: Vec<_> = denying.into_iter().filter(forbids).collect();
        if !forbidding.is_empty() {
            return forbidding;
        }
        let allows = |(_, rule): &(RuleId, &Rule)| rule.pattern.covers(filter, subject);
        allowing.into_iter().filter(allows).collect()
    }

    fn allowed(&self, subject: &Subject, operation: Operation, filter: &str) -> Modes {
        if subject.is_superuser {
            return Modes::ALL;
        }
        let verdict = || self.rules.verdict(subject, operation.action(), filter);
        let Some(own) = &subject.own_rules else {
            let is_allowed = match self.is_open() {
                true => !needs_a_rule(filter),
                false => verdict() == Some(Effect::Allow),
            };
            return if is_allowed { Modes::ALL } else { Modes::NONE };
        };
        let modes = |effect| own.modes(effect, subject, operation, filter);
        let allowed = match verdict() {
            Some(Effect::Deny) => return Modes::NONE,
            Some(Effect::Allow) if !own.is_exhaustive => Modes::ALL,
            Some(Effect::Allow) | None => modes(Effect::Allow),
        };
        allowed - modes(Effect::Deny)
    }
}
