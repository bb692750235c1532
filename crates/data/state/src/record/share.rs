//! The session of a share group member, as records and rows name it.

use crate::wire::layout;
use crate::{ClientId, Epoch};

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
