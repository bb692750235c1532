//! The pass by old id: each message meets the messages and the memberships that name it.
//!
//! ```text
//! record = topic id TARGET position origin time is_amendment [expiry]
//!        | topic id (DELETE | LINK) position draft
//!        | topic id QUERY query
//! ```

use std::io;
use std::ops::RangeInclusive;
use std::path::Path;

use bytes::{Buf as _, BufMut as _};
use magpie_codec::{Amendment, MessageId, Text};
use magpie_state::{Archived, PartitionId, Position};

use crate::findings::{Findings, Origin};
use crate::history::History;
use crate::members::{Evidence, Members};
use crate::record::{Draft, IdKind, Link, put_id, take_id};
use crate::rules::FLOOR;
use crate::sorter::Sorter;

/// The ordinal of a message within its log index. The one below stands for a missing message that
/// it names, and those above are for edits and deletes that must move behind it.
pub(crate) const ORDINAL: u32 = 1;
/// The ordinals of the missing messages that follow a message in a dump. Further ones share the last.
const VACANCIES: RangeInclusive<u32> = 0x8000..=0xfffe;

// The kinds of records, in the order in which they are needed.
const TARGET: u8 = 0;
const DELETE: u8 = 1;
const LINK: u8 = 2;
const QUERY: u8 = 3;

pub(crate) struct References(Sorter);

/// The message that has an id.
#[derive(Clone, Copy)]
struct Target {
    position: Position,
    origin: Origin,
    time_ms: u64,
    is_amendment: bool,
    expires_ms: Option<u64>,
}

/// The state of the pass within the records of one id.
#[derive(Default)]
struct Group {
    target: Option<Target>,
    /// The position that stands for a missing target.
    vacancy: Option<Position>,
    is_deleted: bool,
    moved: u32,
}

impl References {
    pub(crate) fn new(scratch: &Path) -> Self {
        Self(Sorter::new(scratch))
    }

    /// Notes the id of a message, and takes the whole message if it has a link.
    pub(crate) fn add_message(&mut self, position: Position, draft: &Draft<'_>) -> io::Result<()> {
        if !draft.id.is_empty() {
            self.0.push(|out| {
                put_id(out, draft.topic, draft.id);
                out.push(TARGET);
                Target::put(position, draft, out);
            })?;
        }
        if let Some((link, target)) = draft.link {
            self.0.push(|out| {
                put_id(out, draft.topic, target);
                out.push(if link == Link::Delete { DELETE } else { LINK });
                out.put_u64(position.0);
                draft.put(out);
            })?;
        }
        Ok(())
    }

    /// Requests the position of a message.
    pub(crate) fn add_query(&mut self, topic: &str, id: &str, query: &[u8]) -> io::Result<()> {
        self.0.push(|out| {
            put_id(out, topic, id);
            out.push(QUERY);
            out.extend_from_slice(query);
        })
    }

    pub(crate) fn absorb(&mut self, other: Self) -> io::Result<()> {
        self.0.absorb(other.0)
    }

    pub(crate) fn resolve(
        self,
        history: &mut History,
        members: &mut Members,
        findings: &Findings,
    ) -> io::Result<()> {
        let mut records = self.0.finish()?;
        let mut last_topic = String::new();
        let mut last_id = String::new();
        let mut group = Group::default();
        // The topic's last message among those whose ids have an order.
        let mut lower = None;
        while let Some(mut record) = records.peek() {
            let (topic, id) = take_id(&mut record);
            if topic != last_topic || id != last_id {
                id.clone_into(&mut last_id);
                group = Group::default();
            }
            if topic != last_topic {
                topic.clone_into(&mut last_topic);
                lower = None;
            }
            let kind = IdKind::of(id);
            match record.get_u8() {
                TARGET => {
                    let target = Target::read(record);
                    if let Some(other) = group.target.replace(target) {
                        let what = format!("id {id:?} in {topic:?}");
                        findings.duplicate(target.origin, other.origin, &what);
                    }
                    if kind != IdKind::Text {
                        lower = Some((kind, target.position));
                    }
                }
                QUERY => {
                    let (evidence, position) = group.locate(kind, lower);
                    members.answer(record, evidence, position)?;
                }
                _ => {
                    let position = Position(record.get_u64());
                    // Members see an edit only if they may see its original, so a missing one
                    // keeps its place among their joins and cleared positions.
                    let is_placed = group.target.is_some() || group.vacancy.is_some();
                    if !is_placed && matches!(kind, IdKind::Dumped(_)) {
                        let vacancy = vacancy_after(lower.map(|it| it.1));
                        group.vacancy = Some(vacancy.min(Position(position.0 - 1)));
                        lower = Some((kind, vacancy));
                    }
                    group.link(position, Draft::read(record), history, findings)?;
                }
            }
            records.advance()?;
        }
        Ok(())
    }
}

