//! Records: the writes that a node's stream or a partition's outbox sends to a partition. One log entry holds a batch of them.

mod archived;
mod connection;
mod encoded;
mod encoding;
mod erasure;
mod extensions;
mod key;
mod lost;
mod progress;
mod publish;
mod qos0_loss;
mod reach;
mod recorded_erasure;
mod remains;
mod replay;
mod scheduled;
mod share;
mod skim;
mod source;
mod subscription;
mod version;
mod will;

use magpie_codec::{PacketId, QoS, Text, TopicFilter, TopicName};

pub use archived::Archived;
pub(crate) use archived::optional_bytes;
pub use connection::{ConnectionDetails, ConnectionRecord};
pub use encoded::EncodedRecords;
pub use erasure::{Erasure, Erasures};
pub use extensions::Extensions;
pub use key::PublishKey;
pub use lost::{LossRecord, LostTopic};
pub use progress::{Binding, Cursor, Inflight, Laggard, NOWHERE, SessionProgress, Stage};
pub use publish::{Condition, Dedup, Publish, PublishHead, encode_publish, published_ms};
pub(crate) use publish::{is_publish, stamp};
pub use qos0_loss::{Qos0Loss, RuleSet};
pub use reach::Reach;
pub(crate) use reach::is_archive_only;
pub use recorded_erasure::{NAME_DIGEST_CHARS, RecordedErasure, name_digest};
pub use remains::{ErasedBy, RecordFate};
pub use replay::{REPLAYED, Replay, ReplayChange, ReplayCursor, ReplayRecord, StoredReplays};
pub use scheduled::{CertificateChain, Permit, ScheduleLimits, ScheduleRecord, ScheduleSize};
pub use share::{FailedMessage, FailureLimits, ShareFailure, ShareFault, ShareSession};
pub(crate) use skim::{Skimmed, skim};
pub(crate) use source::is_push_topic;
pub use source::{
    ORIGINAL_ID_PROPERTY, ORIGINAL_TOPIC_PROPERTY, Source, SourceKey, preview_properties,
};
pub(crate) use subscription::put_subscription;
pub use subscription::{Basis, StoredSubscription};
pub use will::{DelayedWill, StoredWill};

use crate::{
    ClientId, Epoch, JoinId, NodeIncarnation, PartitionId, Position, TopicMembershipRecord,
};

/// The maximum number of records in a batch. An [`Epoch`] and a [`Position`] store a record's ordinal in 16 bits.
pub const RECORDS_PER_BATCH_MAX: u32 = 1 << 16;

/// How a connection closed, which decides whether its Will Message is published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum CloseKind {
    /// The connection closed without DISCONNECT, or with one that asks for the Will Message. The will is published.
    Unclean = 0,
    /// The client sent DISCONNECT with reason code 0x00. The will is discarded [MQTT-3.1.2-10].
    Clean = 1,
    /// The CONNECT was refused, or abandoned before its CONNACK. Its Will Message is discarded, and the one whose delay it interrupted continues.
    /// From data format 4 on, the session gets its previous expiry back, or ends if this attach created it.
    Unused = 8,
}

