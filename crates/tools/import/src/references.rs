//! The pass by old id: each message meets the messages and the memberships that name it.
//!
//! ```text
//! record = topic id TARGET target
//!        | topic id (DELETE | LINK) position draft
//!        | topic id QUERY window query
//! ```
//!
//! An edit, a delete or a reaction moves behind the message that it names, and so gets another id.
//! The messages that name such a message therefore wait for a second round.

use std::io;
use std::ops::RangeInclusive;
use std::path::Path;

use bytes::{Buf as _, BufMut as _};
use magpie_codec::{Amendment, MessageId, Text};
use magpie_state::{Archived, PartitionId, Position};

use crate::findings::Findings;
use crate::history::History;
use crate::members::{Members, Window};
use crate::places::Places;
use crate::record::{Draft, IdKind, Link, put_id, take_id};
use crate::rules::FLOOR;
use crate::sorter::{Sorted, Sorter};
use crate::target::Target;

/// The ordinal of a message within its log index. The one below stands for a missing message that
/// it names, and those above are for the messages that must move behind it.
pub(crate) const ORDINAL: u32 = 1;
/// The ordinals of the missing messages that follow a message in a dump. Further ones share the last.
const VACANCIES: RangeInclusive<u32> = 0x8000..=0xfffe;

// The kinds of records, in the order in which they are needed.
const TARGET: u8 = 0;
const DELETE: u8 = 1;
const LINK: u8 = 2;
const QUERY: u8 = 3;

pub(crate) struct References(Sorter);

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
        let target = Target::of(position, draft);
        // A message without an id shows that the chat's ids do not place every marker.
        if !draft.id.is_empty() || target.is_shown {
            self.add_target(draft.topic, draft.id, &target)?;
        }
        self.add_link(position, draft)
    }

    fn add_target(&mut self, topic: &str, id: &str, target: &Target) -> io::Result<()> {
        self.0.push(|out| {
            put_id(out, topic, id);
            out.push(TARGET);
            target.put(out);
        })
    }

    fn add_link(&mut self, position: Position, draft: &Draft<'_>) -> io::Result<()> {
        let Some((link, target)) = draft.link else {
            return Ok(());
        };
        self.0.push(|out| {
            put_id(out, draft.topic, target);
            out.push(if link == Link::Delete { DELETE } else { LINK });
            out.put_u64(position.0);
            draft.put(out);
        })
    }

    /// Requests the position of a message.
    pub(crate) fn add_query(
        &mut self,
        topic: &str,
        id: &str,
        window: Window,
        query: &[u8],
    ) -> io::Result<()> {
        self.0.push(|out| {
            put_id(out, topic, id);
            out.push(QUERY);
            window.put(out);
            out.extend_from_slice(query);
        })
    }

    pub(crate) fn absorb(&mut self, other: Self) -> io::Result<()> {
        self.0.absorb(other.0)
    }

    pub(crate) fn resolve(
        self,
        scratch: &Path,
        history: &mut History,
        members: &mut Members,
        findings: &Findings,
    ) -> io::Result<()> {
        let mut places = Places::new(scratch);
        let mut later = Self::new(scratch);
        let mut records = self.0.finish()?;
        let mut key = Vec::new();
        let mut last_topic = String::new();
        while next_key(&records, &mut key) {
            let (topic, id) = take_id(&mut &key[..]);
            if topic != last_topic {
                topic.clone_into(&mut last_topic);
                places.end_chat()?;
            }
            let kind = IdKind::of(id);
            let mut group = Group::default();
            let mut is_postponed = false;
            while let Some(mut record) = records.peek_in(&key) {
                match record.get_u8() {
                    TARGET => {
                        let target = Target::read(record);
                        if let Some(other) = group.target.replace(target)
                            && !id.is_empty()
                        {
                            let what = format!("id {id:?} in {topic:?}");
                            findings.duplicate(target.origin, other.origin, &what);
                        }
                        places.add_message(kind, &target)?;
                    }
                    QUERY => {
                        let window = Window::read(&mut record);
                        places.ask(kind, group.target.as_ref(), window, record, members)?;
                    }
                    _ => {
                        let (position, draft) = (Position(record.get_u64()), Draft::read(record));
                        if let Some(target) = group.target.filter(Target::may_move) {
                            if !std::mem::replace(&mut is_postponed, true) {
                                later.add_target(topic, id, &target)?;
                            }
                            later.add_link(position, &draft)?;
                        } else {
                            // Members see an edit only if they may see its original, so a missing
                            // one keeps its place among their joins and cleared positions.
                            if draft.is_dumped && group.target.is_none() && group.vacancy.is_none()
                            {
                                let vacancy = places.add_missing(kind, vacancy_after);
                                group.vacancy = Some(vacancy.min(Position(position.0 - 1)));
                            }
                            group.link(position, draft, Some(&mut later), history, findings)?;
                        }
                    }
                }
                records.advance()?;
            }
        }
        places.finish(members)?;
        later.resolve_postponed(history, findings)
    }

    /// The second round. A target that has moved has a second record, with a higher position.
    fn resolve_postponed(self, history: &mut History, findings: &Findings) -> io::Result<()> {
        let mut records = self.0.finish()?;
        let mut key = Vec::new();
        while next_key(&records, &mut key) {
            let mut group = Group::default();
            while let Some(mut record) = records.peek_in(&key) {
                if record.get_u8() == TARGET {
                    group.target = Some(Target::read(record));
                } else {
                    let position = Position(record.get_u64());
                    group.link(position, Draft::read(record), None, history, findings)?;
                }
                records.advance()?;
            }
        }
        Ok(())
    }
}

