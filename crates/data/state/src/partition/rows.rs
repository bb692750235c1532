//! The partition's state as rows of a checkpoint or snapshot. Each table encodes its own rows; this module dispatches by the key's first byte.
//!
//! `table` assigns those bytes, and `digest` compares the rows of replicas.

pub(super) mod digest;
pub(super) mod table;

use bytes::Bytes;

use super::PartitionState;
use crate::wire::{Wire, finish, read_u8, read_u32, read_whole};
use crate::{DecodeError, Row, RowValue, Version};

impl PartitionState {
    pub(super) fn row_keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        let pages = self.erasure_record.unwritten().map(|(key, _)| key);
        self.replicated_keys(|_| true)
            .chain(self.topic_memberships.user_keys(|_| true))
            .chain(self.kept.keys())
            .chain(pages)
    }

    /// Keys of the rows that are identical on every replica. This excludes the rows of messages, which differ, those that are only in the store,
    /// and those of users. It may leave out the keys for whose checksum `is_wanted` is false.
    pub(super) fn replicated_keys(
        &self,
        is_wanted: impl Fn(u32) -> bool,
    ) -> impl Iterator<Item = Vec<u8>> {
        self.streams
            .keys()
            .chain(self.sessions.keys(is_wanted))
            .chain(self.received.keys())
            .chain(self.keys.row_keys())
            .chain(self.events.keys())
            .chain(self.push_cursors.keys())
            .chain(self.configured().map(|_| vec![table::CONFIGURED]))
            .chain(self.limits_value().map(|_| vec![table::LIMITS]))
            .chain(self.version_value().map(|_| vec![table::VERSION]))
            .chain(self.fences.keys())
            .chain(self.predecessors.keys())
            .chain(self.connections.keys())
            .chain(self.erasures.keys())
            .chain(self.copy_topics.key())
            .chain(self.erasure_record.keys())
            .chain(self.topic_memberships.keys())
            .chain(self.share_groups.keys())
            .chain(self.skipped.keys())
            .chain(self.retained.keys())
            .chain(self.clearings.keys())
            .chain(self.scheduled.keys())
            .chain(self.expiries.key())
            .chain(self.history.keys())
            .chain(self.history_quota.keys())
            .chain(self.sessions.outbox_space.key())
            .chain(self.sinks.key())
            .chain(self.outbox.keys())
    }

    /// The current value of a row; `None` if it was deleted.
    pub(super) fn value(&self, key: &[u8]) -> Option<RowValue> {
        let (table, key) = key.split_first()?;
        let value = match *table {
            table::KEPT => return self.kept.value(key),
            table::STREAM => self.streams.value(key),
            table::SESSION => self.sessions.value(key),
            table::COHORT => self.sessions.cohort_value(key),
            table::CLOCK => self.sessions.clock_value(),
            table::CONFIGURED => self.outbox.configured_value(),
            table::LIMITS => self.limits_value(),
            table::VERSION => self.version_value(),
            table::RECEIVED | table::RECEIVED_PLACES | table::RECEIVED_DIGESTS => {
                self.received.value(*table, key)
            }
            table::EVENTS => self.events.value(key),
            table::WAITING => self.events.waiting_value(key),
            table::COOLDOWN => self.sessions.cooldowns.value(key),
            table::PUSH_CURSOR => self.push_cursors.value(key),
            table::KEY => self.keys.value(key),
            table::KEY_CLOCK => self.keys.clock_value(),
            table::FENCE => self.fences.value(key),
            table::PREDECESSOR => self.predecessors.value(key),
            table::CONNECTION => self.connections.value(key),
            table::AWAITED_HISTORY => self.history.awaited.map(|it| it.to_row()),
            table::ERASURE => self.erasures.value(key),
            table::COPY_TOPICS => self.copy_topics.value(),
            table::ERASURE_RECORD => self.erasure_record.value(key),
            table::ERASURE_PAGE => self.erasure_record.page(key),
            table::SHARE_GROUP => self.share_groups.value(key),
            table::SKIPPED => self.skipped.value(key),
            table::RETAINED => return self.retained.value(key).map(RowValue::Bytes),
            table::CLEARING => self.clearings.value(key),
            table::SCHEDULED => self.scheduled.value(key),
            table::EXPIRIES => self.expiries.value(),
            table::OUTBOX => self.outbox.value(key),
            table::OUTBOX_USERS => self.sessions.outbox_space.value(),
            table::TOPIC_MEMBERSHIP
            | table::MEMBERSHIP_PAGE
            | table::UNCONFIRMED_USER
            | table::MEMBER_PARTITIONS
            | table::SESSION_PARTITIONS
            | table::ERASED_CHAT
            | table::DIRECTORY => self.topic_memberships.value(*table, key),
            table::HISTORY => self.history.value(),
            table::HISTORY_USERS => self.history_quota.value(key),
            table::SINKS => self.sinks.value(),
            table::TRIMMED => self.kept.trimmed_value(),
            _ => None,
        };
        value.map(RowValue::from)
    }

    pub(super) fn load_row(&mut self, row: Row) -> Result<(), DecodeError> {
        let mut key = Bytes::from(row.key);
        let Some(value) = row.value else {
            return Ok(());
        };
        let table = read_u8(&mut key, "table of a row")?;
        if table == table::KEPT {
            return self.kept.load(key);
        }
        let value = value
            .bytes()
            .ok_or(DecodeError::new("row", "its value is in the log"))?;
        let value = Bytes::from(value);
        match table {
            table::STREAM => self.streams.load(key, value),
            table::SESSION => self.sessions.load(key, value),
            table::COHORT => self.sessions.load_cohort(key, value),
            table::CLOCK => self.sessions.load_clock(value),
            table::CONFIGURED => self.outbox.load_configured(value),
            table::LIMITS => self.load_limits(value),
            table::VERSION => self.load_version(value),
            table::RECEIVED | table::RECEIVED_PLACES | table::RECEIVED_DIGESTS => {
                self.received.load(table, key, value)
            }
            table::EVENTS => self.events.load(key, value),
            table::WAITING => self.events.load_waiting(key, value),
            table::COOLDOWN => self.sessions.cooldowns.load(&key, value),
            table::PUSH_CURSOR => self.push_cursors.load(&key, value),
            table::KEY => self.keys.load(key, value),
            table::KEY_CLOCK => self.keys.load_clock(value),
            table::FENCE => self.fences.load(key, value),
            table::PREDECESSOR => self.predecessors.load(key, value),
            table::CONNECTION => self.connections.load(key, value),
            table::AWAITED_HISTORY => {
                read_whole(value, "awaited history").map(|it| self.history.awaited = Some(it))
            }
            table::ERASURE => self.erasures.load(key, value),
            table::COPY_TOPICS => self.copy_topics.load(value),
            table::ERASURE_RECORD => self.erasure_record.load(&key, value),
            table::ERASURE_PAGE => Ok(()),
            table::SHARE_GROUP => self.share_groups.load(key, value),
            table::SKIPPED => self.skipped.load(key, value),
            table::RETAINED => self.retained.load(value),
            table::CLEARING => self.clearings.load(key, value),
            table::SCHEDULED => self.scheduled.load(key, value),
            table::EXPIRIES => self.expiries.load(value),
            table::OUTBOX => self.outbox.load(key, value),
            table::OUTBOX_USERS => self.sessions.outbox_space.load(value),
            table::TOPIC_MEMBERSHIP
            | table::MEMBERSHIP_PAGE
            | table::UNCONFIRMED_USER
            | table::MEMBER_PARTITIONS
            | table::SESSION_PARTITIONS
            | table::ERASED_CHAT
            | table::DIRECTORY => self.topic_memberships.load(table, key, value),
            table::HISTORY => self.history.load(value),
            table::HISTORY_USERS => self.history_quota.load(key, value),
            table::SINKS => self.sinks.load(value),
            table::TRIMMED => self.kept.load_trimmed(&value),
            _ => Err(DecodeError::new("table of a row", "unknown")),
        }
    }

    fn version_value(&self) -> Option<Vec<u8>> {
        (!self.version.is_first()).then(|| self.version.0.to_le_bytes().to_vec())
    }

    fn load_version(&mut self, mut value: Bytes) -> Result<(), DecodeError> {
        self.version = Version(read_u32(&mut value, "version")?);
        finish(&value, "version")
    }
}
