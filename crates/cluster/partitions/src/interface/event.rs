//! Requests from the cluster to the local broker, which owns the client connections.

use std::time::Duration;

use magpie_codec::{Text, TopicName};
use magpie_state::{ClientId, Epoch, Position};
use tokio::sync::{mpsc, oneshot};

use crate::{Direct, Handover};

/// The queues of requests to this node. Each is bounded, and the broker must keep draining it, in
/// order and with a task of its own. There is no order between the queues.
///
/// One has the takeovers, and one the events of chats. The others have the direct messages of other
/// nodes, each of which always uses the same queue.
pub type Events = Vec<mpsc::Receiver<Event>>;

/// A change of a user's marker in a chat, or the notice of one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MarkerChange {
    /// The user name.
    pub user: Text,
    /// The chat.
    pub chat: TopicName,
    /// The client that requests it, which needs no notice. Empty for a backend.
    pub by: ClientId,
    /// The position up to which the user has read.
    pub read: Option<Position>,
    /// The end of the mute, in Unix milliseconds.
    pub muted_until_ms: Option<u64>,
    /// In a notice: whether the user's private text has changed.
    pub is_updated: bool,
}

/// Something that a member has done in a chat, for the connections that watch it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChatActivity {
    /// The user name.
    pub user: Text,
    /// The chat.
    pub chat: TopicName,
    /// A marker, typing, or a change of the members.
    pub kind: ActivityKind,
}

/// The kinds of [`ChatActivity`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ActivityKind {
    /// The user shows receipts, and has read up to this position.
    Read(Position),
    /// The user shows receipts, and a device has received the messages up to this position.
    Delivered(Position),
    /// The user is typing.
    Typing,
    /// The user's membership may have begun, ended or changed.
    Membership,
}

/// Something that the cluster needs the broker to do.
pub enum Event {
    /// Close every connection and pending attach of `client` whose epoch is below `epoch` (MQTT 5 Reason Code 0x8E).
    Supersede {
        /// The client that has connected again, here or on another node.
        client: ClientId,
        /// The epoch of the newer attachment.
        epoch: Epoch,
        /// Send when the connections can append nothing more: they are closed, and their submissions have completed. The value is the
        /// session's progress, if it is fully known, from the connection with the highest epoch. Dropping the sender means not confirmed.
        gone: oneshot::Sender<Option<Handover>>,
    },
    /// Report when no connection of `client` is closing any more, that is, when each closing one has requested its detach.
    Leaving {
        /// Client Identifier of the connections to wait for.
        client: ClientId,
        /// How long ago the attach that asks began.
        waited: Duration,
        /// Send at that point, or immediately if no connection is closing. The value is whether the client has a connection that it opened
        /// at least [`GIVES_UP_AFTER`](crate::Attach::GIVES_UP_AFTER) after that attach began.
        left: oneshot::Sender<bool>,
    },
    /// Deliver messages of the direct class to local subscribers. The cluster acknowledges them to the sending node when `taken` is sent,
    /// without waiting for the clients.
    Direct {
        /// In the order in which the other node sent them.
        messages: Vec<Direct>,
        /// Send once the messages are in the mailboxes.
        taken: oneshot::Sender<()>,
    },
    /// Read the topic memberships of these users again, and apply them to their connections.
    MembershipsChanged {
        /// The user names.
        users: Vec<Text>,
        /// Send when every connection has them. Dropping the sender makes the cluster ask again.
        updated: oneshot::Sender<()>,
    },
    /// Tell the other devices of these users that their markers have changed.
    MarkersChanged(Vec<MarkerChange>),
    /// Tell the connections that watch these chats.
    ChatActivity(Vec<ChatActivity>),
    /// This node may have missed activity in any chat.
    ChatActivityLost,
    /// Report which of these users have a connection.
    Presence {
        /// The user names.
        users: Vec<Text>,
        /// Send one value for each.
        online: oneshot::Sender<Vec<bool>>,
    },
    /// Close every client connection: this node has lacked a quorum for so long that the cluster may have declared it down.
    CloseAll {
        /// The reason, for the log and the DISCONNECT.
        why: &'static str,
    },
}
