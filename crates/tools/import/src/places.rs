//! Finds the positions of the old ids that memberships name, within the pass by old id.
//!
//! An id is opaque, and may belong to a message that the source has deleted. The order of integer
//! ids counts only if the times of the chat confirm it, which is known at the end of the chat. Until
//! then, the questions wait on a stack on disk, which returns the chat's summary first. A few ids
//! can ascend by chance, so a marker's own time must agree with the order too.
//!
//! ```text
//! record = depth CHAT order has_integers has_others has_own
//!        | depth HIGHER position time
//!        | depth INTEGER target is_shown any shown shown_ms window query
//!        | depth BEFORE_DUMP query
//! ```

use std::io;
use std::path::Path;

use bytes::{Buf as _, BufMut as _};
use magpie_state::Position;
use magpie_state::partition::DISORDER_MS_MAX;

use crate::members::{Evidence, Members, Window};
use crate::record::IdKind;
use crate::sorter::Sorter;
use crate::target::Target;

const CHAT: u8 = 0;
/// A message that may be the earliest one with a higher id than that of a question.
const HIGHER: u8 = 1;
const INTEGER: u8 = 2;
/// An id with the form of a message id, which precedes all messages from a dump.
const BEFORE_DUMP: u8 = 3;

/// Takes the messages and the questions of each chat in the order of their ids.
pub(crate) struct Places {
    stack: Sorter,
    depth: u64,
    chat: Chat,
}

#[derive(Default)]
struct Chat {
    summary: Summary,
    has_questions: bool,
    /// Whether the chat has shown no message with an integer id since the last question.
    ends_with_question: bool,
    /// The highest position among the messages with integer ids so far.
    any: Position,
    /// The same for those that a chat shows, and their latest time.
    shown: Position,
    shown_ms: u64,
    /// The earliest time of those messages, and whether one precedes another with a lower id.
    first_ms: Option<u64>,
    has_inversion: bool,
    /// The last message from a dump, which may be a missing one.
    dumped: Option<(IdKind, Position)>,
}

#[derive(Clone, Copy, Default)]
struct Summary {
    order: Order,
    /// Whether the chat shows messages with integer ids, with other ids or none, and from another
    /// source than a dump.
    has_integers: bool,
    has_others: bool,
    has_own: bool,
}

/// How far the times confirm the order of the integer ids.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Order {
    /// All of them ascend, so reactions and edits have the same counter as the messages.
    #[default]
    Strict,
    /// Those that the chat shows ascend, apart from overlapping transactions.
    Loose,
    /// Some are out of order, and all are so close in time that any ids would pass as `Loose`.
    Unconfirmed,
    None,
}

/// The earliest shown message among those with a higher id than that of a question.
#[derive(Clone, Copy)]
struct Higher {
    position: Position,
    time_ms: u64,
}

impl Higher {
    const NONE: Self = Self {
        position: Position(u64::MAX),
        time_ms: u64::MAX,
    };
}

impl Places {
    pub(crate) fn new(scratch: &Path) -> Self {
        Self {
            stack: Sorter::new(scratch),
            depth: u64::MAX,
            chat: Chat::default(),
        }
    }

    pub(crate) fn add_message(&mut self, kind: IdKind, message: &Target) -> io::Result<()> {
        let summary = &mut self.chat.summary;
        let position = message.position;
        summary.has_own |= message.is_shown && !message.is_dumped;
        if message.is_dumped {
            self.chat.dumped = Some((kind, position));
        }
        if !matches!(kind, IdKind::Integer(_)) {
            summary.has_others |= message.is_shown;
            return Ok(());
        }
        if position < self.chat.any {
            summary.order = summary.order.max(Order::Loose);
        }
        self.chat.any = self.chat.any.max(position);
        if !message.is_shown {
            return Ok(());
        }
        summary.has_integers = true;
        if message.time_ms + DISORDER_MS_MAX < self.chat.shown_ms {
            summary.order = Order::None;
        }
        let first_ms = self.chat.first_ms.unwrap_or(u64::MAX);
        self.chat.first_ms = Some(first_ms.min(message.time_ms));
        let is_early = position < self.chat.shown;
        if is_early {
            self.chat.has_inversion = true;
        } else {
            (self.chat.shown, self.chat.shown_ms) = (position, message.time_ms);
        }
        let is_next = std::mem::take(&mut self.chat.ends_with_question);
        if self.chat.has_questions && summary.order != Order::None && (is_next || is_early) {
            self.push(HIGHER, |out| {
                out.put_u64(position.0);
                out.put_u64(message.time_ms);
            })?;
        }
        Ok(())
    }

    /// Notes a message that is missing from a dump. `after` derives its position from that of the
    /// message before it.
    pub(crate) fn add_missing(
        &mut self,
        kind: IdKind,
        after: impl FnOnce(Option<Position>) -> Position,
    ) -> Position {
        let position = after(self.chat.dumped.map(|it| it.1));
        self.chat.dumped = Some((kind, position));
        position
    }

