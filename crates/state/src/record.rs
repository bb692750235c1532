//! Records: what a node's stream carries into a partition, in order. A log entry holds a batch of them.

mod archived;
mod erasure;
mod key;
mod lost;
mod progress;
mod publish;
mod replay;
mod session;
mod share;
mod subscription;
mod topic_membership;
mod will;

use bytes::{BufMut, Bytes, BytesMut};
use magpie_codec::{PacketId, QoS, Text, TopicFilter, TopicName};

pub use archived::Archived;
pub use erasure::{Erasure, Erasures};
pub use key::PublishKey;
pub use lost::LostTopic;
pub(crate) use lost::{put_lost_topics, read_lost_topics};
pub use progress::{Binding, Cursor, Inflight, Laggard, SessionProgress, Stage};
pub(crate) use progress::{
    put_cursors, put_inflight, put_places, read_cursors, read_inflight, read_places,
};
pub use publish::{Dedup, Publish, PublishHead, encode_publish, published_ms};
pub(crate) use publish::{is_publish, skim, stamp};
pub use replay::{REPLAYED, Replay, ReplayChange, ReplayCursor, ReplayRecord, StoredReplays};
pub use share::ShareSession;
pub(crate) use share::{put_session, read_join_id, read_position, read_session};
pub(crate) use subscription::put_subscription;
pub use subscription::{Basis, StoredSubscription};
pub use topic_membership::{
    MembershipChange, MembershipLimits, MembershipOptions, MembershipStart, TopicMembership,
    TopicMembershipRecord, VisibleHistory,
};
pub use will::StoredWill;

use crate::wire::{put_text, read_text, read_topic, read_u8, read_u64};
use crate::{
    ClientId, DecodeError, Epoch, JoinId, NodeIncarnation, PartitionId, Position, Version,
};

/// The most records in one batch; part of the stored format, since an [`Epoch`] and a [`Position`] hold a record's ordinal in 16 bits.
pub const RECORDS_PER_BATCH_MAX: u32 = 1 << 16;

/// How a connection ended, for its Will Message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum CloseKind {
    /// Without a word, or with one that asks for the Will Message: it is due.
    Unclean = 0,
    /// By DISCONNECT with reason code 0x00: it is discarded [MQTT-3.1.2-10].
    Clean = 1,
    /// The CONNECT was refused, or abandoned before its CONNACK. Its Will Message is discarded, and the one whose delay it interrupted
    /// continues. Since version 4, the Session gets its previous expiry back, or ends if this attachment created it.
    Unused = 8,
}

