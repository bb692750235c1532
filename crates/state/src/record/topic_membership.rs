//! Topic memberships and their records. Since data format 4.
//!
//! A topic membership subscribes all sessions of a user to a Topic Filter, and permits them to read it. It is unrelated to the members of a
//! share group ([`JoinId`](crate::JoinId)) and to the members of the cluster.

use bytes::{BufMut, Bytes, BytesMut};
use magpie_codec::{QoS, Text, TopicFilter, TopicName};

use super::session::{put_filters, put_subscriptions, read_filters, read_subscriptions};
use super::{put_places, read_places, read_position};
use crate::wire::{
    finish, put_list, put_option, put_text, read_bool, read_client, read_epoch, read_filter,
    read_flags, read_list, read_option, read_qos, read_text, read_topic, read_u8, read_u64,
};
use crate::{
    ClientId, DecodeError, DirectoryRecord, Epoch, PartitionId, Position, StoredSubscription,
};

/// One user's membership of one Topic Filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicMembership {
    /// The user name, which decides the partition.
    pub user: Text,
    /// Never shared, and never beginning with `$`.
    pub filter: TopicFilter,
    /// The user's permissions, and the QoS.
    pub options: MembershipOptions,
    /// When and where it began. A change of the options keeps this.
    pub start: MembershipStart,
    /// A change of the options keeps this too.
    pub marker: Marker,
}

/// A user's read position and mute in a chat. A chat is a membership without a wildcard. Since data format 5.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Marker {
    /// The highest position that was marked as read. See [`TopicMembership::read`].
    pub read: Position,
    /// The end of the mute, in Unix milliseconds.
    pub muted_until_ms: u64,
    /// The log index of the last change of the marker, the mute or the options, or of the join; 0 if that was before data format 6.
    pub changed_at: u64,
}

/// The options of a topic membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MembershipOptions {
    /// The QoS of the subscription.
    pub qos: QoS,
    /// Whether the user may also publish to the matching topics.
    pub may_publish: bool,
    /// How much history the user may read.
    pub history: VisibleHistory,
    /// Whether the user shows its marker, and may read those of others who do. Since data format 5.
    pub receipts: bool,
}

/// The part of a group's history that a member may read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum VisibleHistory {
    /// No history.
    None = 0,
    /// The messages after the [start](MembershipStart) of the membership.
    Joined = 1,
    /// All history.
    All = 2,
}

/// The start of a topic membership.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MembershipStart {
    /// The wall clock of the node that took the request, in Unix milliseconds.
    pub at_ms: u64,
    /// Messages above these positions belong to it, as in [`StoredSubscription::since`](crate::StoredSubscription::since).
    pub since: Box<[(PartitionId, Position)]>,
}

/// A request to add, change or remove a topic membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembershipChange {
    /// The user name.
    pub user: Text,
    /// The Topic Filter.
    pub filter: TopicFilter,
    /// The new options; `None` removes the membership.
    pub options: Option<MembershipOptions>,
}

/// Limits on topic memberships, from the settings of the node that proposes a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MembershipLimits {
    /// The most memberships of one user.
    pub user_max: u64,
    /// The most memberships in the partition.
    pub partition_max: u64,
}

