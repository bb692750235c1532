//! Cohorts. The caught-up sessions of one node share their floors, so that their progress takes one row.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes};

use super::super::{Changed, table};
use super::cursors;
use super::session::Session;
use crate::wire::{Wire, put_list, read, read_u64};
use crate::{Cursor, DecodeError, Epoch, NodeIncarnation, PartitionId, Position};

#[derive(Debug, Default)]
pub(in super::super) struct Cohorts {
    by_stream: BTreeMap<NodeIncarnation, Cohort>,
}

/// A session's incarnation, which orders the sessions equally on all replicas, and its number.
type Attached = (Epoch, u32);

#[derive(Debug, Default)]
struct Cohort {
    /// For each partition, ascending, the position up to which all sessions of the cohort are done.
    floors: Vec<(PartitionId, Position)>,
    /// The sessions attached through this incarnation, in the cohort or not. Derived from the sessions.
    attached: BTreeSet<Attached>,
    /// When the node last reported, in Unix milliseconds; 0 if that is unknown.
    alive_ms: u64,
}

impl Cohorts {
    /// A session's cursors, merged with the floors of its cohort.
    pub(super) fn cursors_of(&self, session: &Session) -> Vec<Cursor> {
        let mut cursors = session.cursors.to_vec();
        if let Some(attachment) = &session.attachment
            && attachment.is_joined
        {
            cursors::merge_floors(&mut cursors, self.floors(attachment.holder));
        }
        cursors
    }

    /// The higher of a session's own floor and that of its cohort.
    pub(super) fn floor_of(&self, session: &Session, partition: PartitionId) -> Position {
        let own = cursors::floor(&session.cursors, partition);
        match &session.attachment {
            Some(attachment) if attachment.is_joined => {
                own.max(self.floor(attachment.holder, partition))
            }
            _ => own,
        }
    }

    /// When a session's client was last known to be connected, in Unix milliseconds.
    pub(super) fn last_seen_ms(&self, session: &Session) -> Option<u64> {
        let alive_ms = session
            .attached()
            .map_or(0, |(_, holder)| self.alive_ms(holder));
        Some(session.last_seen_ms.max(alive_ms)).filter(|ms| *ms > 0)
    }

    fn floors(&self, stream: NodeIncarnation) -> &[(PartitionId, Position)] {
        self.by_stream
            .get(&stream)
            .map_or(&[], |cohort| &cohort.floors)
    }

    pub(super) fn floor(&self, stream: NodeIncarnation, partition: PartitionId) -> Position {
        let floors = self.floors(stream);
        match floors.binary_search_by_key(&partition, |(of, _)| *of) {
            Ok(at) => floors[at].1,
            Err(_) => Position::START,
        }
    }

    pub(super) fn raise(
        &mut self,
        stream: NodeIncarnation,
        floors: &[(PartitionId, Position)],
        changed: &mut Changed,
    ) {
        if floors.is_empty() {
            return;
        }
        changed.insert(key(stream));
        let known = &mut self.by_stream.entry(stream).or_default().floors;
        for (partition, floor) in floors {
            match known.binary_search_by_key(partition, |(of, _)| *of) {
                Ok(at) => known[at].1 = known[at].1.max(*floor),
                Err(at) => known.insert(at, (*partition, *floor)),
            }
        }
    }

    fn alive_ms(&self, stream: NodeIncarnation) -> u64 {
        self.by_stream
            .get(&stream)
            .map_or(0, |cohort| cohort.alive_ms)
    }

    /// Has no effect before the first floors, because the cohort has no row until then.
    pub(in super::super) fn set_alive_ms(
        &mut self,
        stream: NodeIncarnation,
        at_ms: u64,
        changed: &mut Changed,
    ) {
        let cohort = self.by_stream.get_mut(&stream);
        if let Some(cohort) = cohort.filter(|it| !it.floors.is_empty()) {
            cohort.alive_ms = at_ms;
            changed.insert(key(stream));
        }
    }

    pub(super) fn attach(&mut self, stream: NodeIncarnation, session: Attached) {
        debug_assert!(
            self.by_stream
                .values()
                .all(|it| !it.attached.contains(&session)),
            "a session is attached through one node"
        );
        self.by_stream
            .entry(stream)
            .or_default()
            .attached
            .insert(session);
    }

    pub(super) fn detach(&mut self, stream: NodeIncarnation, session: Attached) {
        if let Some(cohort) = self.by_stream.get_mut(&stream) {
            debug_assert!(
                cohort.attached.contains(&session),
                "the holder lists each of its sessions"
            );
            cohort.attached.remove(&session);
            if cohort.attached.is_empty() && cohort.floors.is_empty() {
                self.by_stream.remove(&stream);
            }
        }
    }

    /// The node incarnations that have an attachment or floors.
    pub(in super::super) fn streams(&self) -> impl Iterator<Item = NodeIncarnation> + '_ {
        self.by_stream.keys().copied()
    }

    pub(super) fn attached(&self) -> usize {
        self.by_stream
            .values()
            .map(|cohort| cohort.attached.len())
            .sum()
    }

    /// The sessions attached through an incarnation, oldest first.
    pub(super) fn held_by(&self, stream: NodeIncarnation) -> impl Iterator<Item = Attached> {
        let cohort = self.by_stream.get(&stream).into_iter();
        cohort.flat_map(|cohort| cohort.attached.iter().copied())
    }

    /// Removes an incarnation, after all its sessions are detached.
    pub(super) fn end(&mut self, stream: NodeIncarnation, changed: &mut Changed) {
        debug_assert!(
            self.held_by(stream).next().is_none(),
            "an incarnation ends after its sessions are detached"
        );
        if self.by_stream.remove(&stream).is_some() {
            changed.insert(key(stream));
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        let with_row = self
            .by_stream
            .iter()
            .filter(|(_, cohort)| !cohort.floors.is_empty());
        with_row.map(|(stream, _)| key(*stream))
    }

    pub(in super::super) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let stream = read(&mut Bytes::copy_from_slice(key), "cohort").ok()?;
        let floors = self.floors(stream);
        let mut out = Vec::new();
        put_list(&mut out, floors);
        if self.alive_ms(stream) > 0 {
            out.put_u64_le(self.alive_ms(stream));
        }
        (!floors.is_empty()).then_some(out)
    }

    pub(in super::super) fn load(
        &mut self,
        mut key: Bytes,
        mut value: Bytes,
    ) -> Result<(), DecodeError> {
        let stream = read(&mut key, "cohort")?;
        let cohort = self.by_stream.entry(stream).or_default();
        cohort.floors = read(&mut value, "floors")?;
        if !value.is_empty() {
            cohort.alive_ms = read_u64(&mut value, "time of a report")?;
        }
        Ok(())
    }
}

fn key(stream: NodeIncarnation) -> Vec<u8> {
    let mut key = Vec::with_capacity(25);
    key.put_u8(table::COHORT);
    stream.put(&mut key);
    key
}