/// One record of a stream.
///
/// Those that name a Session's connection by its epoch go to the partition of the client identifier, and are refused there when the
/// client has a newer attachment: Subscribe, Unsubscribe, Bind and Received in the [`Outcome`](crate::partition::Outcome), which ends the
/// connection; Detach, Progress and Settle silently.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// A message of the replicated class, or one to be retained.
    Publish(Publish),
    /// Make a connection of the sending node the client's newest. In the partition of the client identifier.
    Attach {
        /// Client Identifier of the session.
        client: ClientId,
        /// Clean Start: a stored Session ends.
        clean_start: bool,
        /// Session Expiry Interval, seconds; 0: the Session ends with the connection; `u32::MAX`: never.
        session_expiry_s: u32,
        /// Stored with the attachment, so that it is published even if the node dies.
        will: Option<Box<StoredWill>>,
        /// User name that the client has shown to be its own, if it has one. A Session belongs to the one that began it: an attach by another
        /// changes nothing, and is named in [`Outcome::foreign`](crate::partition::Outcome::foreign).
        owner: Option<Text>,
        /// The epoch of the only connection that this attach may take over; epoch 0 stands for none. If the client has another one, the attach
        /// changes nothing and is named in [`Outcome::conflicting`](crate::partition::Outcome::conflicting). `None` takes over any. Since data format 5.
        replaces: Option<Epoch>,
    },
    /// A connection is gone.
    Detach {
        /// Client Identifier of the session.
        client: ClientId,
        /// Which: a newer attachment stays.
        epoch: Epoch,
        /// What it means for the Will Message.
        close_kind: CloseKind,
        /// The connection's final Session Expiry Interval, seconds.
        session_expiry_s: Option<u32>,
        /// How far the Session has got, if the connection ended in order.
        last: Option<Box<SessionProgress>>,
    },
    /// Lower the Session Expiry Interval to that of an accepted CONNECT. The attach itself only raises it, because its CONNECT may still be
    /// refused. It also clears [`is_restored`](crate::partition::StoredSession::is_restored). Since version 4.
    SetExpiry {
        /// Client Identifier of the session.
        client: ClientId,
        /// The epoch of the accepted connection; a superseded one changes nothing.
        epoch: Epoch,
        /// Session Expiry Interval, seconds.
        session_expiry_s: u32,
    },
    /// A client that is connected to the sending node sent a packet. Follows an attach, or precedes a detach. Since version 4.
    ClientSeen {
        /// Client Identifier of the session.
        client: ClientId,
        /// The node's wall clock, in Unix milliseconds.
        at_ms: u64,
    },
    /// The sending node still has its connections. If it dies, this is when their clients were last seen. Follows a
    /// [`Progress`](Self::Progress). Since version 4.
    NodeAlive {
        /// The node's wall clock, in Unix milliseconds.
        at_ms: u64,
    },
    /// The attach right before this record only deletes the session, so its event is `ended` and not `connected`. Since version 4.
    MarkDeleted {
        /// Client Identifier of the session.
        client: ClientId,
    },
    /// Add subscriptions to a Session.
    Subscribe {
        /// Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection that asks; a superseded one changes nothing.
        epoch: Epoch,
        /// Subscribing again to a filter replaces the options and the identifier, and keeps the old `since`, unless the QoS was 0 and now
        /// is not. Since version 4, the old options still apply up to the new `since`.
        subscriptions: Vec<StoredSubscription>,
    },
    /// Take subscriptions from a Session.
    Unsubscribe {
        /// Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection that asks; a superseded one changes nothing.
        epoch: Epoch,
        /// Filters of the subscriptions that end.
        filters: Vec<TopicFilter>,
        /// Messages of QoS 1 that the client has, and has not acknowledged: they are completed all the same [MQTT-3.10.4-3].
        inflight: Vec<Inflight>,
    },
    /// Change the subscriptions of a Session that has no connection. Refused, as those of an older connection are, if it has one, or if another
    /// Session took its place. Since version 3.
    SubscribeOffline {
        /// Client Identifier of the session.
        client: ClientId,
        /// Incarnation of the Session.
        session: Epoch,
        /// To be added; as in [`Subscribe`](Self::Subscribe).
        subscriptions: Vec<StoredSubscription>,
        /// To be taken away.
        ended: Vec<TopicFilter>,
    },
    /// QoS 2 deliveries that are about to begin; committed before their first PUBLISH.
    Bind {
        /// Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection that asks; a superseded one changes nothing.
        epoch: Epoch,
        /// One with a Packet Identifier that is in use replaces the older.
        bindings: Vec<Binding>,
    },
    /// PUBRECs came; committed before the PUBRELs.
    Received {
        /// Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection that asks; a superseded one changes nothing.
        epoch: Epoch,
        /// Of the deliveries.
        packet_ids: Vec<PacketId>,
    },
    /// How far the Sessions attached to the sending node have got, of those in this partition.
    Progress {
        /// Everything up to these positions is done by every member of the node's cohort.
        floors: Vec<(PartitionId, Position)>,
        /// Sessions that have cursors of their own from now on.
        laggards: Vec<Laggard>,
        /// Sessions that are members of the cohort from now on.
        joined: Vec<(ClientId, Epoch)>,
    },
    /// An inbound QoS 2 Packet Identifier may be used anew. In a partition of topics.
    Release {
        /// Client Identifier of the session.
        client: ClientId,
        /// Incarnation of the Session.
        session: Epoch,
        /// Which; `None`: all of that incarnation and older ones, since it ended.
        packet_id: Option<PacketId>,
    },
    /// Refuse what connections of `client` older than `epoch` may still append here. Written before the CONNACK of a takeover whose
    /// previous node did not confirm that its connection is gone.
    Fence {
        /// The client that was taken over.
        client: ClientId,
        /// The newest attachment.
        epoch: Epoch,
        /// The life of the node that may still send such appends. The fence stands until that life sends an unfence, or is ended.
        against: NodeIncarnation,
    },
    /// The node that sends this stream has closed every connection of `client` below `epoch`: its fence is not needed any more.
    Unfence {
        /// The client that the fence was raised for.
        client: ClientId,
        /// As in the fence.
        epoch: Epoch,
    },
    /// That life of a node is over: take nothing more from it. What it held stays as it is until the partition's leader
    /// [ends it](crate::partition::PartitionCommand::EndStream), which it does when no partition takes anything from it any more: whoever
    /// gets what it held then, finds that nothing can come from before.
    FenceStream {
        /// The life that is over, not that of the sender. An outbox cannot be refused.
        stream: NodeIncarnation,
    },
    /// A limit has removed messages of another partition, which sends this by its outbox. In each partition of sessions.
    ReportLost {
        /// Where they were.
        partition: PartitionId,
        /// What was removed, one entry per topic.
        topics: Vec<LostTopic>,
    },
    /// Shared deliveries of QoS 2 that their groups know to be done: the Session forgets their Packet Identifiers. In the partition of the
    /// client identifier.
    SettleShare {
        /// Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection that asks; a superseded one changes nothing.
        epoch: Epoch,
        /// By partition, membership and position.
        deliveries: Vec<(PartitionId, JoinId, Position)>,
    },
    /// A connection of the sending node takes part in a share group. In each partition that holds topics which the filter can match.
    JoinShare {
        /// `$share/{name}/{filter}`.
        filter: TopicFilter,
        /// Number of the connection, unique in the node's life.
        member: u64,
        /// QoS of the subscription. Joining again replaces it.
        qos: QoS,
        /// The Session that is the member, if it outlives the connection.
        session: Option<ShareSession>,
        /// From now on, the group keeps the messages of each topic in order. Nobody takes that back; it ends with the group. Since version 3.
        in_order: bool,
    },
    /// The reverse: the subscription has ended.
    LeaveShare {
        /// `$share/{name}/{filter}`.
        filter: TopicFilter,
        /// Number of the connection.
        member: u64,
        /// As in the join.
        session: Option<ShareSession>,
        /// Of QoS 2, what was sent, or may have been, by membership: it stays with its Session, or is discarded. All else returns to the group, as
        /// QoS 1 does. `None`: anything may have been sent.
        sent: Option<Vec<(JoinId, Position)>>,
    },
    /// A connection has ended: its memberships end with it, or wait with their Sessions.
    DetachShare {
        /// Number of the connection.
        member: u64,
        /// As in [`LeaveShare`](Self::LeaveShare).
        sent: Option<Vec<(JoinId, Position)>>,
    },
    /// Messages of share groups that need no more: acknowledged, or discarded.
    ShareDone {
        /// By the membership that had them.
        done: Vec<(JoinId, Vec<Position>)>,
    },
    /// A message of a share group exceeds the Maximum Packet Size of a connection of the sending node, and was not sent. The group assigns it
    /// to another member. If none can take it, it is discarded, and the record counts as [refused](crate::partition::Outcome::refused).
    /// Since version 4.
    ShareTooLarge {
        /// Number of the connection.
        member: u64,
        /// The membership that has the message.
        join_id: JoinId,
        /// The message's position in this partition's log.
        position: Position,
        /// The connection's Maximum Packet Size.
        packet_bytes_max: u32,
    },
    /// A connection of the sending node is stalled. Its share groups assign nothing more to it, and take back the messages that it has not
    /// sent to its client. Since version 4.
    PauseShare {
        /// Number of the connection.
        member: u64,
        /// The messages that were sent and are not done, by membership. They stay with the member.
        sent: Vec<(JoinId, Position)>,
    },
    /// A paused connection can take messages again. Since version 4.
    ResumeShare {
        /// Number of the connection.
        member: u64,
    },
    /// Remove the retained message of a topic if this user published it. Otherwise the record is
    /// [refused](crate::partition::Outcome::refused). Since version 4.
    EraseRetained {
        /// Topic of the message.
        topic: TopicName,
        /// The user whose data is erased.
        owner: Text,
    },
    /// Erase messages that precede this record. It is [refused](crate::partition::Outcome::refused) while too many erasures are pending.
    /// Since version 4.
    Erase {
        /// The messages.
        erasure: Erasure,
        /// The sending node's wall clock, in Unix milliseconds. The deadline counts from it.
        at_ms: u64,
    },
    /// A step in the change of a topic membership. Since version 4.
    TopicMembership(Box<TopicMembershipRecord>),
    /// Start or advance the replays of a Session. Since version 4.
    Replay(Box<ReplayRecord>),
    /// Count the queued messages that a Session gives up because its client has connected without permission for them. Since version 4.
    CountLost {
        /// Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection; a superseded one changes nothing.
        epoch: Epoch,
        /// The number of messages.
        messages: u64,
    },
}