/// The records about topic memberships.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TopicMembershipRecord {
    /// Changes a membership, in the partition of the user name. The [`Outcome`](crate::partition::Outcome) lists the record as `duplicates`
    /// if the membership was already as requested, `refused` at the user's limit, `full` at the partition's, and `conflicting` if the
    /// proposer must try again.
    Change {
        /// The request.
        change: MembershipChange,
        /// The positions must be read after the request arrived, so that they exclude all earlier messages.
        start: MembershipStart,
        /// A read index of this partition, taken before the proposal. It exposes a record that was delayed until after a later request.
        based_on: u64,
        /// The limits for a new membership.
        limits: MembershipLimits,
        /// Set if the proposer has [entered](DirectoryRecord::AddMembers) this partition in that of the chat: a read index of this partition
        /// from before that. Since data format 6.
        registered: Option<u64>,
    },
    /// Changes where a chat has members, or where a user has sessions.
    Directory(DirectoryRecord),
    /// Applies a change to the user's persistent sessions. The user's partition sends it through its outbox.
    Changed {
        /// The request.
        change: MembershipChange,
        /// Where a new subscription begins.
        start: MembershipStart,
        /// The position of the change in the user's partition.
        revision: Position,
    },
    /// Makes a session match its user's memberships, at CONNECT. The record is `conflicting` if the session has received a newer change
    /// since it was attached: the connection must then read the memberships again.
    Synchronize {
        /// Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection; a superseded one changes nothing.
        epoch: Epoch,
        /// The revision of `memberships`.
        revision: Position,
        /// All memberships of the user, ordered by filter.
        memberships: Vec<(TopicFilter, QoS)>,
        /// The client's own subscriptions that only a membership allows, ordered.
        covered: Vec<TopicFilter>,
        /// Where new subscriptions begin, for all partitions that they can match.
        since: Vec<(PartitionId, Position)>,
    },
    /// Moves the start of stored subscriptions to where their connection began them. The connection skips the messages in between, so a
    /// resumed session must skip them too, or it would deliver them after later ones.
    Started {
        /// Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection; a superseded one changes nothing.
        epoch: Epoch,
        /// The revision of the connection's memberships.
        revision: Position,
        /// The subscriptions, with the QoS of their memberships.
        subscriptions: Vec<StoredSubscription>,
    },
    /// Changes a [`Marker`], in the partition of the user name. The record is `refused` without the membership, and among the `duplicates`
    /// if it changes nothing. Since data format 5.
    Mark {
        /// The user name.
        user: Text,
        /// The membership's filter.
        chat: TopicFilter,
        /// It has no effect unless it is above what the user has read.
        read: Position,
        /// `None` keeps the mute as it is.
        muted_until_ms: Option<u64>,
    },
    /// Changes the chats that await the notice of a user's erasure, in the partition of the user name. Since data format 6.
    ErasedChats {
        /// The user name.
        user: Text,
        /// The chats.
        chats: Vec<TopicName>,
        /// Whether to add them, or else to remove them.
        is_pending: bool,
    },
}

const CHANGE: u8 = 1;
const CHANGED: u8 = 2;
const SYNCHRONIZE: u8 = 3;
const STARTED: u8 = 4;
const MARK: u8 = 5;
const REGISTERED_CHANGE: u8 = 6;
const DIRECTORY: u8 = 7;
const ERASED_CHATS: u8 = 8;

// The flags of a membership's options.
const MAY_PUBLISH: u8 = 1;
const RECEIPTS: u8 = 2;
/// In a row or a list: a marker follows the start.
const HAS_MARKER: u8 = 4;
/// The index of the last change follows.
const HAS_CHANGE: u8 = 8;

