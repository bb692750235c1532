//! The dead letters of share groups (ADR 106).
//!
//! A dead letter is a position, and keeps its message in the log like an open one. So erasures and
//! backups reach the message without knowing about dead letters. The letters belong to a shared
//! subscription, and outlive its group.

mod row;

use std::collections::BTreeMap;
use std::ops::Bound;

use magpie_codec::{QoS, TopicFilter};

use super::ShareGroups;
use super::group::ShareGroup;
use super::open::Open;
use crate::partition::{Changed, MemoryShare};
use crate::wire::layout;
use crate::{FailedMessage, FailureLimits, Position, ShareFailure, ShareFault, ShareGroupId};

// All replicas must use the same values for these.
/// The memory of a letter, and that of a subscription with letters without its filter.
const LETTER_MEMORY: u64 = 112;
const SUBSCRIPTION_MEMORY: u64 = 1024;
/// The letters take at most a partition's equal share of memory divided by this.
const MEMORY_DIVISOR: u64 = 32;
const MEMORY_MAX: u64 = 16 << 20;
/// An account may use this many times what it leaves free, so the heaviest is refused first.
const USED_PER_FREE: u64 = 8;

/// A message that its share group has given up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadLetter {
    /// The last failure.
    pub fault: ShareFault,
    /// The number of failures, with the last one.
    pub failures: u8,
    /// The time of the last failure, in Unix milliseconds.
    pub failed_ms: u64,
    /// The end of the Message Expiry Interval, in Unix milliseconds.
    pub expires_ms: Option<u64>,
    bytes: u32,
    account: u16,
}

/// The dead letters of one shared subscription in one partition. There is at least one.
#[derive(Debug)]
pub struct DeadLetters {
    filter: TopicFilter,
    /// The account that pays for this row.
    account: u16,
    /// Whether the group had a persistent member when it made any of the letters.
    has_persistent_member: bool,
    /// The time since which the subscription has had no group, in Unix milliseconds.
    orphaned_ms: Option<u64>,
    letters: BTreeMap<Position, DeadLetter>,
}

/// A change of dead letters that a partition's leader proposes. Each is idempotent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LetterCommand {
    /// Returns letters to the group of their subscription, if there is one.
    Retry {
        /// `$share/{name}/{filter}`.
        filter: TopicFilter,
        /// The positions of the letters.
        positions: Vec<Position>,
    },
    /// Removes the letters and the counts of failures at these positions.
    Drop {
        /// `$share/{name}/{filter}`.
        filter: TopicFilter,
        /// The positions of the messages.
        positions: Vec<Position>,
    },
    /// Records that a subscription with letters has no group.
    Orphan {
        /// `$share/{name}/{filter}`.
        filter: TopicFilter,
        /// The leader's cluster time, in Unix milliseconds.
        now_ms: u64,
    },
}

layout! {
    enum LetterCommand {
        1 => Retry { filter, positions } since DEAD_LETTERS,
        2 => Drop { filter, positions } since DEAD_LETTERS,
        3 => Orphan { filter, now_ms } since DEAD_LETTERS,
    }
}

/// The dead letters of one partition.
#[derive(Debug, Default)]
pub(super) struct Letters {
    /// By the id of the group that made a subscription's first letter.
    by_id: BTreeMap<ShareGroupId, DeadLetters>,
    by_filter: BTreeMap<TopicFilter, ShareGroupId>,
    total: Amount,
    /// The part of the total that members have refused.
    refused: Amount,
    by_account: BTreeMap<u16, Amount>,
}

/// The bytes of messages, and the memory of their rows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Amount([u64; 2]);

impl DeadLetter {
    pub(super) const fn new(message: &FailedMessage, failure: &ShareFailure) -> Self {
        Self {
            fault: failure.fault,
            failures: message.failures,
            failed_ms: failure.at_ms,
            expires_ms: message.expires_ms,
            bytes: message.bytes,
            account: failure.account,
        }
    }

    fn amount(&self) -> Amount {
        Amount([self.bytes.into(), LETTER_MEMORY])
    }

    fn is_refusal(&self) -> bool {
        self.fault != ShareFault::Closed
    }
}

impl DeadLetters {
    /// `$share/{name}/{filter}`.
    pub const fn filter(&self) -> &TopicFilter {
        &self.filter
    }

    /// The number of letters. It includes those whose messages have just expired or been erased.
    pub fn count(&self) -> usize {
        self.letters.len()
    }

