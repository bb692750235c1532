//! The access control tables, which operators edit and which are replicated to every node.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use crate::ban::REASON_BYTES_MAX;
use crate::name::check_name;
use crate::revocation::{Revocations, Timeline};
use crate::shards::Shards;
use crate::{ApiKey, Ban, BanTarget, Change, Changed, Error, Key, Rule, RuleId, User, UserIs};

/// The maximum number of users in a cluster. A further one is refused with [`Error::Full`].
pub const USERS_MAX: usize = 1_000_000;
/// The maximum number of ACL rules in a cluster. A change that would exceed it adds none.
pub const RULES_MAX: usize = 10_000;
/// The maximum number of bans in a cluster. At the limit, existing ones can still be changed.
pub const BANS_MAX: usize = 100_000;

/// Users, rules, bans, revocations and API keys. Equal on all nodes that applied the same changes.
#[derive(Debug, Default)]
pub struct Tables {
    pub(crate) now: Snapshot,
    /// The most recently assigned rule number.
    pub(crate) last_rule: RuleId,
    /// The temporary bans, ordered by expiry.
    ban_ends: BTreeSet<(u64, BanTarget)>,
    pub(crate) revocation_times: Timeline,
}

/// An immutable view of the tables at one point in time. It is cheap to take.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    pub(crate) users: Shards<String, Arc<User>>,
    pub(crate) rules: Arc<BTreeMap<RuleId, Rule>>,
    pub(crate) bans: Shards<BanTarget, Ban>,
    pub(crate) revocations: Revocations,
    /// Every token needs at least this `iat`; 0 until an open-ended revocation has ended.
    pub(crate) lowest_iat_s: u64,
    /// The number of banned networks per address family and prefix length.
    pub(crate) networks: Arc<BTreeMap<(bool, u8), usize>>,
    pub(crate) api_keys: Arc<BTreeMap<String, Arc<ApiKey>>>,
    pub(crate) revision: u64,
    pub(crate) rules_revision: u64,
}

impl Tables {
    /// The number of changes that have modified the tables.
    pub const fn revision(&self) -> u64 {
        self.now.revision
    }

    /// The numbers of users, rules, and bans and revocations together.
    pub fn counts(&self) -> (usize, usize, usize) {
        let now = &self.now;
        let lockouts = now.ban_count() + now.revocation_count();
        (now.user_count(), now.rules.len(), lockouts)
    }

    /// Takes a snapshot of the current tables.
    pub fn snapshot(&self) -> Snapshot {
        self.now.clone()
    }

    /// Applies a change, and adds the keys of the modified rows to `touched`.
    ///
    /// # Errors
    /// The change is invalid or exceeds a limit. The tables are then unchanged.
    pub fn apply(&mut self, change: Change, touched: &mut Vec<Key>) -> Result<Changed, Error> {
        let before = touched.len();
        let changed = match change {
            Change::SetUser { name, user, expect } => self.set_user(name, user, expect, touched),
            Change::SetPassword {
                name,
                password,
                scram,
            } => self.edit_user(name, touched, |user| {
                user.password = Some(password);
                user.scram = scram;
            }),
            Change::RenewPassword {
                name,
                was,
                password,
            } => self.edit_user(name, touched, |user| {
                if user.password == Some(was) {
                    user.password = Some(password);
                }
            }),
            Change::SetSuperuser { name, is_superuser } => {
                self.edit_user(name, touched, |user| user.is_superuser = is_superuser)
            }
            Change::SetLimits { name, limits } => {
                self.edit_user(name, touched, |user| user.limits = limits)
            }
            Change::RemoveUser { name } => Ok(match self.now.users.remove(&name) {
                Some(_) => done(touched, Key::User(name)),
                None => Changed::Absent,
            }),
            Change::AddRule { rule } => {
                let numbers = self.add_rules(&[rule], touched);
                numbers.map(|numbers| Changed::Rule(numbers[0]))
            }
            Change::AddRules { rules } => self.add_rules(&rules, touched).map(Changed::Rules),
            Change::ReplaceRules { rules, remove } => self.replace_rules(&rules, &remove, touched),
            Change::ReplaceRule { id, .. } if !self.now.rules.contains_key(&id) => {
                Ok(Changed::Absent)
            }
            Change::ReplaceRule { id, rule } => self.replace_rules(&[rule], &[id], touched),
            Change::RemoveRuleUnlessLast { id } if self.now.rules.keys().eq([&id]) => {
                Err(Error::NoRules)
            }
            Change::RemoveRule { id } | Change::RemoveRuleUnlessLast { id } => {
                Ok(self.remove_rule(id, touched))
            }
            Change::AddBan {
                target,
                ban,
                now_ms,
            } => self.add_ban(target, ban, now_ms, touched),
            Change::RemoveBan { target, now_ms } => {
                let removed = match self.drop_ban(&target) {
                    true => done(touched, Key::Ban(target)),
                    false => Changed::Absent,
                };
                self.drop_ended_bans(now_ms, touched);
                Ok(removed)
            }
            Change::AddApiKey { key } => self.add_api_key(key, touched),
            Change::SetApiKey { key } => self.set_api_key(key, touched),
            Change::RemoveApiKey { name } => Ok(self.remove_api_key(name, touched)),
            Change::RevokeTokens { user, revocation } => {
                self.revoke_tokens(&user, revocation, touched)
            }
            Change::EndRevocations {
                now_ms,
                expired_before_s,
            } => {
                self.end_revocations(now_ms, expired_before_s, touched);
                Ok(Changed::Done)
            }
            Change::LiftRevocation { user } => Ok(self.lift_revocation(&user, touched)),
            Change::LiftLowestIat => {
                self.set_lowest_iat(0, touched);
                Ok(Changed::Done)
            }
            Change::EraseRevokedName { user } => {
                self.erase_revoked_name(&user, touched);
                Ok(Changed::Done)
            }
            Change::TidyRevocations {
                revision,
                earlier_ms,
                later_ms,
            } => {
                if revision == self.now.revision {
                    self.tidy_revocations(earlier_ms, later_ms, touched);
                }
                Ok(Changed::Done)
            }
        };
        if touched.len() > before {
            self.now.revision += 1;
            touched.push(Key::Counters);
        }
        changed
    }

