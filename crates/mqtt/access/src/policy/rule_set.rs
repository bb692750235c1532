//! The ACL rules, grouped into one trie per subject that they apply to.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use foldhash::fast::RandomState;
use hashbrown::HashMap;

use super::trie::{Effects, Trie};
use crate::{Action, Effect, Rule, RuleId, Subject, Who};

/// All ACL rules of the cluster, indexed so that a subject is checked only against the rules that apply to it.
#[derive(Debug, Default)]
pub(crate) struct RuleSet {
    everybody: Trie,
    anonymous: Trie,
    users: HashMap<Box<str>, Trie, RandomState>,
    clients: HashMap<Box<str>, Trie, RandomState>,
    user_prefixes: Prefixes,
    client_prefixes: Prefixes,
}

/// The rules for prefixes of names. A name costs one lookup per distinct length, however many prefixes there are.
#[derive(Debug, Default)]
struct Prefixes {
    tries: HashMap<Box<str>, Trie, RandomState>,
    lengths: BTreeSet<usize>,
}

impl RuleSet {
    pub(crate) fn new(rules: &BTreeMap<RuleId, Rule>) -> Self {
        let mut set = Self::default();
        for rule in rules.values() {
            let trie = match &rule.who {
                Who::Everybody => &mut set.everybody,
                Who::Anonymous => &mut set.anonymous,
                Who::User(name) => set.users.entry_ref(&**name).or_default(),
                Who::Client(id) => set.clients.entry_ref(&**id).or_default(),
                Who::UserPrefix(prefix) => set.user_prefixes.entry(prefix),
                Who::ClientPrefix(prefix) => set.client_prefixes.entry(prefix),
            };
            trie.insert(&rule.pattern, Effects::of_rule(rule.effect, rule.action));
            if rule.effect == Effect::Deny || rule.action == Action::History {
                let terms = (&rule.pattern, rule.effect, rule.action);
                let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(terms);
                trie.chat_digest = trie.chat_digest.wrapping_add(hash);
            }
        }
        set
    }

    /// A digest of the subject's rules that deny something or allow history.
    pub(super) fn chat_digest(&self, subject: &Subject) -> u64 {
        let digests = self.about(subject).map(|it| it.chat_digest);
        digests.fold(0, u64::wrapping_add)
    }

    /// The effect of the matching rules on `action`, which is not `all`; `None` if none matches.
    pub(crate) fn verdict(
        &self,
        subject: &Subject,
        action: Action,
        filter: &str,
    ) -> Option<Effect> {
        let allow = Effects::of(Effect::Allow, action);
        let deny = Effects::of(Effect::Deny, action);
        let is_exact = !filter.bytes().any(|byte| matches!(byte, b'+' | b'#'));
        let mut is_allowed = false;
        for trie in self.about(subject) {
            // For a filter without wildcards, covering and overlapping are the same, so one walk finds both.
            let asked = if is_exact { allow | deny } else { allow };
            let found = trie.covering(filter, subject, asked, deny);
            let is_denied = found.has(deny) || (!is_exact && trie.overlaps(filter, subject, deny));
            if is_denied {
                return Some(Effect::Deny);
            }
            is_allowed |= found.has(allow);
        }
        is_allowed.then_some(Effect::Allow)
    }

    /// Whether a rule about the subject allows `action`, whatever the topic.
    pub(crate) fn has_allow(&self, subject: &Subject, action: Action) -> bool {
        let allow = Effects::of(Effect::Allow, action);
        self.about(subject).any(|trie| trie.has(allow))
    }

    pub(super) fn denies_by_name(&self, subject: &Subject, filter: &str) -> bool {
        let by_name = subject
            .username
            .as_deref()
            .and_then(|name| self.users.get(name));
        let mut named = by_name
            .into_iter()
            .chain(self.clients.get(subject.client_id.as_str()));
        named.any(|trie| {
            trie.overlaps(
                filter,
                subject,
                Effects::of(Effect::Deny, Action::Subscribe),
            )
        })
    }

    fn about(&self, subject: &Subject) -> impl Iterator<Item = &Trie> {
        let by_name = match &subject.username {
            Some(name) => self.users.get(name.as_str()),
            None => Some(&self.anonymous),
        };
        let by_client = self.clients.get(subject.client_id.as_str());
        // No prefix is empty, so none matches an anonymous client.
        let username = subject.username.as_deref().unwrap_or_default();
        [Some(&self.everybody), by_name, by_client]
            .into_iter()
            .flatten()
            .chain(self.user_prefixes.matching(username))
            .chain(self.client_prefixes.matching(&subject.client_id))
    }
}

impl Prefixes {
    fn entry(&mut self, prefix: &str) -> &mut Trie {
        self.lengths.insert(prefix.len());
        self.tries.entry_ref(prefix).or_default()
    }

    fn matching(&self, name: &str) -> impl Iterator<Item = &Trie> {
        let lengths = self.lengths.iter().take_while(|it| **it <= name.len());
        lengths.filter_map(|length| self.tries.get(name.get(..*length)?))
    }
}
