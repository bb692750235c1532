//! Topic memberships and their records.
//!
//! A topic membership subscribes all sessions of a user to a Topic Filter, and permits them to read it. It is unrelated to the members of a
//! share group ([`JoinId`](crate::JoinId)) and to the members of the cluster.

mod directory;
mod request;
mod texts;

use bytes::{BufMut, Bytes, BytesMut};
use magpie_codec::{QoS, Text, TopicFilter, TopicName};

pub use self::directory::{DirectoryRecord, FilterHash, UserDigest};
pub use self::request::{KeptOptions, MembershipCondition, MembershipRequest};
pub use self::texts::{MembershipTexts, OpaqueText, TextChange};
use crate::Version;
use crate::wire::{
    Decoded, Wire, layout, put_list, put_some, read, read_flags, read_if, read_position, read_u8,
    read_u64, read_whole,
};
use crate::{ClientId, DecodeError, Epoch, PartitionId, Position, StoredSubscription};

/// The longest filter. All memberships of a user must fit into one log entry.
const FILTER_BYTES_MAX: usize = 512;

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
    /// A read from another node has only the texts that it asks for.
    pub texts: MembershipTexts,
}

/// A user's read position and mute in a chat. A chat is a membership without a wildcard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Marker {
    /// The highest position that was marked as read. See [`TopicMembership::read`].
    pub read: Position,
    /// The end of the mute, in Unix milliseconds.
    pub muted_until_ms: u64,
    /// The log index of the last change of the marker, the mute, the options or a text, or of
    /// the join. A data format below 6 leaves it at 0.
    pub changed_at: u64,
    /// The [receipt](TopicMembership::receipt), if it is not the one that the option `receipts`
    /// implies. It takes space only after that option has changed.
    pub(crate) stored_receipt: Option<Position>,
    /// The user has cleared the chat up to this position, or it is [`Position::START`].
    pub cleared: Position,
    /// The user's devices have received the messages up to this position. It is
    /// [`Position::START`] unless it exceeds the receipt, and its change keeps `changed_at`.
    pub(crate) delivered: Position,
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
    /// Whether the user shows its marker, and may read those of others who do.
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
    /// The cluster time of the node that took the request, in Unix milliseconds.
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

impl MembershipLimits {
    /// The highest `user_max`.
    /// All memberships of a user must fit into one log entry.
    pub const USER_MAX: u64 = 25_000;
    /// The most start positions that a user's memberships add to a session, whose row must fit into
    /// a message between nodes. A filter with a wildcard has one per partition. All replicas must
    /// use the same value.
    pub const POSITIONS_MAX: u64 = 1_000_000;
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
        /// Set if the proposer has [entered](DirectoryRecord::AddMembers) this partition in that of the chat: a commit index of this partition
        /// from before that.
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
    /// if it changes nothing.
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
    /// Changes the chats that await the notice of a user's erasure, in the partition of the user name.
    ErasedChats {
        /// The user name.
        user: Text,
        /// The chats.
        chats: Vec<TopicName>,
        /// Whether to add them, or else to remove them.
        is_pending: bool,
    },
    /// Raises [`Marker::cleared`], in the partition of the user name. The record is `refused`
    /// without the membership, among the `duplicates` if it changes nothing, and `conflicting` if
    /// the proposer must try again.
    Clear {
        /// The user name.
        user: Text,
        /// The membership's filter.
        chat: TopicFilter,
        /// The last position to hide.
        upto: Position,
    },
    /// A [`Change`](Self::Change) with a condition or data, and with the same outcomes. It is among
    /// the `duplicates` if its condition fails.
    Request {
        /// The request.
        request: MembershipRequest,
        /// As in a `Change`.
        start: MembershipStart,
        /// As in a `Change`.
        based_on: u64,
        /// As in a `Change`.
        limits: MembershipLimits,
        /// As in a `Change`.
        registered: Option<u64>,
    },
    /// Changes [`MembershipTexts::private`], in the partition of the user name. The record is
    /// `refused` without the membership, among the `duplicates` if it changes nothing, and
    /// `rejected` at the ceiling of memory.
    Private {
        /// The user name.
        user: Text,
        /// The membership's filter.
        chat: TopicFilter,
        /// The change.
        text: TextChange,
    },
    /// Makes the partition's leader remove the members of a filter, or records that it has. The
    /// record is `conflicting` if the proposer must try again.
    Close {
        /// The filter of the memberships.
        filter: TopicFilter,
        /// Those that have [begun](TopicMembership::joined) later stay, so a delayed record does no harm.
        upto: Position,
        /// Whether the removal begins, or else has ended.
        is_pending: bool,
    },
    /// Raises the [delivery receipt](TopicMembership::delivery_receipt) of a membership with the
    /// option `receipts`. It has the outcomes of a [`Mark`](Self::Mark).
    Delivered {
        /// The user name.
        user: Text,
        /// The membership's filter.
        chat: TopicFilter,
        /// The last position that a device has received.
        upto: Position,
    },
}