impl TopicMembershipRecord {
    pub(super) fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Change {
                change,
                start,
                based_on,
                limits,
                registered,
            } => {
                out.put_u8(registered.map_or(CHANGE, |_| REGISTERED_CHANGE));
                change.encode(out);
                start.encode(out);
                out.put_u64_le(*based_on);
                out.put_u64_le(limits.user_max);
                out.put_u64_le(limits.partition_max);
                if let Some(index) = registered {
                    out.put_u64_le(*index);
                }
            }
            Self::Directory(record) => {
                out.put_u8(DIRECTORY);
                record.encode(out);
            }
            Self::Changed {
                change,
                start,
                revision,
            } => {
                out.put_u8(CHANGED);
                change.encode(out);
                start.encode(out);
                out.put_u64_le(revision.0);
            }
            Self::Synchronize {
                client,
                epoch,
                revision,
                memberships,
                covered,
                since,
            } => {
                out.put_u8(SYNCHRONIZE);
                put_text(out, &client.0);
                out.put_u64_le(epoch.0);
                out.put_u64_le(revision.0);
                put_list(out, memberships, |out, (filter, qos)| {
                    put_text(out, filter.as_str());
                    out.put_u8(*qos as u8);
                });
                put_filters(out, covered);
                put_places(out, since);
            }
            Self::Started {
                client,
                epoch,
                revision,
                subscriptions,
            } => {
                out.put_u8(STARTED);
                put_text(out, &client.0);
                out.put_u64_le(epoch.0);
                out.put_u64_le(revision.0);
                put_subscriptions(out, subscriptions);
            }
            Self::Mark {
                user,
                chat,
                read,
                muted_until_ms,
            } => {
                out.put_u8(MARK);
                put_text(out, user);
                put_text(out, chat.as_str());
                out.put_u64_le(read.0);
                put_option(out, *muted_until_ms, BufMut::put_u64_le);
            }
            Self::ErasedChats {
                user,
                chats,
                is_pending,
            } => {
                out.put_u8(ERASED_CHATS);
                put_text(out, user);
                put_list(out, chats, |out, it| put_text(out, it.as_str()));
                out.put_u8(u8::from(*is_pending));
            }
        }
    }

    pub(super) fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        Ok(match read_u8(buf, "membership record")? {
            kind @ (CHANGE | REGISTERED_CHANGE) => Self::Change {
                change: MembershipChange::decode(buf)?,
                start: MembershipStart::decode(buf)?,
                based_on: read_u64(buf, "index")?,
                limits: MembershipLimits {
                    user_max: read_u64(buf, "membership limit")?,
                    partition_max: read_u64(buf, "membership limit")?,
                },
                registered: (kind == REGISTERED_CHANGE)
                    .then(|| read_u64(buf, "index"))
                    .transpose()?,
            },
            DIRECTORY => Self::Directory(DirectoryRecord::decode(buf)?),
            CHANGED => Self::Changed {
                change: MembershipChange::decode(buf)?,
                start: MembershipStart::decode(buf)?,
                revision: read_position(buf)?,
            },
            SYNCHRONIZE => Self::Synchronize {
                client: read_client(buf)?,
                epoch: read_epoch(buf)?,
                revision: read_position(buf)?,
                memberships: read_list(buf, "memberships", |buf| {
                    let filter = read_filter(buf, "topic filter")?;
                    Ok((filter, read_qos(buf, "membership")?))
                })?,
                covered: read_filters(buf)?,
                since: read_places(buf)?,
            },
            STARTED => Self::Started {
                client: read_client(buf)?,
                epoch: read_epoch(buf)?,
                revision: read_position(buf)?,
                subscriptions: read_subscriptions(buf)?,
            },
            MARK => Self::Mark {
                user: read_text(buf, "user name")?,
                chat: read_filter(buf, "topic filter")?,
                read: read_position(buf)?,
                muted_until_ms: read_option(buf, "mute", |buf| read_u64(buf, "mute"))?,
            },
            ERASED_CHATS => Self::ErasedChats {
                user: read_text(buf, "user name")?,
                chats: read_list(buf, "chats", |buf| read_topic(buf, "chat"))?,
                is_pending: read_bool(buf, "erased chats")?,
            },
            _ => return Err(DecodeError::new("membership record", "unknown")),
        })
    }
}

impl TopicMembership {
    /// The position up to which the user has read this chat.
    #[must_use]
    pub fn read(&self) -> Position {
        self.marker.read_since(&self.start)
    }

    /// The position at which the user has joined this chat.
    #[must_use]
    pub fn joined(&self) -> Position {
        Marker::default().read_since(&self.start)
    }

    /// Encodes a list for another node.
    #[must_use]
    pub fn encode_list(list: &[Self]) -> Bytes {
        let mut out = BytesMut::new();
        put_list(&mut out, list, |out, membership| {
            put_text(out, &membership.user);
            put_text(out, membership.filter.as_str());
            put_terms(
                out,
                membership.options,
                &membership.start,
                membership.marker,
            );
        });
        out.freeze()
    }

    /// The reverse of [`encode_list`](Self::encode_list); names and filters are slices of `buf`.
    ///
    /// # Errors
    /// Bytes that no version up to this one writes.
    pub fn decode_list(mut buf: Bytes) -> Result<Vec<Self>, DecodeError> {
        let list = read_list(&mut buf, "memberships", |buf| {
            let (user, filter) = (
                read_text(buf, "user name")?,
                read_filter(buf, "topic filter")?,
            );
            let (options, start, marker) = read_terms(buf)?;
            Ok(Self {
                user,
                filter,
                options,
                start,
                marker,
            })
        })?;
        finish(&buf, "memberships").map(|()| list)
    }
}

