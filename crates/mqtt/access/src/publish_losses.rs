//! Finds the topics to which a client could no longer publish after a change of the ACL rules.
//!
//! A node does not record where its clients publish, so it compares their permissions.

use std::collections::BTreeMap;

use crate::policy::RuleSet;
use crate::{Action, Effect, Modes, Policy, Rule, RuleId, Subject};

/// The difference between two policies, as far as it can take a topic away from a publisher.
#[derive(Debug)]
pub struct PublishLosses<'a> {
    now: &'a Policy,
    then: &'a Policy,
    /// The allow rules that are removed, and the deny rules that are added.
    changes: Vec<&'a Rule>,
    /// The same as allow rules, which spare most clients the search of `changes`.
    concerned: RuleSet,
    /// The present allow rules as deny rules, because only those are tested for an overlap.
    granted: RuleSet,
}

impl<'a> PublishLosses<'a> {
    /// Compares the present policy with the one that would follow it.
    pub fn between(now: &'a Policy, then: &'a Policy) -> Self {
        let of = |policy: &'a Policy, effect| {
            policy.tables().rules().iter().filter(move |(_, rule)| {
                rule.effect == effect && rule.action.includes(effect, Action::Publish)
            })
        };
        let lacks = |policy: &Policy, id| !policy.tables().rules().contains_key(id);
        let removed = of(now, Effect::Allow).filter(|it| lacks(then, it.0));
        let added = of(then, Effect::Deny).filter(|it| lacks(now, it.0));
        let changes = Vec::from_iter(removed.chain(added));
        Self {
            now,
            then,
            concerned: compiled_as(Effect::Allow, changes.iter().copied()),
            granted: compiled_as(Effect::Deny, of(now, Effect::Allow)),
            changes: changes.into_iter().map(|it| it.1).collect(),
        }
    }

    /// A filter of topics that the subject would lose. `memberships` are the filters to which it may
    /// publish as a member.
    pub fn first<'m>(
        &self,
        subject: &Subject,
        memberships: impl Iterator<Item = &'m str> + Clone,
    ) -> Option<String> {
        if self.now.is_open() && self.is_denied_afterwards(subject, "#") {
            return Some("#".to_owned());
        }
        if subject.is_superuser || !self.concerned.has_allow(subject, Action::Publish) {
            return None;
        }
        let changes = self.changes.iter().filter(|it| it.is_about(subject));
        let mut filters = changes.filter_map(|it| Some((it, it.pattern.filled(subject)?)));
        let is_lost = |(rule, filter): &(&&Rule, String)| match rule.effect {
            Effect::Allow => {
                self.is_denied_afterwards(subject, filter)
                    && !memberships.clone().any(|it| it == filter)
            }
            Effect::Deny => {
                let own = subject.own_rules.iter().flat_map(|it| &it.rules);
                let own = own.filter(|it| {
                    it.effect == Effect::Allow && it.action.includes(it.effect, Action::Publish)
                });
                let meets = |granted: &str| rule.pattern.overlaps(granted, subject);
                self.now.undenied(subject, Action::Publish, &sample(filter)) != Modes::NONE
                    && (self.is_denied_afterwards(subject, filter)
                        || self
                            .granted
                            .verdict(subject, Action::Publish, filter)
                            .is_some()
                        || own
                            .filter_map(|it| it.pattern.filled(subject))
                            .any(|it| meets(&it))
                        || memberships.clone().any(meets))
            }
        };
        filters.find(is_lost).map(|it| it.1)
    }

    fn is_denied_afterwards(&self, subject: &Subject, filter: &str) -> bool {
        let modes = |policy: &Policy| policy.publish_modes(subject, &sample(filter));
        modes(self.now) - modes(self.then) != Modes::NONE
    }
}

/// A topic of the filter that no narrower pattern matches, because no pattern has a null character.
fn sample(filter: &str) -> String {
    filter.replace('+', "\0").replace('#', "\0/\0")
}

fn compiled_as<'a>(effect: Effect, rules: impl Iterator<Item = (&'a RuleId, &'a Rule)>) -> RuleSet {
    let with_effect = |(id, rule): (&RuleId, &Rule)| {
        let rule = rule.clone();
        (*id, Rule { effect, ..rule })
    };
    RuleSet::new(&BTreeMap::from_iter(rules.map(with_effect)))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use magpie_codec::Text;

    use super::*;

    fn rules(text: &str) -> Vec<Rule> {
        let rule = |line: &str| {
            let [effect, action, who, pattern] = Vec::from_iter(line.split(' '))[..] else {
                panic!("{line}");
            };
            let fields = [
                ("effect", effect),
                ("action", action),
                ("who", who),
                ("pattern", pattern),
            ];
            serde_json::from_value(fields.into_iter().collect()).unwrap()
        };
        text.split_terminator(", ").map(rule).collect()
    }

    #[test]
    fn a_publisher_loses_what_a_change_takes_from_its_permission() {
        let both = "allow publish everybody a/%u/#, allow all user:ann b/+";
        let cases = [
            (both, &[1][..], "", Some("a/ann/#")),
            (both, &[2], "allow publish user:ann b/1", Some("b/+")),
            (both, &[2], "allow publish everybody b/#", None),
            (both, &[], "deny publish everybody +/+/x", Some("+/+/x")),
            (both, &[], "deny all user:ann chat/+", Some("chat/+")),
            (both, &[], "deny publish everybody a/bob/#", None),
            (both, &[], "deny publish user:bob #", None),
            (both, &[], "deny subscribe everybody #", None),
            ("", &[], "allow publish everybody a/#", Some("#")),
            ("", &[], "allow publish user:ann #", None),
        ];
        let ann = Subject::user(Text::from_static("ann"), Text::from_static("ann"));
        for (before, removed, added, expected) in cases {
            let change = |policy: &Policy, added, removed: &[u64]| {
                let removed = Vec::from_iter(removed.iter().copied().map(RuleId));
                policy.followed_by(policy.tables().with_rules(rules(added), &removed).unwrap())
            };
            let now = change(&Policy::default(), before, &[]);
            let then = change(&now, added, removed);
            let lost = PublishLosses::between(&now, &then).first(&ann, ["chat/1"].into_iter());
            assert_eq!(lost.as_deref(), expected, "{removed:?} {added}");
        }
    }

    #[test]
    fn a_wide_rule_reaches_the_clients_and_topics_of_a_narrow_one() {
        for (pair, expected) in [
            ("everybody inbox/#, everybody inbox/%u/#", true),
            ("everybody inbox/%u/#, everybody inbox/#", false),
            ("everybody inbox/%u/#, user:ann inbox/ann/x", true),
            ("everybody inbox/%u/#, everybody inbox/%c/#", false),
            ("user-prefix:a inbox/+, user-prefix:an inbox/%u", true),
            ("user:ann inbox/+, user-prefix:ann inbox/%u", false),
            ("user:ann #, everybody a", false),
            ("everybody #, everybody $chats/#", false),
        ] {
            let text = format!("allow all {}", pair.replace(", ", ", allow all "));
            let [wide, narrow] = &rules(&text)[..] else {
                panic!("{pair}");
            };
            assert_eq!(narrow.is_within()(wide), expected, "{pair}");
        }
    }
}
