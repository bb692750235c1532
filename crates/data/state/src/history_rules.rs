//! History rules: which topics have history, and how much. The control group owns them, and each partition's leader copies them into its
//! log.

mod restrictions;

use std::ops::RangeInclusive;

use bytes::{BufMut, Bytes};
use magpie_codec::{TopicFilter, TopicName};
use serde::{Deserialize, Serialize};

use crate::wire::{Decoded, Wire, layout, read, read_compact, read_if, read_u64};
pub use restrictions::Restrictions;

/// The most rules in a cluster. Each has its own files in every partition.
pub const HISTORY_RULES_MAX: usize = 32;
const FILTER_BYTES_MAX: usize = 1024;

/// Set in a stored retention period if an edit window follows it.
const HAS_EDITS: u64 = 1 << 63;
/// Set there if the rule announces erasures.
const ANNOUNCES: u64 = 1 << 62;
/// Set there if the rule ends with a quota.
const HAS_QUOTA: u64 = 1 << 61;
/// Set there if the rule stores QoS 0 messages.
const STORES_QOS0: u64 = 1 << 60;
/// Set there if restrictions follow all other fields.
const RESTRICTS: u64 = 1 << 59;
/// Set there if the rule's topics are chats.
const HAS_CHATS: u64 = 1 << 58;
const FLAGS: u64 = HAS_EDITS | ANNOUNCES | HAS_QUOTA | STORES_QOS0 | RESTRICTS | HAS_CHATS;

/// All rules, at one revision.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HistoryRules {
    /// Rises with every change.
    pub revision: u64,
    /// The rules, oldest first. They may overlap; a message is kept while any of them keeps it.
    pub rules: Vec<HistoryRule>,
}

/// Keeps the QoS 1 and 2 messages that match a filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryRule {
    /// The revision that created it. A rule that is removed and set again has a new id, and none of the old history.
    pub id: u64,
    /// Not a shared subscription.
    pub filter: TopicFilter,
    /// How long a message is kept.
    pub retention_s: u64,
    /// The budget of one copy of its history. Each partition has an equal share.
    pub bytes_max: u64,
    /// When it was created, in Unix milliseconds.
    pub created_ms: u64,
    /// How long a sender may edit or delete a message, in seconds; 0 if the rule enables no edits.
    pub edit_within_s: u64,
    /// Whether an erasure publishes a notice to the topics that it concerns.
    pub announces_erasures: bool,
    /// Whether its topics are chats. That turns chats on in the whole cluster.
    pub has_chats: bool,
    /// Whether it keeps the QoS 0 messages too.
    pub stores_qos0: bool,
    /// The bytes that one user may add to each partition's history per day; 0 for no limit.
    pub user_bytes_per_day: u64,
    /// The messages that clients may not publish to its topics.
    pub restrictions: Restrictions,
}

impl HistoryRule {
    /// The budget of a new rule that names none.
    pub const BUDGET_DEFAULT: u64 = 10 << 30;
    /// The valid budgets. A smaller one is a number whose unit was forgotten.
    pub const BUDGETS: RangeInclusive<u64> = 4 << 10..=1 << 50;
    /// The valid quotas, apart from 0.
    pub const QUOTAS: RangeInclusive<u64> = 1 << 10..=1 << 50;
    /// The longest retention period and edit window.
    pub const PERIOD_S_MAX: u64 = 36_500 * 86_400;

    /// The edit window of chats that name none.
    pub const CHAT_EDIT_WINDOW_S: u64 = 48 * 3600;

    /// The largest quota with which one user can fill at most a quarter of a partition's budget.
    pub fn safe_quota(&self, partitions: u16) -> u64 {
        // The period can begin just before a quota is renewed.
        let days = self.retention_s.div_ceil(86_400) + 1;
        self.bytes_max / u64::from(partitions.max(1)) / 4 / days
    }

    /// The quota of chats that name none. It is enough for a person, even if that is not safe.
    pub fn chat_quota(&self, partitions: u16) -> u64 {
        (self.safe_quota(partitions) >> 10 << 10).clamp(256 << 10, 4 << 20)
    }

    /// Parses a filter of messages to store.
    ///
    /// # Errors
    /// The reason why no rule can have it.
    pub fn parse_filter(text: &str) -> Result<TopicFilter, String> {
        if text.len() > FILTER_BYTES_MAX {
            return Err("it is longer than 1,024 bytes".into());
        }
        let filter = TopicFilter::try_from(text).map_err(|error| error.to_string())?;
        match text.split_once('/') {
            Some((prefix @ ("$share" | "$history" | "$from"), _)) => Err(format!(
                "{prefix}/ is a way to read messages; name the topics that they are published to"
            )),
            _ => Ok(filter),
        }
    }

    /// The change that sets this rule's limits.
    pub fn to_change(&self, now_ms: u64) -> HistoryChange {
        HistoryChange::Set {
            filter: self.filter.as_str().to_owned(),
            retention_s: self.retention_s,
            bytes_max: self.bytes_max,
            edit_within_s: self.edit_within_s,
            announces_erasures: self.announces_erasures,
            has_chats: self.has_chats,
            stores_qos0: self.stores_qos0,
            user_bytes_per_day: self.user_bytes_per_day,
            restrictions: self.restrictions.clone(),
            now_ms,
        }
    }