    /// The letters above a position, ascending.
    pub fn after(&self, after: Position) -> impl Iterator<Item = (Position, &DeadLetter)> {
        let above = (Bound::Excluded(after), Bound::Unbounded);
        self.letters.range(above).map(|(at, letter)| (*at, letter))
    }

    /// Whether the group had a persistent member when it made any of the letters.
    pub const fn has_persistent_member(&self) -> bool {
        self.has_persistent_member
    }

    /// The time since which the subscription is [known](LetterCommand::Orphan) to have no group.
    pub const fn orphaned_ms(&self) -> Option<u64> {
        self.orphaned_ms
    }
}

impl Amount {
    pub(super) fn budget(limits: FailureLimits, memory: Option<MemoryShare>) -> Self {
        let share = memory.map_or(u64::MAX, |it| it.equal / MEMORY_DIVISOR);
        Self([limits.dead_letter_bytes, share.min(MEMORY_MAX)])
    }

    /// The amount of a subscription without its letters. Its filter is in two indexes.
    fn of_subscription(filter: &TopicFilter) -> Self {
        Self([0, SUBSCRIPTION_MEMORY + 2 * filter.as_str().len() as u64])
    }

    fn plus(self, other: Self) -> Self {
        Self([self.0[0] + other.0[0], self.0[1] + other.0[1]])
    }

    fn minus(self, other: Self) -> Self {
        Self([self.0[0] - other.0[0], self.0[1] - other.0[1]])
    }
}

impl Letters {
    pub(super) const fn memory(&self) -> u64 {
        self.total.0[1]
    }

    pub(super) fn positions(&self) -> impl Iterator<Item = Position> {
        let all = self.by_id.values();
        all.flat_map(|it| it.letters.keys().copied())
    }

    /// Returns false, without a change, if the letter does not fit into the budget.
    pub(super) fn add(
        &mut self,
        group: &ShareGroup,
        position: Position,
        letter: DeadLetter,
        budget: Amount,
        changed: &mut Changed,
    ) -> bool {
        let known = self.by_filter.get(&group.filter).copied();
        let first = known
            .is_none()
            .then(|| Amount::of_subscription(&group.filter));
        if !self.admits(&letter, first.unwrap_or_default(), budget) {
            return false;
        }
        let id = known.unwrap_or(group.id);
        if known.is_none() {
            self.name(id, group.filter.clone(), letter.account);
        }
        self.insert(id, position, letter);
        changed.insert(row::letter_key(id, position));
        if group.has_persistent_member() || known.is_none() {
            self.entry(id).has_persistent_member |= group.has_persistent_member();
            changed.insert(row::subscription_key(id));
        }
        true
    }

    /// Records whether a subscription has a group: `None` if it has one.
    pub(super) fn set_orphaned(
        &mut self,
        filter: &TopicFilter,
        since_ms: Option<u64>,
        changed: &mut Changed,
    ) {
        if let Some(&id) = self.by_filter.get(filter) {
            self.entry(id).orphaned_ms = since_ms;
            changed.insert(row::subscription_key(id));
        }
    }

    /// Refusals may use only half of the budget. They come much faster than crashes, and a message
    /// that crashes its members circulates while it finds no space.
    fn admits(&self, letter: &DeadLetter, overhead: Amount, budget: Amount) -> bool {
        let more = letter.amount().plus(overhead);
        let own = self.by_account.get(&letter.account).copied();
        let own = own.unwrap_or_default().plus(more);
        let total = self.total.plus(more);
        let refused = self.refused.plus(letter.amount());
        (0..2).all(|part| {
            let free = budget.0[part].saturating_sub(total.0[part]);
            own.0[part] <= free.saturating_mul(USED_PER_FREE)
                && (!letter.is_refusal() || refused.0[part] <= budget.0[part] / 2)
        })
    }

    /// Rows load in any order, so a letter can precede the row that names its subscription.
    fn entry(&mut self, id: ShareGroupId) -> &mut DeadLetters {
        self.by_id.entry(id).or_insert_with(|| DeadLetters {
            filter: super::row::placeholder_filter(),
            account: 0,
            has_persistent_member: false,
            orphaned_ms: None,
            letters: BTreeMap::new(),
        })
    }

    fn name(&mut self, id: ShareGroupId, filter: TopicFilter, account: u16) {
        self.book(
            account,
            false,
            Amount::of_subscription(&filter),
            Amount::plus,
        );
        self.by_filter.insert(filter.clone(), id);
        let named = self.entry(id);
        named.filter = filter;
        named.account = account;
    }

