//! openraft's type configuration, and the encoding of a log entry.
//!
//! On disk and on the wire, an entry is a 64-bit tag (its kind and term) and a payload. The node-wide log stores the tag in its `term`
//! field without interpreting it.

use std::any::Any;
use std::fmt;

use bytes::Bytes;
use openraft::alias;
use openraft::entry::RaftPayload;
use openraft::vote::leader_id_std;
use parking_lot::Mutex;

use super::members_codec;
use super::proposal::Completion;

/// openraft's type parameters. All groups share them, because [`Command`] and [`Reply`] hide the state machine's types.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Types;

impl openraft::RaftTypeConfig for Types {
    type D = Command;
    type R = Reply;
    type NodeId = u64;
    type Node = ();
    type Term = u64;
    // Standard Raft, with at most one leader per term: term and index identify an entry.
    type LeaderId = leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, ()>;
    type Payload = Payload;
    type Entry = openraft::impls::Entry<leader_id_std::CommittedLeaderId<u64>, Self::Payload>;
    type AsyncRuntime = openraft_rt_tokio::TokioRuntime;
    type Responder<T>
        = Completion<T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

pub(super) type LogId = alias::LogIdOf<Types>;
pub(super) type Vote = alias::VoteOf<Types>;
pub(super) type Entry = alias::EntryOf<Types>;
pub(super) type StoredMembership = alias::StoredMembershipOf<Types>;
pub(super) type Membership = openraft::Membership<u64, ()>;
pub(super) type SnapshotMeta = alias::SnapshotMetaOf<Types>;

/// Tells apart two leaders of one term, which a vote that was rolled back makes possible. `None`
/// before data format 7.
pub(super) type Nonce = Option<u64>;

/// The content of an entry.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Payload {
    /// The first entry of a leader.
    Blank(Nonce),
    Normal(Command),
    Membership(Membership),
    /// A committed command on its way to the driver; see [`unread`](super::unread).
    Unread,
}

impl Payload {
    pub(super) const fn nonce(&self) -> Nonce {
        match self {
            Self::Blank(nonce) => *nonce,
            _ => None,
        }
    }
}

impl RaftPayload for Payload {
    type D = Command;
    type Membership = Membership;

    fn blank() -> Self {
        Self::Blank(getrandom::u64().ok())
    }

    // The default would draw a nonce for each command.
    fn normal(command: Command) -> Self {
        Self::Normal(command)
    }

    fn with_normal(self, command: Command) -> Self {
        Self::Normal(command)
    }

    fn with_membership(self, membership: Membership) -> Self {
        Self::Membership(membership)
    }

    fn get_membership(&self) -> Option<Membership> {
        match self {
            Self::Membership(membership) => Some(membership.clone()),
            _ => None,
        }
    }
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// An encoded command of the state machine. `Debug` shows only its length, because it may contain payloads.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Command(pub(super) Bytes);

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Command({} bytes)", self.0.len())
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The state machine's answer to a command, type-erased between the driver and the proposer. Empty for blank and membership entries.
pub(super) struct Reply(Mutex<Option<Box<dyn Any + Send>>>);

impl Reply {
    pub(super) fn empty() -> Self {
        Self(Mutex::new(None))
    }

    pub(super) fn new<A: Send + 'static>(answer: A) -> Self {
        Self(Mutex::new(Some(Box::new(answer))))
    }

    /// Returns the answer, or `None` if there is none of type `A`.
    pub(super) fn into_answer<A: 'static>(self) -> Option<A> {
        let answer = self.0.into_inner();
        answer?.downcast().ok().map(|answer| *answer)
    }
}

impl fmt::Debug for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reply")
    }
}

/// The two highest bits of a tag hold the entry's kind, and the rest its term.
const KIND_SHIFT: u32 = 62;
const TERM_MASK: u64 = (1 << KIND_SHIFT) - 1;
const NORMAL: u64 = 0;
const BLANK: u64 = 1;
const MEMBERSHIP: u64 = 2;

/// An entry that this release cannot decode.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("entry {index} cannot be read: {reason}")]
pub(super) struct BadEntry {
    pub(super) index: u64,
    pub(super) reason: &'static str,
}

pub(super) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new_term_index(term, index)
}

pub(super) fn term_of(log_id: &LogId) -> u64 {
    **log_id.committed_leader_id()
}

pub(super) fn term_of_tag(tag: u64) -> u64 {
    tag & TERM_MASK
}

/// Whether the tag marks a command, rather than a blank or membership entry.
pub(super) fn is_command(tag: u64) -> bool {
    tag >> KIND_SHIFT == NORMAL
}

pub(super) fn encode(entry: Entry) -> (u64, Bytes) {
    let term = term_of(&entry.log_id) & TERM_MASK;
    match entry.payload {
        Payload::Normal(Command(bytes)) => ((NORMAL << KIND_SHIFT) | term, bytes),
        Payload::Blank(nonce) => (
            (BLANK << KIND_SHIFT) | term,
            nonce.into_iter().flat_map(u64::to_le_bytes).collect(),
        ),
        Payload::Unread => unreachable!("only the driver gets placeholders"),
        Payload::Membership(membership) => (
            (MEMBERSHIP << KIND_SHIFT) | term,
            members_codec::encode(&membership),
        ),
    }
}

pub(super) fn decode(index: u64, tag: u64, payload: Bytes) -> Result<Entry, BadEntry> {
    let bad = |reason| BadEntry { index, reason };
    let payload = match tag >> KIND_SHIFT {
        NORMAL => Payload::Normal(Command(payload)),
        BLANK => Payload::Blank(payload.first_chunk().copied().map(u64::from_le_bytes)),
        MEMBERSHIP => Payload::Membership(
            members_codec::decode(&payload).ok_or_else(|| bad("invalid membership"))?,
        ),
        _ => return Err(bad("unknown kind")),
    };
    Ok(Entry {
        log_id: log_id(term_of_tag(tag), index),
        payload,
    })
}