    fn set_user(
        &mut self,
        name: String,
        user: User,
        expect: UserIs,
        touched: &mut Vec<Key>,
    ) -> Result<Changed, Error> {
        check_name(&name)?;
        user.check()?;
        match self.now.users.get(&name) {
            // An identical user, including the salt, means a retry after a lost response.
            Some(known) if **known == user => return Ok(Changed::Done),
            Some(_) if expect == UserIs::New => return Err(Error::UserExists),
            None if self.now.users.len() >= USERS_MAX => {
                return Err(Error::Full(USERS_MAX, "users"));
            }
            _ => {}
        }
        self.now.users.insert(name.clone(), Arc::new(user));
        Ok(done(touched, Key::User(name)))
    }

    fn edit_user(
        &mut self,
        name: String,
        touched: &mut Vec<Key>,
        edit: impl FnOnce(&mut User),
    ) -> Result<Changed, Error> {
        let Some(known) = self.now.users.get(&name) else {
            return Ok(Changed::Absent);
        };
        let mut user = User::clone(known);
        edit(&mut user);
        user.check()?;
        if user == **known {
            return Ok(Changed::Done);
        }
        self.now.users.insert(name.clone(), Arc::new(user));
        Ok(done(touched, Key::User(name)))
    }

    /// Adds all rules or none. A rule that already exists is not added again.
    fn add_rules(&mut self, rules: &[Rule], touched: &mut Vec<Key>) -> Result<Vec<RuleId>, Error> {
        let there = self.now.rules.iter();
        let mut known: HashMap<&Rule, RuleId> = there.map(|(id, rule)| (rule, *id)).collect();
        let mut last = self.last_rule;
        let mut new = Vec::new();
        let rules = rules.iter().map(|rule| {
            *known.entry(rule).or_insert_with(|| {
                last.0 += 1;
                new.push((last, rule.clone()));
                last
            })
        });
        let numbers = rules.collect();
        if new.is_empty() {
            return Ok(numbers);
        }
        if self.now.rules.len() + new.len() > RULES_MAX {
            return Err(Error::Full(RULES_MAX, "rules"));
        }
        self.last_rule = last;
        self.now.rules_revision += 1;
        touched.extend(new.iter().map(|(id, _)| Key::Rule(*id)));
        Arc::make_mut(&mut self.now.rules).extend(new);
        Ok(numbers)
    }

    fn replace_rules(
        &mut self,
        rules: &[Rule],
        remove: &[RuleId],
        touched: &mut Vec<Key>,
    ) -> Result<Changed, Error> {
        if rules.is_empty() {
            return Err(Error::NoRules);
        }
        // The limit is checked on a copy, so that a refusal removes nothing.
        self.now.with_rules(rules.iter().cloned(), remove)?;
        for id in remove {
            self.remove_rule(*id, touched);
        }
        self.add_rules(rules, touched).map(|_| Changed::Done)
    }

    fn remove_rule(&mut self, id: RuleId, touched: &mut Vec<Key>) -> Changed {
        if !self.now.rules.contains_key(&id) {
            // Numbers are never reused, so an assigned number without a rule belongs to a removed one. Removing it again succeeds.
            return match RuleId(1) <= id && id <= self.last_rule {
                true => Changed::Done,
                false => Changed::Absent,
            };
        }
        Arc::make_mut(&mut self.now.rules).remove(&id);
        self.now.rules_revision += 1;
        done(touched, Key::Rule(id))
    }