impl VisibleHistory {
    pub(crate) fn from_u8(number: u8) -> Option<Self> {
        [Self::None, Self::Joined, Self::All]
            .get(usize::from(number))
            .copied()
    }
}

impl Marker {
    /// A marker starts at the join.
    pub(crate) fn read_since(self, start: &MembershipStart) -> Position {
        start
            .since
            .first()
            .map_or(self.read, |(_, joined)| self.read.max(*joined))
    }
}

/// Writes all of a membership but its names. Without receipts and a marker, this is the form of data format 4.
pub(crate) fn put_terms(
    out: &mut impl BufMut,
    options: MembershipOptions,
    start: &MembershipStart,
    marker: Marker,
) {
    let has_marker = marker.read > Position::START || marker.muted_until_ms > 0;
    let has_change = marker.changed_at > 0;
    options.encode(
        (u8::from(has_marker) * HAS_MARKER) | (u8::from(has_change) * HAS_CHANGE),
        out,
    );
    start.encode(out);
    if has_marker {
        out.put_u64_le(marker.read.0);
        out.put_u64_le(marker.muted_until_ms);
    }
    if has_change {
        out.put_u64_le(marker.changed_at);
    }
}

pub(crate) fn read_terms(
    buf: &mut Bytes,
) -> Result<(MembershipOptions, MembershipStart, Marker), DecodeError> {
    let (options, flags) = MembershipOptions::decode(buf, HAS_MARKER | HAS_CHANGE)?;
    let (start, mut marker) = (MembershipStart::decode(buf)?, Marker::default());
    if flags & HAS_MARKER != 0 {
        (marker.read, marker.muted_until_ms) = (read_position(buf)?, read_u64(buf, "mute")?);
    }
    if flags & HAS_CHANGE != 0 {
        marker.changed_at = read_u64(buf, "index")?;
    }
    Ok((options, start, marker))
}

impl MembershipOptions {
    fn encode(self, other_flags: u8, out: &mut impl BufMut) {
        let flags =
            (u8::from(self.may_publish) * MAY_PUBLISH) | (u8::from(self.receipts) * RECEIPTS);
        out.put_slice(&[self.qos as u8, flags | other_flags, self.history as u8]);
    }

    /// Also returns the flags.
    fn decode(buf: &mut Bytes, other_flags: u8) -> Result<(Self, u8), DecodeError> {
        const WHAT: &str = "membership options";
        let qos = read_qos(buf, WHAT)?;
        let flags = read_flags(buf, WHAT, MAY_PUBLISH | RECEIPTS | other_flags)?;
        let options = Self {
            qos,
            may_publish: flags & MAY_PUBLISH != 0,
            receipts: flags & RECEIPTS != 0,
            history: VisibleHistory::from_u8(read_u8(buf, WHAT)?)
                .ok_or(DecodeError::new(WHAT, "unknown history"))?,
        };
        Ok((options, flags))
    }
}

impl MembershipStart {
    pub(crate) fn encode(&self, out: &mut impl BufMut) {
        out.put_u64_le(self.at_ms);
        put_places(out, &self.since);
    }

    pub(crate) fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        Ok(Self {
            at_ms: read_u64(buf, "wall clock")?,
            since: read_places(buf)?.into(),
        })
    }
}

impl MembershipChange {
    fn encode(&self, out: &mut BytesMut) {
        put_text(out, &self.user);
        put_text(out, self.filter.as_str());
        put_option(out, self.options, |out, it| it.encode(0, out));
    }

    fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        Ok(Self {
            user: read_text(buf, "user name")?,
            filter: read_filter(buf, "topic filter")?,
            options: read_option(buf, "membership change", |buf| {
                Ok(MembershipOptions::decode(buf, 0)?.0)
            })?,
        })
    }
}
