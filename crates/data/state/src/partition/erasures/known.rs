//! The erasures that a restore has found in its sources, and their application to an older state. See ADR 36.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::record::ErasureRecord;
use crate::partition::{PartitionState, table};
use crate::{
    Archived, DecodeError, ErasedBy, Erasure, Erasures, Position, RecordedErasure, Row, name_digest,
};

/// The recorded and pending erasures of one partition, from any number of sources.
#[derive(Debug, Default)]
pub struct KnownErasures {
    /// By position and encoded erasure: after a split, the children's erasures may have the same positions.
    all: BTreeMap<(Position, Vec<u8>), RecordedErasure>,
    filter: DigestFilter,
}

/// Tests messages against erasures that have digests for names. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct DigestFilter(Erasures);

impl KnownErasures {
    /// Adds an erasure, unless it is known as completed.
    pub fn insert(&mut self, recorded: RecordedErasure) {
        let mut encoded = Vec::new();
        recorded.erasure.encode(&mut encoded);
        self.filter.insert(&recorded);
        let known = self
            .all
            .entry((recorded.at, encoded))
            .or_insert_with(|| recorded.clone());
        known.completed_ms = known.completed_ms.or(recorded.completed_ms);
    }

    /// The erasures in a row of a partition, which are none for most rows.
    ///
    /// # Errors
    /// A row that this version cannot read.
    pub fn in_row(key: &[u8], value: &[u8]) -> Result<Vec<RecordedErasure>, DecodeError> {
        match key.first().copied() {
            Some(table::ERASURE_PAGE) => RecordedErasure::decode_all(Bytes::copy_from_slice(value)),
            Some(table::ERASURE) => {
                let mut state = PartitionState::default();
                state.load_row(Row {
                    key: key.to_vec(),
                    value: Some(value.to_vec().into()),
                })?;
                Ok(state
                    .pending_erasures()
                    .as_recorded(Position::START)
                    .collect())
            }
            _ => Ok(Vec::new()),
        }
    }

    /// Adds the erasures that a state has in memory.
    pub fn insert_from(&mut self, state: &PartitionState) {
        let pages = state
            .erasure_record
            .unwritten()
            .map(|(key, page)| Self::in_row(&key, page));
        let completed = pages.flat_map(|it| it.expect("a state reads the rows that it writes"));
        completed
            .chain(state.pending_erasures().as_recorded(Position::START))
            .for_each(|it| self.insert(it));
    }

    /// Adds the erasures of a log that equals the restored one only up to `common`, as if they
    /// followed the restored one's `end`. Those of single messages after `common` are left out,
    /// because the restored log has other messages at their positions.
    pub fn insert_forked(&mut self, forked: Self, common: Position, end: Position) {
        for mut recorded in forked.all.into_values().filter(|it| it.at > common) {
            if !matches!(recorded.erasure, Erasure::Message(_, original) if original > common) {
                recorded.at = Position(recorded.at.0 - common.0 + end.0);
                self.insert(recorded);
            }
        }
    }

    /// The test for messages.
    pub const fn filter(&self) -> &DigestFilter {
        &self.filter
    }

    /// The number of erasures of messages above a position.
    pub fn count_above(&self, above: Position) -> usize {
        self.all
            .values()
            .filter(|it| it.at > above && it.erasure.names_messages())
            .count()
    }

    /// Removes from a state what the erasures name, and makes them its record. The state ends at `end`, and has not been
    /// [restored](crate::partition::Restore) yet. `left_out` are its messages that the [filter](Self::filter) hides, and the caller has not stored.
    pub fn apply(
        &self,
        state: &mut PartitionState,
        end: Position,
        left_out: &[Position],
        now_ms: u64,
    ) {
        let mut all = Vec::from_iter(self.all.values().cloned());
        // The new cluster completes and records the pending ones itself.
        let pending: BTreeMap<_, _> = state
            .pending_erasures()
            .as_recorded(Position::START)
            .map(|it| (it.at, it.erasure))
            .collect();
        all.retain(|it| pending.get(&it.at) != Some(&it.erasure));
        for recorded in &mut all {
            recorded.completed_ms.get_or_insert(now_ms);
        }
        state.erasure_record = ErasureRecord::of(all);
        state.kept.leave_out(left_out);
        if self.all.keys().next_back().is_none_or(|(at, _)| *at <= end) {
            return;
        }
        state.prepare_sessions();
        // A table that loses rows here must also lose them to an erasure in a running cluster.
        let PartitionState {
            copy_topics,
            outbox,
            retained,
            scheduled,
            sessions,
            connections,
            topic_memberships,
            changed,
            // These were handled above.
            erasures: _,
            erasure_record: _,
            kept: _,
            // `erase_heavy_users` removes the names from these.
            keys: _,
            history_quota: _,
            // Nothing is erased from these.
            streams: _,
            received: _,
            events: _,
            push_cursors: _,
            fences: _,
            predecessors: _,
            share_groups: _,
            skipped: _,
            clearings: _,
            expiries: _,
            history: _,
            sinks: _,
            limits: _,
            version: _,
            digest: _,
        } = state;
        let filter = &self.filter;
        // The restore seals these batches after it has numbered the others.
        for recorded in self.all.values().filter(|it| it.at > end) {
            copy_topics.forward_recorded(&recorded.erasure, now_ms, outbox, changed);
        }
        retained.erase_if(|message, at| filter.reason(message, at).is_some());
        scheduled.erase_if(
            |message, at| filter.names(message.topic, message.sender, at),
            changed,
        );
        // The erasure of a user has also ended their sessions, without wills, and their memberships.
        let is_erased = |user: &str| filter.names(b"", user.as_bytes(), end);
        sessions.erase_users(is_erased, changed);
        connections.erase_users(is_erased, changed);
        topic_memberships.erase_users(is_erased, changed);
        state.erase_heavy_users(|user| filter.names(b"", user, end));
    }
}

impl DigestFilter {
    /// Adds an erasure.
    pub fn insert(&mut self, recorded: &RecordedErasure) {
        self.0.insert(recorded.at, &recorded.erasure);
    }

    /// Why a message is erased; `None` if it is not.
    #[must_use]
    pub fn reason(&self, message: &Archived<'_>, position: Position) -> Option<ErasedBy> {
        if self.0.is_empty() {
            return None;
        }
        let digested = Archived {
            topic: &name_digest(message.topic),
            sender: &name_digest(message.sender),
            ..*message
        };
        self.0.reason(&digested, position)
    }

    /// Whether a message is erased, without regard to edits and expiry.
    fn names(&self, topic: &[u8], sender: &[u8], position: Position) -> bool {
        self.0
            .hides_original(&name_digest(topic), &name_digest(sender), position)
    }
}
