//! The session of a share group member, as records and rows name it, and the failures of members.

use crate::wire::layout;
use crate::{ClientId, Epoch, JoinId, Position, partition_of};

/// The persistent session that is a member of a share group, and its current connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShareSession {
    /// Client Identifier of the session.
    pub client: ClientId,
    /// Incarnation of the session: the epoch of the attach that created it.
    pub session: Epoch,
    /// The epoch of the connection. The group ignores the member's records from older connections.
    pub epoch: Epoch,
}

layout! { struct ShareSession { client, session, epoch } }

/// Reports messages that a connection of the sending node has not processed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShareFailure {
    /// The number of the connection on the sending node.
    pub member: u64,
    /// The [account](Self::account_of) that pays for the dead letters.
    pub account: u16,
    /// The reason, which is the same for all messages.
    pub fault: ShareFault,
    /// The sending node's cluster time, in Unix milliseconds.
    pub at_ms: u64,
    /// The settings that apply.
    pub limits: FailureLimits,
    /// The messages, in the order in which they were sent.
    pub messages: Vec<FailedMessage>,
}

/// Why a member has not processed a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShareFault {
    /// Its connection ended while the message was unacknowledged.
    Closed,
    /// It answered with this reason code, so the message must not be sent again [MQTT-4.8.2-6].
    Refused(u8),
    /// The message exceeds its Maximum Packet Size, which is this.
    TooLarge(u32),
}

/// The settings for failures. They travel in the record, so that all replicas use the same ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailureLimits {
    /// A message becomes a dead letter when so many connections have ended on it.
    pub attempts_max: u8,
    /// The most bytes of the partition's dead letters.
    pub dead_letter_bytes: u64,
}

/// One message of a [`ShareFailure`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailedMessage {
    /// The member to which the message is assigned.
    pub join_id: JoinId,
    /// The message's position in the partition's log.
    pub position: Position,
    /// Its failures including this one, so that a repeated record changes nothing.
    pub failures: u8,
    /// The size of the message.
    pub bytes: u32,
    /// The end of its Message Expiry Interval, in Unix milliseconds.
    pub expires_ms: Option<u64>,
}

impl ShareFailure {
    /// The account of a user. It has too few bits to identify the user, so no erasure must remove it.
    pub fn account_of(user: &str) -> u16 {
        partition_of(user, u16::MAX).0
    }
}

layout! { struct ShareFailure { member, account, fault, at_ms, limits, messages } }
layout! { struct FailureLimits { attempts_max, dead_letter_bytes } }
layout! { struct FailedMessage { join_id, position, failures, bytes, expires_ms } }
layout! {
    enum ShareFault {
        1 => Closed since DEAD_LETTERS,
        2 => Refused(reason) since DEAD_LETTERS,
        3 => TooLarge(packet_bytes_max) since DEAD_LETTERS,
    }
}
