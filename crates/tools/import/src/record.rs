//! The parts from which the passes build their sorted records.
//!
//! Numbers are big-endian and names end with a zero byte, so records sort field by field. Only
//! this process can reach the files, so decoding trusts them.

use bytes::{Buf as _, BufMut as _};
use magpie_codec::{AmendmentKind, MessageId};
use magpie_state::Archived;

use crate::findings::Origin;

/// A message whose ids are still those of the source.
#[derive(Clone, Copy)]
pub(crate) struct Draft<'a> {
    pub(crate) origin: Origin,
    pub(crate) topic: &'a str,
    /// Empty if it has none.
    pub(crate) id: &'a str,
    /// Its relation to the message with this id.
    pub(crate) link: Option<(Link, &'a str)>,
    /// A dump has written it, so its ids ascend with the messages, whatever their times are.
    pub(crate) is_dumped: bool,
    pub(crate) time_ms: u64,
    pub(crate) sender: &'a [u8],
    pub(crate) flags: u8,
    pub(crate) body: &'a [u8],
}

/// The ways in which one message names another.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Link {
    Edit,
    Delete,
    Reply,
    Reaction,
    Event,
}

/// The form of an id. It does not show that the ids ascend with their messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IdKind {
    Integer(u64),
    /// The form of a message id. In a dump, these last characters identify the cluster.
    Message([u8; 4]),
    Text,
}

impl<'a> Draft<'a> {
    /// Appends it as the end of a record.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.origin.0);
        put_name(out, self.topic);
        put_name(out, self.id);
        out.push(self.link.map_or(u8::MAX, |(link, _)| link as u8));
        if let Some((_, target)) = self.link {
            put_name(out, target);
        }
        out.push(self.is_dumped.into());
        out.put_u64(self.time_ms);
        put_name(out, self.sender);
        out.push(self.flags);
        out.extend_from_slice(self.body);
    }

    pub(crate) fn read(mut rest: &'a [u8]) -> Self {
        Self {
            origin: Origin(rest.get_u64()),
            topic: take_name(&mut rest),
            id: take_name(&mut rest),
            link: Link::ALL
                .get(usize::from(rest.get_u8()))
                .map(|link| (*link, take_name(&mut rest))),
            is_dumped: rest.get_u8() != 0,
            time_ms: rest.get_u64(),
            sender: take_name_bytes(&mut rest),
            flags: rest.get_u8(),
            body: rest,
        }
    }

    pub(crate) const fn archived(&self) -> Archived<'a> {
        Archived {
            topic: self.topic.as_bytes(),
            published_ms: self.time_ms,
            sender: self.sender,
            flags: self.flags,
            body: self.body,
        }
    }

    pub(crate) fn is_amendment(&self) -> bool {
        self.link
            .is_some_and(|(link, _)| link.amendment().is_some())
    }

    /// Whether a chat shows it as a message of its own.
    pub(crate) fn is_shown(&self) -> bool {
        !self.is_amendment() && !self.archived().is_quiet()
    }
}

impl Link {
    pub(crate) const ALL: [Self; 5] = [
        Self::Edit,
        Self::Delete,
        Self::Reply,
        Self::Reaction,
        Self::Event,
    ];

    pub(crate) const fn field(self) -> &'static str {
        match self {
            Self::Edit => "edits",
            Self::Delete => "deletes",
            Self::Reply => "replies_to",
            Self::Reaction => "reacts_to",
            Self::Event => "event_target",
        }
    }

    /// The user property that has the new id. The last three are conventions of chat clients.
    pub(crate) const fn property(self) -> &'static str {
        match self {
            Self::Edit => AmendmentKind::Edit.property(),
            Self::Delete => AmendmentKind::Delete.property(),
            Self::Reply => "replies-to",
            Self::Reaction => "reacts-to",
            Self::Event => "event-target",
        }
    }

    pub(crate) const fn amendment(self) -> Option<AmendmentKind> {
        match self {
            Self::Edit => Some(AmendmentKind::Edit),
            Self::Delete => Some(AmendmentKind::Delete),
            Self::Reply | Self::Reaction | Self::Event => None,
        }
    }
}

impl IdKind {
    pub(crate) fn of(id: &str) -> Self {
        // A message id may consist of digits, but is longer than any signed 64-bit number.
        if id.len() < 20
            && id.bytes().all(|it| it.is_ascii_digit())
            && let Ok(value) = id.parse()
        {
            return Self::Integer(value);
        }
        match (id.parse::<MessageId>(), id.as_bytes().last_chunk()) {
            (Ok(_), Some(scheme)) => Self::Message(*scheme),
            _ => Self::Text,
        }
    }
}

/// Appends the key of an old id. Integers come first, in the order of their values.
pub(crate) fn put_id(out: &mut Vec<u8>, topic: &str, id: &str) {
    put_name(out, topic);
    out.put_u64(match IdKind::of(id) {
        IdKind::Integer(value) => value,
        IdKind::Message(_) | IdKind::Text => u64::MAX,
    });
    put_name(out, id);
}

/// The reverse of [`put_id`].
pub(crate) fn take_id<'a>(rest: &mut &'a [u8]) -> (&'a str, &'a str) {
    let topic = take_name(rest);
    rest.advance(size_of::<u64>());
    (topic, take_name(rest))
}

pub(crate) fn put_name(out: &mut Vec<u8>, name: impl AsRef<[u8]>) {
    out.extend_from_slice(name.as_ref());
    out.push(0);
}

pub(crate) fn take_name<'a>(rest: &mut &'a [u8]) -> &'a str {
    str::from_utf8(take_name_bytes(rest)).expect("a name was a string")
}

pub(crate) fn take_name_bytes<'a>(rest: &mut &'a [u8]) -> &'a [u8] {
    let end = memchr::memchr(0, rest).expect("a name ends with a zero");
    let name = &rest[..end];
    rest.advance(end + 1);
    name
}
