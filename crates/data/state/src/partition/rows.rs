//! The partition's state as rows of a checkpoint or snapshot. Each table encodes its own rows; this module dispatches by the key's first byte.
//!
//! `table` assigns those bytes, and `digest` compares the rows of replicas.

pub(super) mod digest;
pub(super) mod table;

use bytes::Bytes;

use self::table::Table;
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
        is_wanted: impl Fn(u32) -> bool + Copy,
    ) -> impl Iterator<Item = Vec<u8>> {
        let Self {
            streams,
            sessions,
            received,
            keys,
            events,
            push_cursors,
            fences,
            predecessors,
            connections,
            share_groups,
            skipped,
            retained,
            clearings,
            scheduled,
            expiries,
            outbox,
            erasures,
            copy_topics,
            erasure_record,
            history,
            history_quota,
            sinks,
            topic_memberships,
            // These have one row each, which a method below encodes.
            limits: _,
            version: _,
            // `row_keys` adds these.
            kept: _,
            // These are not stored.
            digest: _,
            changed: _,
        } = self;
        streams
            .keys()
            .chain(sessions.keys(is_wanted))
            .chain(received.keys())
            .chain(keys.row_keys())
            .chain(events.keys())
            .chain(push_cursors.keys())
            .chain(self.configured().map(|_| vec![table::CONFIGURED]))
            .chain(self.limits.value().map(|_| vec![table::LIMITS]))
            .chain(self.version_value().map(|_| vec![table::VERSION]))
            .chain(fences.keys())
            .chain(predecessors.keys())
            .chain(connections.keys())
            .chain(erasures.keys())
            .chain(copy_topics.key())
            .chain(erasure_record.keys())
            .chain(topic_memberships.keys())
            .chain(share_groups.keys())
            .chain(skipped.keys())
            .chain(retained.keys(is_wanted))
            .chain(clearings.keys())
            .chain(scheduled.keys())
            .chain(expiries.key())
            .chain(history.keys())
            .chain(history_quota.keys())
            .chain(sessions.effects.outbox_space.key())
            .chain(sinks.key())
            .chain(sinks.omissions_key())
            .chain(outbox.keys())
    }

    /// The current value of a row; `None` if it was deleted.
    pub(super) fn value(&self, key: &[u8]) -> Option<RowValue> {
        let (table, key) = key.split_first()?;
        let value = match Table::of(*table)? {
            Table::KEPT => return self.kept.value(key),
            Table::STREAM => self.streams.value(key),
            Table::SESSION => self.sessions.value(key),
            Table::COHORT => self.sessions.cohorts.value(key),
            Table::CLOCK => self.sessions.timers.value(),
            Table::CONFIGURED => self.outbox.configured_value(),
            Table::LIMITS => self.limits.value(),
            Table::VERSION => self.version_value(),
            Table::RECEIVED | Table::RECEIVED_PLACES | Table::RECEIVED_DIGESTS => {
                self.received.value(*table, key)
            }
            Table::EVENTS => self.events.value(key),
            Table::WAITING => self.events.waiting_value(key),
            Table::COOLDOWN => self.sessions.cooldowns.value(key),
            Table::PUSH_CURSOR => self.push_cursors.value(key),
            Table::KEY => self.keys.value(key),
            Table::KEY_CLOCK => self.keys.clock_value(),
            Table::FENCE => self.fences.value(key),
            Table::PREDECESSOR => self.predecessors.value(key),
            Table::CONNECTION => self.connections.value(key),
            Table::AWAITED_HISTORY => self.history.awaited.map(|it| it.to_row()),
            Table::ERASURE => self.erasures.value(key),
            Table::COPY_TOPICS => self.copy_topics.value(),
            Table::ERASURE_RECORD => self.erasure_record.value(key),
            Table::ERASURE_PAGE => self.erasure_record.page(key),
            Table::SHARE_GROUP => self.share_groups.value(key),
            Table::SKIPPED => self.skipped.value(key),
            Table::RETAINED => return self.retained.value(key).map(RowValue::Bytes),
            Table::CLEARING => self.clearings.value(key),
            Table::SCHEDULED => self.scheduled.value(key),
            Table::EXPIRIES => self.expiries.value(),
            Table::OUTBOX => self.outbox.value(key),
            Table::OUTBOX_USERS => self.sessions.effects.outbox_space.value(),
            Table::TOPIC_MEMBERSHIP
            | Table::MEMBERSHIP_PAGE
            | Table::UNCONFIRMED_USER
            | Table::MEMBER_PARTITIONS
            | Table::SESSION_PARTITIONS
            | Table::ERASED_CHAT
            | Table::CLOSING_GROUP
            | Table::DIRECTORY => self.topic_memberships.value(*table, key),
            Table::HISTORY => self.history.value(),
            Table::HISTORY_USERS => self.history_quota.value(key),
            Table::SINKS => self.sinks.value(),
            Table::SINK_OMISSIONS => self.sinks.omissions_value(),
            Table::TRIMMED => self.kept.trimmed_value(),
        };
        value.map(RowValue::from)
    }

    pub(super) fn load_row(&mut self, row: Row) -> Result<(), DecodeError> {
        let mut key = Bytes::from(row.key);
        let Some(value) = row.value else {
            return Ok(());
        };
        let table = read_u8(&mut key, "table of a row")?;
        // The state needs only the key of a kept message, whose value may be in the log.
        let value = if table == table::KEPT {
            Bytes::new()
        } else {
            let value = value.bytes();
            Bytes::from(value.ok_or(DecodeError::new("row", "its value is in the log"))?)
        };
        match Table::of(table).ok_or(DecodeError::new("table of a row", "unknown"))? {
            Table::KEPT => self.kept.load(key),
            Table::STREAM => self.streams.load(key, value),
            Table::SESSION => self.sessions.load(key, value),
            Table::COHORT => self.sessions.cohorts.load(key, value),
            Table::CLOCK => self.sessions.timers.load(value),
            Table::CONFIGURED => self.outbox.load_configured(value),
            Table::LIMITS => self.limits.load(value),
            Table::VERSION => self.load_version(value),
            Table::RECEIVED | Table::RECEIVED_PLACES | Table::RECEIVED_DIGESTS => {
                self.received.load(table, key, value)
            }
            Table::EVENTS => self.events.load(key, value),
            Table::WAITING => self.events.load_waiting(key, value),
            Table::COOLDOWN => self.sessions.cooldowns.load(&key, value),
            Table::PUSH_CURSOR => self.push_cursors.load(&key, value),
            Table::KEY => self.keys.load(key, value),
            Table::KEY_CLOCK => self.keys.load_clock(value),
            Table::FENCE => self.fences.load(key, value),
            Table::PREDECESSOR => self.predecessors.load(key, value),
            Table::CONNECTION => self.connections.load(key, value),
            Table::AWAITED_HISTORY => {
                read_whole(value, "awaited history").map(|it| self.history.awaited = Some(it))
            }
            Table::ERASURE => self.erasures.load(key, value),
            Table::COPY_TOPICS => self.copy_topics.load(value),
            Table::ERASURE_RECORD => self.erasure_record.load(&key, value),
            Table::ERASURE_PAGE => Ok(()),
            Table::SHARE_GROUP => self.share_groups.load(key, value),
            Table::SKIPPED => self.skipped.load(key, value),
            Table::RETAINED => self.retained.load(value),
            Table::CLEARING => self.clearings.load(key, value),
            Table::SCHEDULED => self.scheduled.load(key, value),
            Table::EXPIRIES => self.expiries.load(value),
            Table::OUTBOX => self.outbox.load(key, value),
            Table::OUTBOX_USERS => self.sessions.effects.outbox_space.load(value),
            Table::TOPIC_MEMBERSHIP
            | Table::MEMBERSHIP_PAGE
            | Table::UNCONFIRMED_USER
            | Table::MEMBER_PARTITIONS
            | Table::SESSION_PARTITIONS
            | Table::ERASED_CHAT
            | Table::CLOSING_GROUP
            | Table::DIRECTORY => self.topic_memberships.load(table, key, value),
            Table::HISTORY => self.history.load(value),
            Table::HISTORY_USERS => self.history_quota.load(key, value),
            Table::SINKS => self.sinks.load(value),
            Table::SINK_OMISSIONS => self.sinks.load_omissions(value),
            Table::TRIMMED => self.kept.load_trimmed(&value),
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