/// Copies the topic and the id of the next record to `key`. Returns false at the end.
fn next_key(records: &Sorted, key: &mut Vec<u8>) -> bool {
    let Some(record) = records.peek() else {
        return false;
    };
    let mut rest = record;
    take_id(&mut rest);
    record[..record.len() - rest.len()].clone_into(key);
    true
}

impl Group {
    /// Passes a message that names this id on to history, unless it has lost its purpose. `later`
    /// is the next round, if there is one.
    fn link(
        &mut self,
        mut position: Position,
        mut draft: Draft<'_>,
        later: Option<&mut References>,
        history: &mut History,
        findings: &Findings,
    ) -> io::Result<()> {
        let (link, _) = draft.link.expect("only messages with a link come here");
        let origin = draft.origin;
        // A database lacks the originals that were deleted, whose text must not return in an edit.
        // A dump has no such edits, but lacks the originals that have left history.
        let is_gone = self.target.is_none() && !draft.is_dumped;
        if link == Link::Edit && (self.is_deleted || is_gone) {
            findings.warn(
                origin,
                "edits that are left out, because the original is missing or deleted",
            );
            return Ok(());
        }
        if let Some(target) = self.target {
            if draft.is_amendment() && target.is_amendment {
                findings.conflict(origin, "it names an edit or a delete: name the original");
            }
            if link == Link::Delete && !std::mem::replace(&mut self.is_deleted, true) {
                findings.warn(
                    target.origin,
                    "messages that are left out, because a line deletes them",
                );
                history.remove(target.position, draft.topic)?;
            }
            // Readers look for the reactions to a message behind it. A dump keeps its order.
            let is_reaction = || later.is_some() && !draft.is_dumped && !draft.is_shown();
            if position < target.position && (draft.is_amendment() || is_reaction()) {
                position = self.move_behind(&target, &mut draft, findings);
                if let Some(later) = later.filter(|_| !draft.id.is_empty()) {
                    later.add_target(draft.topic, draft.id, &Target::of(position, &draft))?;
                }
            }
        } else if link == Link::Edit {
            // Nothing proves that a line is from a dump.
            let what = "edits that stay although the original is missing, because they look like a dump's; if they are not, remove \"retain\"";
            findings.warn(origin, what);
        } else if !draft.is_amendment() {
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

    /// Gives a message the time of its target, and returns its position behind that.
    fn move_behind(
        &mut self,
        target: &Target,
        draft: &mut Draft<'_>,
        findings: &Findings,
    ) -> Position {
        let index = target.position.index();
        self.moved += 1;
        // A target that has moved has no free ordinals behind it.
        if ORDINAL + self.moved == *VACANCIES.start()
            || target.position != Position::at(index, ORDINAL)
        {
            let cause = "too many lines precede the message that they name: check the times, and put the messages first";
            findings.conflict(draft.origin, cause);
        }
        if draft.time_ms < target.time_ms {
            let what = if draft.is_amendment() {
                "edits and deletes that get their original's later time"
            } else {
                "reactions that get their message's later time"
            };
            findings.warn(draft.origin, what);
        }
        draft.time_ms = target.time_ms;
        Position::at(index, (ORDINAL + self.moved).min(*VACANCIES.start()))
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