/// One record of a stream. [`version`](Self::version) gives the data format that it needs.
///
/// A record that changes a session goes to the partition of the Client Identifier. If it names an epoch and the client has a newer connection, it has
/// no effect. `Subscribe`, `Unsubscribe`, `Bind` and `Received` report that in the [`Outcome`](crate::partition::Outcome), which closes the
/// connection; `Detach`, `Progress` and `SettleShare` do not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// Publishes a message of the replicated class, or stores one of the direct class.
    Publish(Publish),
    /// Waits in a session or an outbox. The leader that sends it turns it into a publish, or drops it.
    DelayedWill(Box<DelayedWill>),
    /// Makes a connection of the sending node the client's current one.
    Attach {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The Clean Start flag, which discards a stored session.
        clean_start: bool,
        /// The Session Expiry Interval, in seconds. With 0 the session ends with the connection, and with `u32::MAX` it never expires.
        session_expiry_s: u32,
        /// The Will Message. It is stored so that it is published even if the node fails.
        will: Option<Box<StoredWill>>,
        /// The authenticated user name. A session belongs to the user that created it: another user's attach has no effect, and is listed in
        /// [`Outcome::foreign`](crate::partition::Outcome::foreign).
        owner: Option<Text>,
        /// Whether the client id is reserved for `owner`. A session of another user, or of an
        /// anonymous client, then ends as with Clean Start.
        replaces_foreign: bool,
        /// The epoch of the only connection that this attach may take over; epoch 0 stands for none. If the client has another one, the attach has no
        /// effect and is listed in [`Outcome::conflicting`](crate::partition::Outcome::conflicting). `None` takes over any.
        replaces: Option<Epoch>,
    },
    /// Records that a connection has closed.
    Detach {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection.
        epoch: Epoch,
        /// Decides whether the Will Message is published.
        close_kind: CloseKind,
        /// The Session Expiry Interval, in seconds.
        session_expiry_s: Option<u32>,
        /// The session's final progress, if the connection could report it.
        last: Option<Box<SessionProgress>>,
    },
    /// Lowers the Session Expiry Interval to that of an accepted CONNECT. The attach only raises it, because its CONNECT may still be refused. This
    /// also clears [`is_restored`](crate::partition::StoredSession::is_restored).
    SetExpiry {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection.
        epoch: Epoch,
        /// The Session Expiry Interval, in seconds.
        session_expiry_s: u32,
    },
    /// Records when a client last sent a packet to the sending node. It follows an attach, or precedes a detach.
    ClientSeen {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The node's cluster time, in Unix milliseconds.
        at_ms: u64,
    },
    /// Records that the sending node still has its connections. If the node fails, its clients count as last seen at this time. It follows a
    /// [`Progress`](Self::Progress).
    NodeAlive {
        /// The node's cluster time, in Unix milliseconds.
        at_ms: u64,
    },
    /// Marks the preceding attach as one that only deletes the session, so that its event is `ended` and not `connected`.
    MarkDeleted {
        /// The Client Identifier of the session.
        client: ClientId,
    },
    /// Reports the start or the end of a connection, for its event.
    Connection(Box<ConnectionRecord>),
    /// Adds subscriptions to a session.
    Subscribe {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection.
        epoch: Epoch,
        /// A subscription to a known filter replaces its options and identifier. It keeps the old `since`, unless the QoS rises from 0. From data
        /// format 4 on, the old options still apply up to the new `since`.
        subscriptions: Vec<StoredSubscription>,
    },
    /// Removes subscriptions from a session.
    Unsubscribe {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection.
        epoch: Epoch,
        /// The Topic Filters of the subscriptions.
        filters: Vec<TopicFilter>,
        /// The unacknowledged QoS 1 deliveries, which must still be completed [MQTT-3.10.4-3].
        inflight: Vec<Inflight>,
    },
    /// Changes the subscriptions of an offline session. It is refused if the client has connected, or if another session has replaced this one.
    SubscribeOffline {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The epoch of the attach that created the session.
        session: Epoch,
        /// The subscriptions to add, as in [`Subscribe`](Self::Subscribe).
        subscriptions: Vec<StoredSubscription>,
        /// The Topic Filters of the subscriptions to remove.
        ended: Vec<TopicFilter>,
    },
    /// Binds Packet Identifiers to outbound QoS 2 deliveries. It is committed before their first PUBLISH is sent.
    Bind {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection.
        epoch: Epoch,
        /// A binding replaces an older one with the same Packet Identifier.
        bindings: Vec<Binding>,
    },
    /// Records the PUBRECs of outbound QoS 2 deliveries. It is committed before their PUBRELs are sent.
    Received {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection.
        epoch: Epoch,
        /// The Packet Identifiers of the PUBRECs.
        packet_ids: Vec<PacketId>,
    },
    /// Reports the delivery progress of this partition's sessions that are attached to the sending node.
    Progress {
        /// Every session in the node's cohort has finished all messages up to these positions.
        floors: Vec<(PartitionId, Position)>,
        /// The sessions that have their own cursors from now on.
        laggards: Vec<Laggard>,
        /// The sessions that belong to the cohort from now on.
        joined: Vec<(ClientId, Epoch)>,
    },
    /// Releases the Packet Identifier of an inbound QoS 2 message for reuse. It goes to the partition of the message's topic.
    Release {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The epoch of the attach that created the session.
        session: Epoch,
        /// `None` releases all identifiers of this session and of older ones, because it has ended.
        packet_id: Option<PacketId>,
    },
    /// Rejects further publishes from a client's older connections. It is committed before the CONNACK of a takeover if the previous node has not
    /// confirmed that its connection is closed.
    Fence {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The epoch of the new connection. Lower ones are rejected.
        epoch: Epoch,
        /// The incarnation that may still send such publishes. The fence remains until that incarnation sends `Unfence`, or ends.
        against: NodeIncarnation,
    },
    /// Removes a fence: the sending node has closed every connection of `client` below `epoch`.
    Unfence {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The epoch of the fence.
        epoch: Epoch,
    },
    /// Rejects all further batches of an incarnation that has ended. The leader [releases](crate::partition::PartitionCommand::EndStream) its
    /// sessions only after every partition has this fence, so that no late batch can follow the writes of their next connections.
    FenceStream {
        /// The incarnation that has ended, which is not the sender's. An outbox cannot be fenced.
        stream: NodeIncarnation,
    },
    /// Reports messages that a limit has evicted. The outbox of their partition sends it to every partition.
    ReportLost {
        /// The partition that held the messages.
        partition: PartitionId,
        /// The evicted messages, one entry per topic.
        topics: Vec<LostTopic>,
    },
    /// Sets or clears the flag that reports lost queued messages to a session's client.
    Loss(Box<LossRecord>),
    /// Makes a session forget the Packet Identifiers of shared QoS 2 deliveries that their groups have recorded as done.
    SettleShare {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection.
        epoch: Epoch,
        /// The partition, the member and the position of each delivery.
        deliveries: Vec<(PartitionId, JoinId, Position)>,
    },
    /// Adds a connection of the sending node to a share group. It goes to each partition that the filter can match.
    JoinShare {
        /// The shared subscription, `$share/{name}/{filter}`.
        filter: TopicFilter,
        /// The number of the connection on the sending node.
        member: u64,
        /// The QoS of the subscription. Joining again replaces it.
        qos: QoS,
        /// The member's session, if it is persistent.
        session: Option<ShareSession>,
        /// Makes the group deliver the messages of each topic in order, until the group ends.
        in_order: bool,
    },
    /// Removes a member from a share group, because its subscription has ended.
    LeaveShare {
        /// The shared subscription, `$share/{name}/{filter}`.
        filter: TopicFilter,
        /// The number of the connection on the sending node.
        member: u64,
        /// The member's session, if it is persistent.
        session: Option<ShareSession>,
        /// The QoS 2 messages that may have been sent; with `None`, any may have been. They stay with the session, or are discarded. All other
        /// messages return to the group.
        sent: Option<Vec<(JoinId, Position)>>,
    },
    /// Records that a connection has closed. Its members leave their groups, or stay as offline members if the session is persistent.
    DetachShare {
        /// The number of the connection on the sending node.
        member: u64,
        /// The messages that may have been sent, as in [`LeaveShare`](Self::LeaveShare).
        sent: Option<Vec<(JoinId, Position)>>,
    },
    /// Completes messages of share groups that were acknowledged or discarded.
    ShareDone {
        /// The positions of the messages, for each member.
        done: Vec<(JoinId, Vec<Position>)>,
    },
    /// Returns a message that exceeds the Maximum Packet Size of a member's connection. The group assigns it to another member. If none can take it,
    /// it is discarded, and the record counts as [refused](crate::partition::Outcome::refused).
    ShareTooLarge {
        /// The number of the connection on the sending node.
        member: u64,
        /// The member to which the message is assigned.
        join_id: JoinId,
        /// The message's position in this partition's log.
        position: Position,
        /// The connection's Maximum Packet Size.
        packet_bytes_max: u32,
    },
    /// Counts the failures of messages, and makes dead letters. If it discards a message for lack of
    /// space, it counts as [refused](crate::partition::Outcome::refused).
    ShareFailed(Box<ShareFailure>),
    /// Pauses a stalled connection. Its share groups assign nothing more to it, and take back the messages that it has not sent.
    PauseShare {
        /// The number of the connection on the sending node.
        member: u64,
        /// The messages that were sent and are not done. They stay with their members.
        sent: Vec<(JoinId, Position)>,
    },
    /// Lets share groups assign messages to a paused connection again.
    ResumeShare {
        /// The number of the connection on the sending node.
        member: u64,
    },
    /// Removes the retained message of a topic if `owner` published it. Otherwise the record is [refused](crate::partition::Outcome::refused).
    EraseRetained {
        /// The topic of the message.
        topic: TopicName,
        /// The user whose data is erased.
        owner: Text,
    },
    /// Erases messages that precede this record. It is [refused](crate::partition::Outcome::refused) while too many erasures are pending.
    Erase {
        /// Selects the messages.
        erasure: Erasure,
        /// The sending node's cluster time, in Unix milliseconds. The deadline counts from it.
        at_ms: u64,
    },
    /// Gives history a gap, because the sending node has dropped copies of QoS 0 messages.
    Qos0Lost {
        /// The dropped copies.
        loss: Qos0Loss,
        /// They belong among so many records, which come right before this one.
        preceding: u32,
    },
    /// Performs one step in the change of a topic membership.
    TopicMembership(Box<TopicMembershipRecord>),
    /// Schedules a message, or cancels scheduled ones.
    Schedule(Box<ScheduleRecord>),
    /// Starts, advances or ends the replays of a session.
    Replay(Box<ReplayRecord>),
    /// Counts the queued messages that a session gives up because its client has connected without permission for them.
    CountLost {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection.
        epoch: Epoch,
        /// The number of messages.
        messages: u64,
    },
}

impl Record {
    /// The message that the record publishes, at once or after a check.
    pub fn publish(&self) -> Option<&Publish> {
        match self {
            Self::Publish(publish) => Some(publish),
            Self::DelayedWill(will) => Some(&will.publish),
            _ => None,
        }
    }

    /// Whether the partition must decode the record to apply it. If so, its batch [has control](crate::partition::Append::has_control).
    pub fn must_read(&self) -> bool {
        match self {
            Self::Publish(publish) => publish.head().must_read(&publish.message),
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests;