/// First byte of a record. Part of the stored format.
mod kind {
    pub(super) const PUBLISH: u8 = 1;
    pub(super) const FENCE: u8 = 2;
    pub(super) const UNFENCE: u8 = 3;
    pub(super) const JOIN_SHARE: u8 = 4;
    pub(super) const LEAVE_SHARE: u8 = 5;
    pub(super) const ATTACH: u8 = 6;
    pub(super) const DETACH: u8 = 7;
    pub(super) const SUBSCRIBE: u8 = 8;
    pub(super) const UNSUBSCRIBE: u8 = 9;
    pub(super) const BIND: u8 = 10;
    pub(super) const RECEIVED: u8 = 11;
    pub(super) const PROGRESS: u8 = 12;
    pub(super) const RELEASE: u8 = 13;
    pub(super) const SETTLE_SHARE: u8 = 14;
    pub(super) const DETACH_SHARE: u8 = 15;
    pub(super) const SHARE_DONE: u8 = 16;
    pub(super) const FENCE_STREAM: u8 = 17;
    pub(super) const REPORT_LOST: u8 = 20;
    pub(super) const JOIN_SHARE_IN_ORDER: u8 = 21;
    pub(super) const SUBSCRIBE_OFFLINE: u8 = 22;
    pub(super) const SET_EXPIRY: u8 = 23;
    pub(super) const SHARE_TOO_LARGE: u8 = 24;
    pub(super) const ERASE_RETAINED: u8 = 25;
    pub(super) const BIND_COPIES: u8 = 26;
    pub(super) const PAUSE_SHARE: u8 = 27;
    pub(super) const RESUME_SHARE: u8 = 28;
    pub(super) const CLIENT_SEEN: u8 = 40;
    pub(super) const NODE_ALIVE: u8 = 41;
    pub(super) const MARK_DELETED: u8 = 42;
    pub(super) const TOPIC_MEMBERSHIP: u8 = 30;
    pub(super) const COUNT_LOST: u8 = 31;
    pub(super) const ERASE: u8 = 61;
    pub(super) const REPLAY: u8 = 70;
}

