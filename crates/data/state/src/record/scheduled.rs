//! The records that schedule a message for later, or cancel that.

use magpie_codec::{Text, TopicName};

use super::{Publish, Record};
use crate::Position;
use crate::wire::layout;

/// A change of a partition's scheduled messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScheduleRecord {
    /// Stores a message until it is due. Fences, QoS 2 identifiers and idempotency keys apply as to a publish.
    Add {
        /// In Unix milliseconds.
        due_ms: u64,
        /// Decides how the permission is checked again when the message is due.
        permit: Permit,
        /// Those of the sending node's configuration.
        limits: ScheduleLimits,
        /// The message, with its real topic.
        publish: Publish,
    },
    /// Like [`Add`](Self::Add), from a client with a certificate. Since data format 9.
    AddCertified {
        /// In Unix milliseconds.
        due_ms: u64,
        /// Decides how the permission is checked again when the message is due.
        permit: Permit,
        /// Those of the sending node's configuration.
        limits: ScheduleLimits,
        /// The message, with its real topic.
        publish: Publish,
        /// A revocation list that names one of these drops the message.
        certificates: CertificateChain,
    },
    /// Removes the message that was added at a position. It is [refused](crate::partition::Outcome::refused) if there is none.
    Cancel(Position),
    /// Removes all messages of a user.
    CancelUser(Text),
    /// Commits the [erasure](crate::Erasure::Message) of a scheduled message, so that no restore brings it back either. It is
    /// [refused](crate::partition::Outcome::refused), but still erases, if the message is not waiting any more.
    Erase {
        /// The message's topic.
        topic: TopicName,
        /// Where it was added.
        position: Position,
        /// The user whose limit on deletes applies.
        user: Option<Text>,
        /// In Unix milliseconds.
        at_ms: u64,
    },
}

/// A client's verified certificate chain, in the encoding of the crate `tls`. It is empty without a certificate.
pub type CertificateChain = Box<[u8]>;

/// The source of a publisher's permission, as far as it can be checked without the publisher's credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Permit {
    /// The HTTP API, or a superuser of an external authenticator: only a ban stops the message.
    Unrestricted = 0,
    /// A user of the cluster, who must still exist and be allowed by the ACL or a membership.
    User = 1,
    /// Any other client without rules of its own: the ACL or a membership must allow it.
    Client = 2,
    /// A client whose own rules do not allow the message: an ACL rule or a membership must, even in a cluster without rules.
    RestrictedClient = 3,
    /// A client whose own rules allow the message: no ACL rule may deny it.
    OwnRules = 4,
    /// A client whose own rules exclude the ACL, and do not allow the message: a membership must.
    Member = 5,
}

/// The limits on the scheduled messages of one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScheduleLimits {
    /// For all of them.
    pub all: ScheduleSize,
    /// For those of one user.
    pub user: ScheduleSize,
}

/// An amount of scheduled messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScheduleSize {
    /// Their number.
    pub messages: u64,
    /// The size of their records.
    pub bytes: u64,
}

layout! {
    enum ScheduleRecord {
        1 => Add { permit, due_ms, limits, publish } since SCHEDULED_MESSAGES with (publish),
        2 => Cancel(position) since SCHEDULED_MESSAGES,
        3 => CancelUser(user) since SCHEDULED_MESSAGES,
        4 => Erase { topic, position, user, at_ms } since SCHEDULED_DELETES,
        5 => AddCertified { permit, due_ms, limits, certificates, publish }
            since SCHEDULED_CERTIFICATES with (publish),
    }
}
layout! { enum Permit as u8 { Unrestricted, User, Client, RestrictedClient, OwnRules, Member } }
layout! { struct ScheduleLimits { all, user } }
layout! { struct ScheduleSize { messages, bytes } }

impl From<ScheduleRecord> for Record {
    fn from(record: ScheduleRecord) -> Self {
        Self::Schedule(Box::new(record))
    }
}
