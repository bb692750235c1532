//! Reports the copies of QoS 0 messages that a node has dropped, so that history has a gap there.

use crate::HistoryRule;
use crate::wire::layout;

/// Copies that a node has delivered but not stored. Since data format 9.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Qos0Loss {
    /// The history rules that would have stored them.
    pub rules: RuleSet,
    /// They were published before this time, in Unix milliseconds.
    pub until_ms: u64,
}

/// A set of history rules that fits into a word. Rules whose ids differ by a multiple of 64 cannot
/// be told apart, so one of them may get a needless gap.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RuleSet(u64);

impl Qos0Loss {
    /// Adds the copies of `other`.
    pub fn add(&mut self, other: Self) {
        if !other.rules.is_empty() {
            self.rules.0 |= other.rules.0;
            self.until_ms = self.until_ms.max(other.until_ms);
        }
    }
}

impl RuleSet {
    /// The set of these rules.
    pub fn of<'a>(rules: impl IntoIterator<Item = &'a HistoryRule>) -> Self {
        Self(rules.into_iter().fold(0, |set, rule| set | bit(rule.id)))
    }

    /// Whether it has no rule.
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(crate) const fn contains(self, id: u64) -> bool {
        self.0 & bit(id) != 0
    }
}

const fn bit(id: u64) -> u64 {
    1 << (id % 64)
}

layout! { struct Qos0Loss { rules, until_ms } }
layout! { struct RuleSet(u64) }