impl Record {
    /// The version that brought this record.
    #[must_use]
    pub fn version(&self) -> Version {
        let has_copies = |inflight: &[Inflight]| inflight.iter().any(|it| it.copy != 0);
        // A record of a later version is named here.
        match self {
            Self::Publish(publish) if publish.message.sender.is_some() => Version::FOURTH,
            Self::Publish(publish) if publish.head().has_more() => Version::SECOND,
            Self::TopicMembership(_) | Self::CountLost { .. } | Self::Erase { .. } => {
                Version::FOURTH
            }
            Self::Subscribe { subscriptions, .. }
            | Self::SubscribeOffline { subscriptions, .. }
                if subscriptions.iter().any(|it| it.basis != Basis::Own) =>
            {
                Version::FOURTH
            }
            Self::Attach {
                replaces: Some(_), ..
            } => Version::FIFTH,
            Self::Replay(record) => record.version(),
            Self::SubscribeOffline { .. } => Version::THIRD,
            Self::JoinShare { in_order: true, .. } => Version::THIRD,
            Self::Subscribe { subscriptions, .. }
                if subscriptions.iter().any(|it| it.options.in_order) =>
            {
                Version::THIRD
            }
            Self::SetExpiry { .. } | Self::ShareTooLarge { .. } | Self::EraseRetained { .. } => {
                Version::FOURTH
            }
            Self::Bind { bindings, .. } if bindings.iter().any(|it| it.copy != 0) => {
                Version::FOURTH
            }
            Self::ClientSeen { .. } | Self::NodeAlive { .. } | Self::MarkDeleted { .. } => {
                Version::FOURTH
            }
            Self::Unsubscribe { inflight, .. } if has_copies(inflight) => Version::FOURTH,
            Self::Detach {
                last: Some(last), ..
            } if has_copies(&last.inflight) => Version::FOURTH,
            Self::PauseShare { .. } | Self::ResumeShare { .. } => Version::FOURTH,
            _ => Version::FIRST,
        }
    }

