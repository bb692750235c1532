//! The records from which a partition derives connection events.

use bytes::Bytes;
use magpie_codec::Text;

use crate::wire::{layout, read_compact};
use crate::{ClientId, Epoch, Record};

/// One step in the life of a connection. It goes to the partition of the Client Identifier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConnectionRecord {
    /// Describes the connection of the preceding attach, so that it gets an event even if its node
    /// dies. It has no effect if that attach was rejected.
    Opened {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The facts for the event.
        details: ConnectionDetails,
    },
    /// Reports the end of an accepted connection. It precedes the detach in one batch, and has no
    /// effect after it, so a retry causes no second event.
    Closed {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection.
        epoch: Epoch,
        /// The facts for the event. The connection may have been opened while events were off.
        details: ConnectionDetails,
        /// The node's cluster time, in Unix milliseconds.
        time_ms: u64,
        /// The `cause` of the event. It is text, so that a new cause needs no new data format.
        cause: Text,
    },
    /// Drops the unpublished events of a user whose messages are about to be erased. It goes to
    /// every partition.
    Forget(Text),
    /// Publishes the receipts of messages that a connection's client has acknowledged. It is refused
    /// once the connection has been detached, so none follows the erasure of its user.
    Receipts {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection.
        epoch: Epoch,
        /// The client's user, who becomes the sender.
        user: Option<Text>,
        /// For each event, the id of the acknowledged message and the payload.
        events: Vec<(Text, Bytes)>,
    },
}

/// The facts about a connection that are known when it is opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionDetails {
    /// The authenticated user name.
    pub user: Option<Text>,
    /// When the node accepted the connection, in Unix milliseconds.
    pub connected_ms: u64,
    /// The name of that node.
    pub node: Text,
    /// The client's IP address and port.
    pub address: Text,
}

impl From<ConnectionRecord> for Record {
    fn from(record: ConnectionRecord) -> Self {
        Self::Connection(Box::new(record))
    }
}

layout! {
    enum ConnectionRecord {
        1 => Opened { client: read_compact, details } since CONNECTION_EVENTS,
        2 => Closed { client: read_compact, epoch, details, time_ms, cause: read_compact }
            since CONNECTION_EVENTS,
        3 => Forget(user) since CONNECTION_EVENTS,
        4 => Receipts { client, epoch, user, events } since RECEIPTS,
    }
}
layout! {
    struct ConnectionDetails {
        user: read_compact, connected_ms, node: read_compact, address: read_compact
    }
}