    /// Answers a query for an id, now or in [`Self::finish`]. `target` is the message with that id.
    pub(crate) fn ask(
        &mut self,
        kind: IdKind,
        target: Option<&Target>,
        window: Window,
        query: &[u8],
        members: &mut Members,
    ) -> io::Result<()> {
        let (evidence, position) = match (kind, target, self.chat.dumped) {
            (IdKind::Integer(0), None, _) => (Evidence::Id, Position::START),
            (IdKind::Integer(_), ..) => {
                self.chat.ends_with_question = true;
                let Chat {
                    any,
                    shown,
                    shown_ms,
                    ..
                } = self.chat;
                return self.push(INTEGER, |out| {
                    out.put_u64(target.map_or(Position::START, |it| it.position).0);
                    out.push(target.is_some_and(|it| it.is_shown).into());
                    out.put_u64(any.0);
                    out.put_u64(shown.0);
                    out.put_u64(shown_ms);
                    window.put(out);
                    out.extend_from_slice(query);
                });
            }
            (_, Some(target), _) => (Evidence::Id, target.position),
            // This membership is not from a dump, so the messages may only look like those of one.
            _ if window != Window::ANY => (Evidence::None, Position::START),
            (IdKind::Message(_), None, None) => {
                return self.push(BEFORE_DUMP, |out| out.extend_from_slice(query));
            }
            (_, None, Some((other, position))) if other == kind => (Evidence::Id, position),
            _ => (Evidence::None, Position::START),
        };
        members.answer(query, evidence, position)
    }

    pub(crate) fn end_chat(&mut self) -> io::Result<()> {
        if self.chat.has_questions {
            let mut it = self.chat.summary;
            let is_brief = |first_ms| self.chat.shown_ms <= first_ms + DISORDER_MS_MAX;
            if self.chat.has_inversion && self.chat.first_ms.is_some_and(is_brief) {
                it.order = Order::Unconfirmed;
            }
            let flags = [it.has_integers, it.has_others, it.has_own].map(u8::from);
            self.push(CHAT, |out| {
                out.push(it.order as u8);
                out.extend(flags);
            })?;
        }
        self.chat = Chat::default();
        Ok(())
    }

    /// Answers the questions that have waited.
    pub(crate) fn finish(mut self, members: &mut Members) -> io::Result<()> {
        self.end_chat()?;
        let mut records = self.stack.finish()?;
        let mut summary = Summary::default();
        let mut higher = Higher::NONE;
        while let Some(mut record) = records.peek() {
            let _depth = record.get_u64();
            match record.get_u8() {
                CHAT => (summary, higher) = (Summary::read(record), Higher::NONE),
                HIGHER => {
                    higher.position = higher.position.min(Position(record.get_u64()));
                    higher.time_ms = higher.time_ms.min(record.get_u64());
                }
                INTEGER => {
                    let (evidence, position) = summary.place(&mut record, higher);
                    members.answer(record, evidence, position)?;
                }
                _ if summary.has_own => members.answer(record, Evidence::None, Position::START)?,
                _ => members.answer(record, Evidence::Id, Position::START)?,
            }
            records.advance()?;
        }
        Ok(())
    }

    fn push(&mut self, kind: u8, rest: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        self.chat.has_questions = true;
        self.depth -= 1;
        self.stack.push(|out| {
            out.put_u64(self.depth);
            out.push(kind);
            rest(out);
        })
    }
}

impl Summary {
    fn read(mut rest: &[u8]) -> Self {
        let orders = [Order::Strict, Order::Loose, Order::Unconfirmed, Order::None];
        Self {
            order: orders[usize::from(rest.get_u8())],
            has_integers: rest.get_u8() != 0,
            has_others: rest.get_u8() != 0,
            has_own: rest.get_u8() != 0,
        }
    }

    /// Takes a question about an integer from the start of a record. Its position covers all
    /// messages with that id or a lower one, if the order is confirmed.
    fn place(self, record: &mut &[u8], higher: Higher) -> (Evidence, Position) {
        let target = Position(record.get_u64());
        let is_named = record.get_u8() != 0;
        let [any, shown] = [record.get_u64(), record.get_u64()].map(Position);
        let shown_ms = record.get_u64();
        let window = Window::read(record);
        let is_clean_cut = shown < higher.position;
        let (position, is_exact) = match self.order {
            _ if self.has_others && !self.has_integers => return (Evidence::None, Position::START),
            Order::Strict => (any, true),
            Order::Loose => (shown, is_clean_cut),
            Order::Unconfirmed if is_named => (shown, is_clean_cut && shown == target),
            Order::None if is_named => (target, false),
            _ if target > Position::START => return (Evidence::Nearby, target),
            Order::Unconfirmed | Order::None => return (Evidence::None, Position::START),
        };
        let covers_later = shown_ms > window.latest_ms;
        if is_named && covers_later && position > target {
            return (Evidence::DoubtfulId, target);
        }
        if !is_named && (covers_later || higher.time_ms < window.earliest_ms) {
            return (Evidence::Contradicted, Position::START);
        }
        let evidence = match (is_named, is_exact) {
            (true, true) => Evidence::Id,
            (true, false) => Evidence::DoubtfulId,
            // Messages with other ids may be on either side of a missing one.
            (false, true) if !self.has_others => Evidence::Id,
            (false, _) => Evidence::Nearby,
        };
        (evidence, position)
    }
}