layout! { struct MembershipChange { user, filter, options } }
layout! { struct MembershipStart { at_ms, since } }
layout! { struct MembershipLimits { user_max, partition_max } }
layout! {
    enum TopicMembershipRecord {
        2 => Changed { change, start, revision } since MEMBERSHIPS with (change.options),
        3 => Synchronize { client, epoch, revision, memberships, covered, since } since MEMBERSHIPS,
        4 => Started { client, epoch, revision, subscriptions }
            since MEMBERSHIPS with (subscriptions),
        5 => Mark { user, chat, read, muted_until_ms } since CHATS,
        7 => Directory(record) since MEMBERSHIP_DIRECTORY with (record),
        8 => ErasedChats { user, chats, is_pending } since ERASURE_NOTICES,
        9 => Clear { user, chat, upto } since CLEARED_CHATS,
        10 => Request { request, start, based_on, limits, registered }
            since MEMBERSHIP_TEXTS with (request),
        11 => Private { user, chat, text } since MEMBERSHIP_TEXTS,
        12 => Close { filter, upto, is_pending } since GROUP_CLOSING,
        13 => Delivered { user, chat, upto } since DELIVERED_MARKERS,
    }
    except {
        Change { change, start, based_on, limits, registered } since MEMBERSHIPS with (
            change.options,
            Version::MEMBERSHIP_DIRECTORY.when(registered.is_some())
        ),
    }
}

const CHANGE: u8 = 1;
const REGISTERED_CHANGE: u8 = 6;

// The flags of a membership's options.
const MAY_PUBLISH: u8 = 1;
const RECEIPTS: u8 = 2;
/// In a row or a list: a marker follows the start.
const HAS_MARKER: u8 = 4;
/// The index of the last change follows.
const HAS_CHANGE: u8 = 8;
/// The receipt follows.
const HAS_RECEIPT: u8 = 16;
/// The cleared position follows.
const HAS_CLEARED: u8 = 32;
/// The text `data` follows.
const HAS_DATA: u8 = 64;
/// The text `private` follows.
const HAS_PRIVATE: u8 = 128;
/// This one is in the byte of the option `history`: the delivered position follows.
const HAS_DELIVERED: u8 = 128;

impl Wire for TopicMembershipRecord {
    fn put(&self, out: &mut impl BufMut) {
        match self {
            Self::Change {
                change,
                start,
                based_on,
                limits,
                registered,
            } => {
                out.put_u8(registered.map_or(CHANGE, |_| REGISTERED_CHANGE));
                change.put(out);
                start.put(out);
                based_on.put(out);
                limits.put(out);
                put_some(out, registered.as_ref());
            }
            _ => self.put_listed(out),
        }
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        match read_u8(buf, what)? {
            kind @ (CHANGE | REGISTERED_CHANGE) => Ok(Self::Change {
                change: read(buf, what)?,
                start: read(buf, what)?,
                based_on: read(buf, what)?,
                limits: read(buf, what)?,
                registered: read_if(kind == REGISTERED_CHANGE, buf, what)?,
            }),
            kind => Self::read_listed(kind, buf, what),
        }
    }
}

impl Wire for TopicMembership {
    fn put(&self, out: &mut impl BufMut) {
        self.user.put(out);
        self.filter.put(out);
        put_terms(out, self.options, &self.start, self.marker, &self.texts);
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        let (user, filter) = read(buf, what)?;
        let (options, start, marker, texts) = read_terms(buf)?;
        Ok(Self {
            user,
            filter,
            options,
            start,
            marker,
            texts,
        })
    }
}