    /// Whether the partition must read the record when it is applied: then its batch is one that
    /// [has control](crate::partition::Append::has_control).
    #[must_use]
    pub const fn must_read(&self) -> bool {
        match self {
            Self::Publish(publish) => publish.head().must_read(),
            _ => true,
        }
    }

    /// Appends the record's bytes to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Publish(publish) => publish.encode(out),
            Self::ReportLost { partition, topics } => lost::encode(*partition, topics, out),
            Self::JoinShare { .. }
            | Self::LeaveShare { .. }
            | Self::DetachShare { .. }
            | Self::ShareDone { .. }
            | Self::PauseShare { .. }
            | Self::ResumeShare { .. }
            | Self::ShareTooLarge { .. } => share::encode(self, out),
            Self::EraseRetained { topic, owner } => {
                out.put_u8(kind::ERASE_RETAINED);
                put_text(out, topic.as_str());
                put_text(out, owner);
            }
            Self::Erase { erasure, at_ms } => {
                out.put_u8(kind::ERASE);
                erasure.encode(out);
                out.put_u64_le(*at_ms);
            }
            Self::Replay(record) => {
                out.put_u8(kind::REPLAY);
                record.encode(out);
            }
            Self::TopicMembership(record) => {
                out.put_u8(kind::TOPIC_MEMBERSHIP);
                record.encode(out);
            }
            _ => session::encode(self, out),
        }
    }

    /// Takes one record off the front of `buf`; payloads and names are slices of it.
    ///
    /// # Errors
    /// Bytes that no version up to this one writes.
    pub fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        match read_u8(buf, "record kind")? {
            kind::PUBLISH => Publish::decode_body(buf).map(Self::Publish),
            kind @ (kind::JOIN_SHARE
            | kind::JOIN_SHARE_IN_ORDER
            | kind::LEAVE_SHARE
            | kind::DETACH_SHARE
            | kind::SHARE_DONE
            | kind::PAUSE_SHARE
            | kind::RESUME_SHARE
            | kind::SHARE_TOO_LARGE) => share::decode(kind, buf),
            kind::ERASE_RETAINED => Ok(Self::EraseRetained {
                topic: read_topic(buf, "topic name")?,
                owner: read_text(buf, "owner")?,
            }),
            kind::ERASE => Ok(Self::Erase {
                erasure: Erasure::decode(buf)?,
                at_ms: read_u64(buf, "time of an erasure")?,
            }),
            kind::REPLAY => ReplayRecord::decode(buf).map(|it| Self::Replay(Box::new(it))),
            kind::TOPIC_MEMBERSHIP => {
                TopicMembershipRecord::decode(buf).map(|it| Self::TopicMembership(Box::new(it)))
            }
            kind::REPORT_LOST => {
                lost::decode(buf).map(|(partition, topics)| Self::ReportLost { partition, topics })
            }
            kind => session::decode(kind, buf),
        }
    }
}

#[cfg(test)]
mod tests;