impl Group {
    fn locate(&self, kind: IdKind, lower: Option<(IdKind, Position)>) -> (Evidence, Position) {
        match (self.target, lower) {
            (Some(target), _) => (Evidence::Id, target.position),
            (None, Some((other, position))) if other == kind => (Evidence::Id, position),
            (None, None) if kind != IdKind::Text => (Evidence::Id, Position::START),
            (None, _) => (Evidence::None, Position::START),
        }
    }

    /// Passes a message that names this id on to history, unless it has lost its purpose.
    fn link(
        &mut self,
        mut position: Position,
        mut draft: Draft<'_>,
        history: &mut History,
        findings: &Findings,
    ) -> io::Result<()> {
        let (link, id) = draft.link.expect("only messages with a link come here");
        let origin = draft.origin;
        // A database lacks the originals that were deleted, whose text must not return in an edit.
        // A dump has no such edits, but lacks the originals that have left history.
        let is_gone = self.target.is_none() && !matches!(IdKind::of(id), IdKind::Dumped(_));
        if link == Link::Edit && (self.is_deleted || is_gone) {
            findings.warn(
                origin,
                "edits that are left out, because the original is missing or deleted",
            );
            return Ok(());
        }
        if let Some(target) = self.target.filter(|_| draft.is_amendment()) {
            if target.is_amendment {
                findings.conflict(origin, "it names an edit or a delete: name the original");
            }
            if link == Link::Delete && !std::mem::replace(&mut self.is_deleted, true) {
                findings.warn(
                    target.origin,
                    "messages that are left out, because a line deletes them",
                );
                history.remove(target.position, draft.topic)?;
            }
            if position < target.position {
                self.moved += 1;
                if ORDINAL + self.moved == *VACANCIES.start() {
                    findings.conflict(
                        origin,
                        "too many edits precede their original: check the times",
                    );
                }
                if draft.time_ms < target.time_ms {
                    findings.warn(
                        origin,
                        "edits and deletes that get their original's later time",
                    );
                }
                position = Position::at(target.position.index(), ORDINAL + self.moved);
                draft.time_ms = target.time_ms;
            }
        }
        if self.target.is_none() && !draft.is_amendment() {
            findings.warn(
                origin,
                "replies and reactions to a message that is not in the input",
            );
        }
        let vacancy = *self.vacancy.get_or_insert(Position(position.0 - 1));
        let named = self.target.map_or(vacancy, |it| it.position);
        let expires_ms = self.target.and_then(|it| it.expires_ms);
        let (flags, body) = linked_body(&draft, link, history.id(draft.topic, named), expires_ms);
        history.add(
            position,
            &Draft {
                flags,
                body: &body,
                ..draft
            },
        )
    }
}

fn vacancy_after(lower: Option<Position>) -> Position {
    let index = lower.map_or(FLOOR + 1, Position::index);
    let [first, last] = [VACANCIES.start(), VACANCIES.end()].map(|it| Position::at(index, *it));
    Position(lower.unwrap_or_default().0 + 1).clamp(first, last)
}

/// The flags and the body of a message, with the properties that name its target.
fn linked_body(
    draft: &Draft<'_>,
    link: Link,
    target: MessageId,
    target_expires_ms: Option<u64>,
) -> (u8, Vec<u8>) {
    let stored = draft.archived().decode(PartitionId(0), Position::START);
    let stored = stored.expect("the parser has encoded it");
    let mut properties = stored.message.properties.clone().unwrap_or_default();
    let id = Text::try_from(target.text().as_str()).expect("letters and digits are a text");
    let name = Text::from_static(link.property());
    properties.user_properties.insert(0, (name, id));
    let (_, original, _) = target.parts();
    properties.amendment = link.amendment().map(|kind| Amendment { kind, original });
    // An edit expires with its original, or a version of the text would stay.
    if let Some(expires_ms) = target_expires_ms.filter(|_| link == Link::Edit) {
        let left_s = expires_ms.saturating_sub(draft.time_ms) / 1000;
        let own_s = properties.expiry_interval_s.unwrap_or(u32::MAX);
        properties.expiry_interval_s = Some(left_s.min(own_s.into()) as u32);
    }
    Archived::encode(
        stored.qos,
        stored.retain,
        &properties,
        &stored.message.payload,
    )
}

impl Target {
    fn put(position: Position, draft: &Draft<'_>, out: &mut Vec<u8>) {
        out.put_u64(position.0);
        out.put_u64(draft.origin.0);
        out.put_u64(draft.time_ms);
        out.push(draft.is_amendment().into());
        if let Some(expires_ms) = draft.archived().expires_ms() {
            out.put_u64(expires_ms);
        }
    }

    fn read(mut rest: &[u8]) -> Self {
        Self {
            position: Position(rest.get_u64()),
            origin: Origin(rest.get_u64()),
            time_ms: rest.get_u64(),
            is_amendment: rest.get_u8() != 0,
            expires_ms: rest.try_get_u64().ok(),
        }
    }
}