impl TopicMembership {
    /// The position up to which the user has read this chat.
    pub fn read(&self) -> Position {
        self.marker.read_since(&self.start)
    }

    /// The highest position that the user has marked while it had the option `receipts`. Other
    /// members may see only this one. It is [`Position::START`] if there is none.
    pub fn read_receipt(&self) -> Position {
        self.marker.read_receipt(self.options)
    }

    /// The highest position that the user has marked as delivered or read while it had the option
    /// `receipts`. It is [`Position::START`] if there is none.
    pub fn delivery_receipt(&self) -> Position {
        self.read_receipt().max(self.marker.delivered)
    }

    /// The position at which the user has joined this chat.
    pub fn joined(&self) -> Position {
        Marker::default().read_since(&self.start)
    }

    /// Parses the filter of a membership.
    ///
    /// # Errors
    /// The reason why no membership can have it.
    pub fn parse_filter(filter: &str) -> Result<TopicFilter, String> {
        if filter.len() > FILTER_BYTES_MAX {
            return Err(format!(
                "a group's filter must have at most {FILTER_BYTES_MAX} bytes"
            ));
        }
        if filter.starts_with('$') {
            return Err(String::from(
                "a group's filter must not begin with $: shared subscriptions and system topics \
                 need an ACL rule",
            ));
        }
        TopicFilter::try_from(filter).map_err(|error| error.to_string())
    }

    /// Encodes a list for another node.
    pub fn encode_list(list: &[Self]) -> Bytes {
        let mut out = BytesMut::new();
        put_list(&mut out, list);
        out.freeze()
    }

    /// The reverse of [`encode_list`](Self::encode_list); names and filters are slices of `buf`.
    ///
    /// # Errors
    /// Bytes that no version up to this one writes.
    pub fn decode_list(buf: Bytes) -> Result<Vec<Self>, DecodeError> {
        read_whole(buf, "memberships")
    }
}

impl VisibleHistory {
    /// The reverse of `as u8`.
    pub fn from_u8(number: u8) -> Option<Self> {
        [Self::None, Self::Joined, Self::All]
            .get(usize::from(number))
            .copied()
    }
}

impl Marker {
    pub(crate) fn read_receipt(self, options: MembershipOptions) -> Position {
        self.stored_receipt
            .unwrap_or_else(|| self.implied_receipt(options))
    }

    /// Sets the [receipt](TopicMembership::receipt). Call it after `read` or the options change.
    pub fn set_receipt(&mut self, receipt: Position, options: MembershipOptions) {
        self.stored_receipt = (receipt != self.implied_receipt(options)).then_some(receipt);
        if self.delivered <= receipt {
            self.delivered = Position::START;
        }
    }

    /// Raises the [delivery receipt](TopicMembership::delivery_receipt).
    pub fn deliver(&mut self, upto: Position, options: MembershipOptions) {
        if upto > self.read_receipt(options) {
            self.delivered = self.delivered.max(upto);
        }
    }

    /// The delivered position, if it exceeds the receipt.
    pub fn delivered_upto(self) -> Option<Position> {
        (self.delivered > Position::START).then_some(self.delivered)
    }

    const fn implied_receipt(self, options: MembershipOptions) -> Position {
        if options.receipts {
            self.read
        } else {
            Position::START
        }
    }

    /// The position up to which the user has cleared the chat, if ever.
    pub fn cleared_upto(self) -> Option<Position> {
        (self.cleared > Position::START).then_some(self.cleared)
    }

    /// Cleared messages count as read. They stay out of `read`, which other members may see.
    pub(crate) fn read_or_cleared(self) -> Position {
        self.read.max(self.cleared)
    }

    /// A marker starts at the join.
    pub(crate) fn read_since(self, start: &MembershipStart) -> Position {
        let read = self.read_or_cleared();
        start
            .since
            .first()
            .map_or(read, |(_, joined)| read.max(*joined))
    }
}

