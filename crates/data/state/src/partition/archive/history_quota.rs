//! The bytes that users have added to each rule's history today, and the quota on them.
//!
//! History is dropped in whole files, so its budget cannot take from one user alone. The partition
//! refuses that user's messages instead. Days follow the partition's logical clock, which a wrong
//! wall clock cannot move.

use std::collections::BTreeMap;

use bytes::Bytes;
use magpie_codec::{AmendmentKind, QoS};

use crate::partition::limits::heavy_users::HeavyUsers;
use crate::partition::{Append, Changed, HistoryState, Rejection, mark, table};
use crate::record::Skimmed;
use crate::wire::{Wire, read_whole};
use crate::{Condition, DecodeError, HistoryRule, Publish, Reach};

pub(crate) const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// The largest record of a delete that passes a used-up quota, without its topic, sender and client
/// id. It has space for the original's id and an idempotency key.
const BARE_DELETE_BYTES: usize = 256;
/// From this size on, counting a record costs next to nothing compared with storing it.
const LARGE_RECORD_BYTES: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct HistoryQuota {
    /// By the id of the rule. Rules without a quota are counted too, for the operator.
    by_rule: BTreeMap<u64, HeavyUsers>,
}

/// A message that counts against its sender's quota.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Charge<'a> {
    user: &'a [u8],
    topic: &'a str,
    /// The size of its record, which has all that history stores.
    bytes: u64,
    is_qos0: bool,
    is_bare_delete: bool,
}

impl<'a> Charge<'a> {
    /// Returns `None` for a message that is exempt, or that history never stores.
    pub(crate) fn of(
        publish: &'a Publish,
        record_bytes: usize,
        is_from_outbox: bool,
    ) -> Option<Self> {
        let user = publish.user().filter(|_| !publish.is_exempt)?;
        let topic = publish.message.topic.as_str();
        let amendment = publish.message.amendment().map(|it| it.kind);
        let is_stored = publish.reach != Reach::RetainedOnly;
        // A scheduled message is charged when it is accepted, because it must not be lost later.
        let is_charged = matches!(publish.condition, Some(Condition::Scheduled(_)));
        // A moderator's edit or a dead letter may name a user who has not sent it.
        let is_foreign = publish.client.0.is_empty() && (amendment.is_some() || is_from_outbox);
        let bare_bytes = BARE_DELETE_BYTES + topic.len() + user.len() + publish.client.0.len();
        (is_stored && !is_charged && !is_foreign).then(|| Self {
            user: user.as_str().as_bytes(),
            topic,
            bytes: record_bytes as u64,
            is_qos0: publish.qos == QoS::AtMostOnce,
            is_bare_delete: amendment == Some(AmendmentKind::Delete) && record_bytes <= bare_bytes,
        })
    }

    /// As [`of`](Self::of), for the plain publish at the start of `records`. An exempt message
    /// has further flags, so it is never skimmed.
    pub(crate) fn of_skimmed(skimmed: &Skimmed, records: &'a [u8]) -> Option<Self> {
        let is_stored = skimmed.reach != Reach::RetainedOnly;
        let sender = skimmed.sender.clone().filter(|_| is_stored)?;
        Some(Self {
            user: &records[sender],
            topic: std::str::from_utf8(&records[skimmed.topic.clone()]).ok()?,
            bytes: skimmed.bytes as u64,
            is_qos0: skimmed.qos == QoS::AtMostOnce,
            is_bare_delete: false,
        })
    }

    fn is_stored_by(&self, rule: &HistoryRule) -> bool {
        (rule.stores_qos0 || !self.is_qos0) && rule.filter.matches_text(self.topic)
    }
}

impl HistoryQuota {
    /// Whether a batch of plain publishes is counted. Small ones are worth that only for a quota.
    pub(crate) fn counts(history: &HistoryState, batch: &Append) -> bool {
        let is_large = batch.records.len() >= batch.count as usize * LARGE_RECORD_BYTES;
        history.quotas().next().is_some() || (is_large && history.has_rules())
    }

    /// Checks a message against the quotas of all rules that would store it.
    pub(crate) fn check(
        &self,
        history: &HistoryState,
        charge: Charge<'_>,
    ) -> Result<(), Rejection> {
        let is_exceeded = history.quotas().any(|rule| {
            let used = self
                .by_rule
                .get(&rule.id)
                .map_or(0, |it| it.of(charge.user));
            used + charge.bytes > rule.user_bytes_per_day && charge.is_stored_by(rule)
        });
        if is_exceeded && !charge.is_bare_delete {
            return Err(Rejection::HistoryQuota);
        }
        Ok(())
    }

    /// Counts a message that was accepted.
    pub(crate) fn add(
        &mut self,
        history: &HistoryState,
        charge: Charge<'_>,
        changed: &mut Changed,
    ) {
        for (rule, _) in history.rules() {
            if charge.is_stored_by(rule) {
                self.by_rule
                    .entry(rule.id)
                    .or_default()
                    .add(charge.user, charge.bytes);
                mark(changed, &key(rule.id));
            }
        }
    }

    /// Whether the clock must advance, so that a quota is renewed.
    pub(crate) fn has_timers(&self, history: &HistoryState) -> bool {
        history
            .quotas()
            .any(|rule| self.by_rule.contains_key(&rule.id))
    }

    /// Forgets the amounts of the rules whose ids pass a test.
    pub(crate) fn reset(&mut self, is_reset: impl Fn(u64) -> bool, changed: &mut Changed) {
        for (rule, _) in self.by_rule.extract_if(.., |rule, _| is_reset(*rule)) {
            mark(changed, &key(rule));
        }
    }

    pub(crate) fn users(&self) -> impl Iterator<Item = &HeavyUsers> {
        self.by_rule.values()
    }

    pub(crate) fn erase_users(&mut self, is_erased: impl Fn(&[u8]) -> bool, changed: &mut Changed) {
        for (rule, users) in &mut self.by_rule {
            if users.erase(&is_erased) {
                mark(changed, &key(*rule));
            }
        }
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = Vec<u8>> {
        self.by_rule.keys().map(|rule| key(*rule).to_vec())
    }

    pub(crate) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let rule = u64::from_le_bytes(key.try_into().ok()?);
        self.by_rule.get(&rule).map(Wire::to_row)
    }

    pub(crate) fn load(&mut self, key: Bytes, value: Bytes) -> Result<(), DecodeError> {
        let rule = read_whole(key, "history rule")?;
        self.by_rule
            .insert(rule, read_whole(value, "users of history")?);
        Ok(())
    }
}

fn key(rule: u64) -> [u8; 9] {
    let mut key = [table::HISTORY_USERS; 9];
    key[1..].copy_from_slice(&rule.to_le_bytes());
    key
}
