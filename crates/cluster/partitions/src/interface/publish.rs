//! The types of the publish path: submissions to a partition, messages of the direct class, and their outcomes.

use std::sync::Arc;

use magpie_codec::{Message, QoS, TopicFilter};
use magpie_state::partition::{Attached, Rejection};
use magpie_state::{ClientId, EncodedRecords, NodeId, PartitionId, Position, RuleSet};

use crate::Error;

/// Records for one partition, to be committed together and in this order.
pub struct Submission {
    /// The records. If one needs a newer data format than the cluster's, the submission ends as [`Submitted::NotProposed`].
    pub records: EncodedRecords,
    /// The publisher. While one of its submissions has ended as [`Submitted::Unknown`] and may still commit, a takeover fences the old
    /// connection.
    pub client: ClientId,
    /// Called once with the outcome.
    pub done: OnDone,
}

/// Called once with the outcome, usually from another task; must not block.
pub type OnDone = Box<dyn FnOnce(Submitted) + Send>;

/// The outcome of a submission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Submitted {
    /// The records are on disk on a majority of the partition's replicas. The partition may still have rejected individual ones.
    Committed(Committed),
    /// Certainly never proposed, so the client may be sent an error.
    NotProposed,
    /// Never proposed, because this partition is marked as unavailable.
    Unavailable(PartitionId),
    /// Never proposed, because this node or the partition is low on disk space, or this node cannot
    /// save a deleted file. Only a [`Submission`] is checked for that, before it enters its stream.
    NoRoom,
    /// May or may not have been committed. Close the connection, so that the client retries.
    Unknown,
}

impl Submitted {
    /// The results of the records, for a caller that does not retry.
    ///
    /// # Errors
    /// `NotProposed` with the text `no_leader`, `Unknown` with `no_answer`, or `Unavailable`.
    pub fn or(self, no_leader: &'static str, no_answer: &'static str) -> Result<Committed, Error> {
        match self {
            Self::Committed(committed) => Ok(committed),
            Self::NotProposed | Self::NoRoom => Err(Error::NotProposed(no_leader)),
            Self::Unavailable(partition) => Err(Error::Unavailable(partition)),
            Self::Unknown => Err(Error::Unknown(no_answer)),
        }
    }
}

/// The results of the records of a committed submission.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Committed {
    /// Log position of the first record; the others follow it. `None` if it is no longer known.
    pub first: Option<Position>,
    /// The records that were rejected or deduplicated, by ordinal (0-based, ascending). Usually empty.
    pub exceptions: Vec<(u32, Exception)>,
    /// Present if the submission has attached a client, or was refused another user's session.
    pub attaches: Option<Box<Attaches>>,
}

/// The results of a submission's attaches. Ordinals count within the submission.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Attaches {
    /// The attaches that have succeeded.
    pub attached: Vec<Attached>,
    /// Ordinals of the attaches that were refused because the session belongs to another user.
    pub foreign: Vec<u32>,
    /// The wills and other messages of the clients' earlier connections that are in the outbox.
    pub last_words: Vec<PendingWill>,
}

/// A message of a client's earlier connection, usually its will, that is still in the outbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PendingWill {
    /// Ordinal (0-based) of the client's attach in the batch.
    pub attach: u32,
    /// The partition of the message's topic.
    pub target: PartitionId,
    /// Number of the outbox batch that contains the message.
    pub seq: u64,
}

/// Why a committed record did not take effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exception {
    /// The partition refused it, because the client has a newer connection.
    Refused,
    /// A duplicate of an earlier publish, with the original's position if known, or a record that
    /// changes nothing. This counts as success.
    Repeated(Option<Position>),
    /// A limit on retained messages or idempotency keys rejected the message. It is never delivered, so the client may be sent an error.
    Full,
    /// The publisher has already used the idempotency key for a different message. This one is never delivered.
    Conflicting,
    /// The record was rejected for another reason. A message is never delivered.
    Rejected(Rejection),
}