/// Writes all of a membership but its names. Without receipts and a marker, this is the form of data format 4.
pub(crate) fn put_terms(
    out: &mut impl BufMut,
    options: MembershipOptions,
    start: &MembershipStart,
    marker: Marker,
    texts: &MembershipTexts,
) {
    let has_marker = marker.read > Position::START || marker.muted_until_ms > 0;
    let has_change = marker.changed_at > 0;
    options.encode(
        (u8::from(has_marker) * HAS_MARKER)
            | (u8::from(has_change) * HAS_CHANGE)
            | (u8::from(marker.stored_receipt.is_some()) * HAS_RECEIPT)
            | (u8::from(marker.cleared_upto().is_some()) * HAS_CLEARED)
            | (u8::from(texts.data.is_some()) * HAS_DATA)
            | (u8::from(texts.private.is_some()) * HAS_PRIVATE),
        marker.delivered_upto().map_or(0, |_| HAS_DELIVERED),
        out,
    );
    start.put(out);
    if has_marker {
        out.put_u64_le(marker.read.0);
        out.put_u64_le(marker.muted_until_ms);
    }
    if has_change {
        out.put_u64_le(marker.changed_at);
    }
    put_some(out, marker.stored_receipt.as_ref());
    put_some(out, marker.cleared_upto().as_ref());
    texts.iter().for_each(|it| it.put(out));
    put_some(out, marker.delivered_upto().as_ref());
}

pub(crate) fn read_terms(
    buf: &mut Bytes,
) -> Result<(MembershipOptions, MembershipStart, Marker, MembershipTexts), DecodeError> {
    let known = HAS_MARKER | HAS_CHANGE | HAS_RECEIPT | HAS_CLEARED | HAS_DATA | HAS_PRIVATE;
    let (options, flags, history_flags) = MembershipOptions::decode(buf, known, HAS_DELIVERED)?;
    let start = read(buf, "membership start")?;
    let mut marker = Marker::default();
    if flags & HAS_MARKER != 0 {
        (marker.read, marker.muted_until_ms) = (read_position(buf)?, read_u64(buf, "mute")?);
    }
    if flags & HAS_CHANGE != 0 {
        marker.changed_at = read_u64(buf, "index")?;
    }
    marker.stored_receipt = read_if(flags & HAS_RECEIPT != 0, buf, "receipt")?;
    if flags & HAS_CLEARED != 0 {
        marker.cleared = read_position(buf)?;
    }
    let texts = MembershipTexts {
        data: read_if(flags & HAS_DATA != 0, buf, "data")?,
        private: read_if(flags & HAS_PRIVATE != 0, buf, "private")?,
    };
    if history_flags != 0 {
        marker.delivered = read_position(buf)?;
    }
    Ok((options, start, marker, texts))
}

impl MembershipOptions {
    fn encode(self, other_flags: u8, history_flags: u8, out: &mut impl BufMut) {
        let flags =
            (u8::from(self.may_publish) * MAY_PUBLISH) | (u8::from(self.receipts) * RECEIPTS);
        out.put_slice(&[
            self.qos as u8,
            flags | other_flags,
            self.history as u8 | history_flags,
        ]);
    }

    /// Also returns both kinds of flags.
    fn decode(buf: &mut Bytes, other_flags: u8, history_flags: u8) -> Decoded<(Self, u8, u8)> {
        const WHAT: &str = "membership options";
        let qos = read(buf, WHAT)?;
        let flags = read_flags(buf, WHAT, MAY_PUBLISH | RECEIPTS | other_flags)?;
        let history = read_u8(buf, WHAT)?;
        let options = Self {
            qos,
            may_publish: flags & MAY_PUBLISH != 0,
            receipts: flags & RECEIPTS != 0,
            history: VisibleHistory::from_u8(history & !history_flags)
                .ok_or(DecodeError::new(WHAT, "unknown history"))?,
        };
        Ok((options, flags, history & history_flags))
    }
}

impl Wire for MembershipOptions {
    fn put(&self, out: &mut impl BufMut) {
        self.encode(0, 0, out);
    }

    fn read(buf: &mut Bytes, _: &'static str) -> Decoded<Self> {
        Ok(Self::decode(buf, 0, 0)?.0)
    }
}