    fn insert(&mut self, id: ShareGroupId, position: Position, letter: DeadLetter) {
        self.book_letter(&letter, Amount::plus);
        if let Some(replaced) = self.entry(id).letters.insert(position, letter) {
            self.book_letter(&replaced, Amount::minus);
        }
    }

    /// Returns whether there was such a letter.
    fn remove(&mut self, filter: &TopicFilter, position: Position, changed: &mut Changed) -> bool {
        let Some(&id) = self.by_filter.get(filter) else {
            return false;
        };
        let Some(letter) = self.entry(id).letters.remove(&position) else {
            return false;
        };
        self.book_letter(&letter, Amount::minus);
        changed.insert(row::letter_key(id, position));
        if self.entry(id).letters.is_empty() {
            let account = self.entry(id).account;
            self.book(
                account,
                false,
                Amount::of_subscription(filter),
                Amount::minus,
            );
            self.by_id.remove(&id);
            self.by_filter.remove(filter);
            changed.insert(row::subscription_key(id));
        }
        true
    }

    fn book_letter(&mut self, letter: &DeadLetter, change: fn(Amount, Amount) -> Amount) {
        self.book(letter.account, letter.is_refusal(), letter.amount(), change);
    }

    fn book(
        &mut self,
        account: u16,
        is_refusal: bool,
        amount: Amount,
        change: fn(Amount, Amount) -> Amount,
    ) {
        self.total = change(self.total, amount);
        if is_refusal {
            self.refused = change(self.refused, amount);
        }
        let own = change(self.by_account.remove(&account).unwrap_or_default(), amount);
        if own != Amount::default() {
            self.by_account.insert(account, own);
        }
    }
}

impl ShareGroups {
    /// The dead letters of a shared subscription, if it has any.
    pub fn dead_letters(&self, filter: &TopicFilter) -> Option<&DeadLetters> {
        self.letters.by_id.get(self.letters.by_filter.get(filter)?)
    }

    /// The shared subscriptions after `after` that have a group, and those that have dead letters.
    /// Both lists ascend.
    pub fn subscriptions_after(&self, after: &str) -> [impl Iterator<Item = &TopicFilter>; 2] {
        let range = (Bound::Excluded(after), Bound::Unbounded);
        [&self.derived.by_filter, &self.letters.by_filter]
            .map(|it| it.range::<str, _>(range).map(|(filter, _)| filter))
    }

    /// The shared subscriptions that have dead letters or counts of failures.
    pub fn with_failures(&self) -> impl Iterator<Item = &TopicFilter> {
        let failing = self.derived.with_failures.iter();
        let failing = failing.map(|id| &self.groups[id].filter);
        failing.chain(self.letters.by_filter.keys())
    }

    /// Applies a command of the entry at `index`.
    pub(in crate::partition) fn change_letters(
        &mut self,
        index: u64,
        command: LetterCommand,
        changed: &mut Changed,
    ) {
        self.steps += 1;
        let (filter, positions, is_retry) = match command {
            LetterCommand::Retry { filter, positions } => (filter, positions, true),
            LetterCommand::Drop { filter, positions } => (filter, positions, false),
            LetterCommand::Orphan { filter, now_ms } => {
                let since_ms = self.named(&filter).is_none().then_some(now_ms);
                return self.letters.set_orphaned(&filter, since_ms, changed);
            }
        };
        let group = self.derived.by_filter.get(&filter);
        let mut group = group.and_then(|id| self.groups.get_mut(id));
        if is_retry && group.is_none() {
            return;
        }
        for position in positions {
            let is_letter = self.letters.remove(&filter, position, changed);
            let Some(group) = &mut group else {
                continue;
            };
            if is_letter || !is_retry {
                group.forget_failures(position, changed);
            }
            if is_letter && !group.unblock(position, is_retry, changed) && is_retry {
                group.take_again(index, position, changed);
            }
        }
        if let Some(group) = group {
            self.derived.recount(group);
        }
    }
}

impl ShareGroup {
    /// Adds a former dead letter to the returned messages. A member may have refused it at QoS 2,
    /// and may still know its Packet Identifier, so it is sent at QoS 1.
    fn take_again(&mut self, index: u64, position: Position, changed: &mut Changed) {
        if self.open.get(position).is_none() {
            let open = Open {
                owner: None,
                published: QoS::AtLeastOnce,
                qos: QoS::AtLeastOnce,
                assigned: index,
            };
            self.open.insert(position, open, changed);
            self.returned.insert(position);
        }
    }
}