impl Committed {
    /// The position of a record, if known. For a duplicate, it is the original's.
    ///
    /// # Errors
    /// Why the record was rejected.
    pub fn place(&self, ordinal: u32) -> Result<Option<Position>, Exception> {
        let exception = self.exceptions.iter().find(|(of, _)| *of == ordinal);
        match exception {
            None => Ok(self
                .first
                .map(|first| Position(first.0 + u64::from(ordinal)))),
            Some((_, Exception::Repeated(place))) => Ok(*place),
            Some((_, exception)) => Err(*exception),
        }
    }

    /// Whether a record repeats an earlier message, whose position is known. A delete that has lost
    /// the race with another one is skipped too, but repeats nothing.
    pub fn is_duplicate(&self, ordinal: u32) -> bool {
        let exception = self.exceptions.iter().find(|(of, _)| *of == ordinal);
        matches!(exception, Some((_, Exception::Repeated(Some(_)))))
    }

    /// Checks the records of a session or a share group.
    ///
    /// # Errors
    /// [`Error::Full`] if one was refused for lack of memory or disk space.
    pub fn check_growth(&self) -> Result<(), Error> {
        let mut exceptions = self.exceptions.iter();
        let refusal = exceptions.find_map(|(_, exception)| match exception {
            Exception::Rejected(Rejection::MemoryFull) => Some(Error::Full(Error::NO_MEMORY)),
            Exception::Rejected(Rejection::DiskFull) => Some(Error::Full(Error::NO_DISK)),
            _ => None,
        });
        refusal.map_or(Ok(()), Err)
    }

    /// Whether the partition accepted all records, counting duplicates as accepted.
    pub fn is_whole(&self) -> bool {
        let is_repeat = |(_, exception): &_| matches!(exception, Exception::Repeated(_));
        self.exceptions.iter().all(is_repeat)
    }
}

/// A message of the direct class between nodes.
#[derive(Debug, Clone)]
pub struct Direct {
    /// The publisher's Client Identifier, for No Local.
    pub publisher: ClientId,
    /// QoS of the PUBLISH.
    pub qos: QoS,
    /// RETAIN flag of the PUBLISH, for Retain As Published.
    pub retain: bool,
    /// Cluster time of acceptance at the first node, milliseconds since 1970, for the message expiry.
    pub published_ms: u64,
    /// The Application Message.
    pub message: Arc<Message>,
    /// Whether non-shared subscribers receive the message, in addition to `shares`.
    pub plain: bool,
    /// The share groups that deliver the message, each to one member on its chosen node.
    pub shares: Vec<ShareTarget>,
}

/// The routes of a topic. They are valid until one of `Forwarder::changes` concerns it.
#[derive(Debug, Default)]
pub struct TopicRoutes {
    /// Another node has a non-shared subscriber, or a sink may have to count the message as skipped.
    pub is_forwarded: bool,
    /// A history rule or a sink stores the topic's QoS 0 messages.
    pub stores_qos0: bool,
    /// The history rules that get a gap if such a copy is dropped.
    pub qos0_rules: RuleSet,
    /// The matching share groups, if all their members are on this node. Otherwise a node must be chosen for each message.
    pub local_shares: Option<Box<[TopicFilter]>>,
}

/// The node chosen to deliver one message for one share group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShareTarget {
    /// The full filter, `$share/{name}/{filter}`.
    pub filter: TopicFilter,
    /// The node whose member gets the message.
    pub node: NodeId,
    /// The nodes that were chosen before and had no member that could take the message. None of them is chosen again.
    pub declined_by: Vec<NodeId>,
}

/// The outcome of forwarding messages at QoS 1 or 2.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirectOutcome {
    /// Every other node that has a subscriber received it.
    Received,
    /// Receipt is not confirmed: a node that is not declared down missed the publish deadline, its link is full, or this node has no
    /// quorum. Close the connection, so that the client retries.
    Unknown,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_that_changes_nothing_is_no_duplicate() {
        let committed = Committed {
            first: Some(Position(7)),
            exceptions: vec![
                (1, Exception::Repeated(Some(Position(3)))),
                (2, Exception::Repeated(None)),
            ],
            attaches: None,
        };
        let duplicates = [0, 1, 2].map(|ordinal| committed.is_duplicate(ordinal));
        assert_eq!(duplicates, [false, true, false]);
    }
}