    fn add_ban(
        &mut self,
        target: BanTarget,
        ban: Ban,
        now_ms: u64,
        touched: &mut Vec<Key>,
    ) -> Result<Changed, Error> {
        target.check()?;
        if ban.reason.len() > REASON_BYTES_MAX {
            return Err(Error::Reason);
        }
        self.drop_ended_bans(now_ms, touched);
        if !ban.holds(now_ms) {
            // The new ban has already expired, so it only removes the ban that it replaces.
            if self.drop_ban(&target) {
                touched.push(Key::Ban(target));
            }
            return Ok(Changed::Done);
        }
        match self.now.bans.get(&target) {
            Some(known) if *known == ban => return Ok(Changed::Done),
            None if self.now.bans.len() >= BANS_MAX => return Err(Error::Full(BANS_MAX, "bans")),
            _ => {}
        }
        self.drop_ban(&target);
        self.put_ban(target.clone(), ban);
        Ok(done(touched, Key::Ban(target)))
    }

    fn drop_ended_bans(&mut self, now_ms: u64, touched: &mut Vec<Key>) {
        while let Some((until_ms, target)) = self.ban_ends.first()
            && *until_ms <= now_ms
        {
            let target = target.clone();
            self.drop_ban(&target);
            touched.push(Key::Ban(target));
        }
    }

    pub(crate) fn put_ban(&mut self, target: BanTarget, ban: Ban) {
        if let Some(until_ms) = ban.until_ms {
            self.ban_ends.insert((until_ms, target.clone()));
        }
        if let BanTarget::Network(network) = &target {
            let networks = Arc::make_mut(&mut self.now.networks);
            *networks
                .entry((network.is_v4(), network.bits()))
                .or_default() += 1;
        }
        self.now.bans.insert(target, ban);
    }

    fn drop_ban(&mut self, target: &BanTarget) -> bool {
        let Some(ban) = self.now.bans.remove(target) else {
            return false;
        };
        if let Some(until_ms) = ban.until_ms {
            self.ban_ends.remove(&(until_ms, target.clone()));
        }
        if let BanTarget::Network(network) = target {
            let networks = Arc::make_mut(&mut self.now.networks);
            let kind = (network.is_v4(), network.bits());
            let count = networks.get_mut(&kind);
            let count = count.expect("counted when the ban was put");
            *count -= 1;
            if *count == 0 {
                networks.remove(&kind);
            }
        }
        true
    }
}

impl Snapshot {
    /// The revision of the tables when the snapshot was taken.
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// How many users there are.
    pub const fn user_count(&self) -> usize {
        self.users.len()
    }

    /// The number of bans, including expired ones that have not been removed yet.
    pub const fn ban_count(&self) -> usize {
        self.bans.len()
    }

    /// The user with exactly this name.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name).map(|user| &**user)
    }

    /// All users, in arbitrary order.
    pub fn users(&self) -> impl Iterator<Item = (&String, &Arc<User>)> {
        self.users.iter()
    }

    /// Returns up to `limit` users that follow `after`, ordered by name.
    pub fn users_after(&self, after: Option<&str>, limit: usize) -> Vec<(&str, &User)> {
        let after = after.map(str::to_owned);
        let page = self.users.page(after.as_ref(), limit);
        page.into_iter()
            .map(|(name, user)| (name.as_str(), &**user))
            .collect()
    }

    /// The rules by number.
    pub fn rules(&self) -> &BTreeMap<RuleId, Rule> {
        &self.rules
    }

    /// The tables as they would be with the rules in `added`, and without those in `removed`.
    ///
    /// # Errors
    /// The result would exceed the limit on rules.
    pub fn with_rules(
        &self,
        added: impl IntoIterator<Item = Rule>,
        removed: &[RuleId],
    ) -> Result<Self, Error> {
        let last_rule = self.rules.last_key_value().map(|(id, _)| *id);
        let mut tables = Tables {
            now: self.clone(),
            last_rule: last_rule.unwrap_or_default(),
            ..Tables::default()
        };
        let mut touched = Vec::new();
        for id in removed {
            tables.remove_rule(*id, &mut touched);
        }
        let added: Vec<Rule> = added.into_iter().collect();
        tables.add_rules(&added, &mut touched)?;
        Ok(tables.now)
    }

    /// The tables as they would be after a change of users or bans; `None` if it concerns one that does not exist.
    ///
    /// # Errors
    /// As [`Tables::apply`].
    pub fn with_change(&self, change: Change) -> Result<Option<Self>, Error> {
        let mut tables = Tables {
            now: self.clone(),
            ..Tables::default()
        };
        let changed = tables.apply(change, &mut Vec::new())?;
        Ok((changed != Changed::Absent).then_some(tables.now))
    }

    /// The ban of exactly this target. It may have expired.
    pub fn ban(&self, target: &BanTarget) -> Option<&Ban> {
        self.bans.get(target)
    }

    /// Returns up to `limit` bans that follow `after`, ordered by target. It includes expired bans that have not been removed yet.
    pub fn bans_after(&self, after: Option<&BanTarget>, limit: usize) -> Vec<(&BanTarget, &Ban)> {
        self.bans.page(after, limit)
    }
}

fn done(touched: &mut Vec<Key>, key: Key) -> Changed {
    touched.push(key);
    Changed::Done
}

#[cfg(test)]
mod tests;
