//! Finds the positions of the old ids that memberships name, within the pass by old id.
//!
//! An id is opaque, and may belong to a message that the source has deleted. The order of integer
//! ids counts only if the times of the chat confirm it, which is known at the end of the chat. Until
//! then, the questions wait on a stack on disk, which returns the chat's summary first.
//!
//! ```text
//! record = depth CHAT order has_integers has_others has_own
//!        | depth EARLY position
//!        | depth INTEGER target is_shown any shown query
//!        | depth BEFORE_DUMP query
//! ```

use std::io;
use std::path::Path;

use bytes::{Buf as _, BufMut as _};
use magpie_state::Position;
use magpie_state::partition::DISORDER_MS_MAX;

use crate::members::{Evidence, Members};
use crate::record::IdKind;
use crate::sorter::Sorter;
use crate::target::Target;

const CHAT: u8 = 0;
/// A message that precedes one with a lower id.
const EARLY: u8 = 1;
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
    /// The highest position among the messages with integer ids so far.
    any: Position,
    /// The same for those that a chat shows, and their latest time.
    shown: Position,
    shown_ms: u64,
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
    None,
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
        if position > self.chat.shown {
            (self.chat.shown, self.chat.shown_ms) = (position, message.time_ms);
        } else if self.chat.has_questions && summary.order == Order::Loose {
            self.push(EARLY, |out| out.put_u64(position.0))?;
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
        query: &[u8],
        members: &mut Members,
    ) -> io::Result<()> {
        let (evidence, position) = match (kind, target, self.chat.dumped) {
            (IdKind::Integer(0), None, _) => (Evidence::Id, Position::START),
            (IdKind::Integer(_), ..) => {
                let Chat { any, shown, .. } = self.chat;
                return self.push(INTEGER, |out| {
                    out.put_u64(target.map_or(Position::START, |it| it.position).0);
                    out.push(target.is_some_and(|it| it.is_shown).into());
                    out.put_u64(any.0);
                    out.put_u64(shown.0);
                    out.extend_from_slice(query);
                });
            }
            (_, Some(target), _) => (Evidence::Id, target.position),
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
            let it = self.chat.summary;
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
        // The lowest position among the early messages with a higher id.
        let mut early = u64::MAX;
        while let Some(mut record) = records.peek() {
            let _depth = record.get_u64();
            match record.get_u8() {
                CHAT => (summary, early) = (Summary::read(record), u64::MAX),
                EARLY => early = early.min(record.get_u64()),
                INTEGER => {
                    let (evidence, position) = summary.place(&mut record, Position(early));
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
        Self {
            order: [Order::Strict, Order::Loose, Order::None][usize::from(rest.get_u8())],
            has_integers: rest.get_u8() != 0,
            has_others: rest.get_u8() != 0,
            has_own: rest.get_u8() != 0,
        }
    }

    /// Takes a question about an integer from the start of a record. Its position covers all
    /// messages with that id or a lower one, if the order is confirmed.
    fn place(self, record: &mut &[u8], early: Position) -> (Evidence, Position) {
        let target = Position(record.get_u64());
        let is_named = record.get_u8() != 0;
        let [any, shown] = [record.get_u64(), record.get_u64()].map(Position);
        let (position, is_exact) = match self.order {
            _ if self.has_others && !self.has_integers => return (Evidence::None, Position::START),
            Order::Strict => (any, true),
            Order::Loose => (shown, shown < early),
            Order::None if is_named => (target, false),
            Order::None if target > Position::START => return (Evidence::Nearby, target),
            Order::None => return (Evidence::None, Position::START),
        };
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