    /// The longest edit window of a topic, in seconds; `None` if none of the rules enables edits there.
    pub fn edit_window_s<'a>(
        rules: impl IntoIterator<Item = &'a Self>,
        topic: &TopicName,
    ) -> Option<u64> {
        let enabling = rules
            .into_iter()
            .filter(|it| it.edit_within_s > 0 && it.filter.matches(topic));
        enabling.map(|it| it.edit_within_s).max()
    }
}

/// A change of the rules. Changes are idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HistoryChange {
    /// Creates the rule for a filter, or changes its limits.
    Set {
        /// See [`HistoryRule::filter`].
        filter: String,
        /// See [`HistoryRule::retention_s`].
        retention_s: u64,
        /// See [`HistoryRule::bytes_max`].
        bytes_max: u64,
        /// See [`HistoryRule::edit_within_s`].
        #[serde(default, skip_serializing_if = "is_zero")]
        edit_within_s: u64,
        /// See [`HistoryRule::announces_erasures`].
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        announces_erasures: bool,
        /// See [`HistoryRule::has_chats`].
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        has_chats: bool,
        /// See [`HistoryRule::stores_qos0`].
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        stores_qos0: bool,
        /// See [`HistoryRule::user_bytes_per_day`].
        #[serde(default, skip_serializing_if = "is_zero")]
        user_bytes_per_day: u64,
        /// See [`HistoryRule::restrictions`].
        #[serde(default, skip_serializing_if = "Restrictions::is_empty")]
        restrictions: Restrictions,
        /// The proposer's cluster time.
        now_ms: u64,
    },
    /// Removes the rule for a filter, and its history.
    Remove {
        /// As it was set.
        filter: String,
    },
}

impl HistoryRules {
    /// Returns the reason if the change is refused.
    pub(crate) fn apply(&mut self, change: HistoryChange) -> Result<(), String> {
        let (HistoryChange::Set { filter, .. } | HistoryChange::Remove { filter }) = &change;
        let known = self
            .rules
            .iter()
            .position(|rule| rule.filter.as_str() == filter);
        match (change, known) {
            (HistoryChange::Remove { .. }, None) => return Ok(()),
            (HistoryChange::Remove { .. }, Some(at)) => drop(self.rules.remove(at)),
            (HistoryChange::Set { .. }, None) if self.rules.len() >= HISTORY_RULES_MAX => {
                return Err(format!(
                    "the limit of {HISTORY_RULES_MAX} history rules is reached: remove one, or cover several filters with a wildcard"
                ));
            }
            (
                HistoryChange::Set {
                    filter,
                    retention_s,
                    bytes_max,
                    edit_within_s,
                    announces_erasures,
                    has_chats,
                    stores_qos0,
                    user_bytes_per_day,
                    restrictions,
                    now_ms,
                },
                known,
            ) => {
                let filter = TopicFilter::try_from(filter)
                    .ok()
                    .filter(|it| !it.is_shared());
                let old = known.map(|at| &self.rules[at]);
                let rule = HistoryRule {
                    id: old.map_or(self.revision + 1, |it| it.id),
                    filter: filter.ok_or("a history rule needs a topic filter without $share")?,
                    retention_s,
                    bytes_max,
                    created_ms: old.map_or(now_ms, |it| it.created_ms),
                    edit_within_s,
                    announces_erasures,
                    has_chats,
                    stores_qos0,
                    user_bytes_per_day,
                    restrictions,
                };
                match known {
                    Some(at) => self.rules[at] = rule,
                    None => self.rules.push(rule),
                }
            }
        }
        self.revision += 1;
        Ok(())
    }
}

layout! { struct HistoryRules { revision, rules } }

impl Wire for HistoryRule {
    fn put(&self, out: &mut impl BufMut) {
        let has_edits = self.edit_within_s > 0;
        let has_quota = self.user_bytes_per_day > 0;
        let restricts = !self.restrictions.is_empty();
        let flags = (u64::from(has_edits) * HAS_EDITS)
            | (u64::from(self.announces_erasures) * ANNOUNCES)
            | (u64::from(self.has_chats) * HAS_CHATS)
            | (u64::from(self.stores_qos0) * STORES_QOS0)
            | (u64::from(restricts) * RESTRICTS)
            | (u64::from(has_quota) * HAS_QUOTA);
        self.id.put(out);
        self.filter.put(out);
        (self.retention_s | flags).put(out);
        if has_edits {
            self.edit_within_s.put(out);
        }
        self.bytes_max.put(out);
        self.created_ms.put(out);
        if has_quota {
            self.user_bytes_per_day.put(out);
        }
        if restricts {
            self.restrictions.put(out);
        }
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        let id = read(buf, what)?;
        let filter = read_compact(buf, what)?;
        let retention = read_u64(buf, what)?;
        Ok(Self {
            id,
            filter,
            retention_s: retention & !FLAGS,
            announces_erasures: retention & ANNOUNCES != 0,
            has_chats: retention & HAS_CHATS != 0,
            stores_qos0: retention & STORES_QOS0 != 0,
            edit_within_s: read_if(retention & HAS_EDITS != 0, buf, what)?.unwrap_or(0),
            bytes_max: read(buf, what)?,
            created_ms: read(buf, what)?,
            user_bytes_per_day: read_if(retention & HAS_QUOTA != 0, buf, what)?.unwrap_or(0),
            restrictions: read_if(retention & RESTRICTS != 0, buf, what)?.unwrap_or_default(),
        })
    }
}

const fn is_zero(number: &u64) -> bool {
    *number == 0
}
