//! The pass by time: it gives each message a log index of its own, and tells memberships where
//! their times fall. All partitions share the counter, so a time has one position in all of them.
//!
//! ```text
//! record = time origin rank draft
//!        | time 0 query
//! ```

use std::io;
use std::path::Path;

use bytes::{Buf as _, BufMut as _};
use magpie_state::Position;
use magpie_state::partition::DISORDER_MS_MAX;

use crate::findings::{Findings, Origin};
use crate::history::History;
use crate::members::{Evidence, Members};
use crate::record::{Draft, IdKind, put_id, take_id};
use crate::references::{ORDINAL, References};
use crate::rules::{FLOOR, Rule, admit_qos0};
use crate::sorter::Sorter;

/// Takes the place of an origin, and precedes all of them.
const QUERY: u64 = 0;

pub(crate) struct Timeline {
    by_time: Sorter,
    /// The messages from dumps, by topic and id.
    dumped: Sorter,
}

/// The place of a message in the order.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
struct Key {
    time_ms: u64,
    origin: Origin,
    /// Above 0 if the other fields are those of a message that this one must follow.
    rank: u32,
}

impl Timeline {
    pub(crate) fn new(scratch: &Path) -> Self {
        Self {
            by_time: Sorter::new(scratch),
            dumped: Sorter::new(scratch),
        }
    }

    pub(crate) fn add_message(&mut self, draft: &Draft<'_>) -> io::Result<()> {
        if draft.is_dumped {
            return self.dumped.push(|out| {
                put_id(out, draft.topic, draft.id);
                draft.put(out);
            });
        }
        self.by_time.push(|out| Key::of(draft).put(draft, out))
    }

    /// Requests the position that follows all messages before a time.
    pub(crate) fn add_query(&mut self, before_ms: u64, query: &[u8]) -> io::Result<()> {
        self.by_time.push(|out| {
            out.put_u64(before_ms);
            out.put_u64(QUERY);
            out.extend_from_slice(query);
        })
    }

    pub(crate) fn absorb(&mut self, other: Self) -> io::Result<()> {
        self.by_time.absorb(other.by_time)?;
        self.dumped.absorb(other.dumped)
    }

    /// Returns a log index above all messages.
    pub(crate) fn number(
        mut self,
        references: &mut References,
        history: &mut History,
        members: &mut Members,
        findings: &Findings,
    ) -> io::Result<u64> {
        add_dumped(self.dumped, &mut self.by_time, &mut history.rules)?;
        let mut records = self.by_time.finish()?;
        // The first index is for the missing messages that precede all others.
        let mut index = FLOOR + 1;
        while let Some(mut record) = records.peek() {
            let _time_ms = record.get_u64();
            if record.get_u64() == QUERY {
                members.answer(record, Evidence::Time, Position::end_of(index))?;
            } else {
                let _rank = record.get_u32();
                let draft = Draft::read(record);
                index += 1;
                let position = Position::at(index, ORDINAL);
                history.reserve(index, &draft, findings);
                references.add_message(position, &draft)?;
                if draft.link.is_none() {
                    history.add(position, &draft)?;
                }
            }
            records.advance()?;
        }
        Ok(index + 1)
    }
}

/// Keeps each dumped topic in the order of its ids, although its times come from several clocks.
fn add_dumped(dumped: Sorter, by_time: &mut Sorter, rules: &mut [Rule]) -> io::Result<()> {
    let mut records = dumped.finish()?;
    let mut last_topic = String::new();
    let mut last: Option<(IdKind, Key)> = None;
    while let Some(mut record) = records.peek() {
        let (topic, id) = take_id(&mut record);
        let draft = Draft::read(record);
        if draft.archived().is_qos0() {
            admit_qos0(rules, topic);
        }
        let kind = IdKind::of(id);
        let mut key = Key::of(&draft);
        if let Some((_, before)) = last.filter(|it| it.0 == kind && last_topic == topic)
            && key < before
            && before.time_ms - key.time_ms <= DISORDER_MS_MAX
        {
            key = before;
            key.rank += 1;
        }
        by_time.push(|out| key.put(&draft, out))?;
        topic.clone_into(&mut last_topic);
        last = Some((kind, key));
        records.advance()?;
    }
    Ok(())
}

impl Key {
    const fn of(draft: &Draft<'_>) -> Self {
        Self {
            time_ms: draft.time_ms,
            origin: draft.origin,
            rank: 0,
        }
    }

    fn put(self, draft: &Draft<'_>, out: &mut Vec<u8>) {
        out.put_u64(self.time_ms);
        out.put_u64(self.origin.0);
        out.put_u32(self.rank);
        draft.put(out);
    }
}
