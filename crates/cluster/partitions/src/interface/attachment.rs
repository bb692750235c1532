//! Requests and results for attaching a connection to a client's session, and for detaching it.

use std::time::Duration;

use magpie_codec::Text;
use magpie_state::partition::StoredSession;
use magpie_state::{ClientId, CloseKind, Epoch, Record, SessionProgress, StoredWill};

/// Request to make a connection the client's only one.
#[derive(Debug, Clone)]
pub struct Attach {
    /// Client Identifier of the session.
    pub client: ClientId,
    /// Clean Start / Clean Session.
    pub clean_start: bool,
    /// Session Expiry Interval, seconds.
    pub session_expiry_s: u32,
    /// Will Message, which the partition publishes when the attachment ends without a clean [`Detach`].
    pub will: Option<Box<StoredWill>>,
    /// The client's authenticated user name. Other users then cannot attach to the session.
    pub owner: Option<Text>,
    /// Whether the client id is reserved for `owner`, so that the attach ends any other user's
    /// session.
    pub replaces_foreign: bool,
    /// This user's cluster-wide session limit; 0 means unlimited. `None` uses the configured limit.
    pub user_sessions_max: Option<u32>,
}

/// The result of an attach: the connection now owns the client's session.
#[derive(Debug, Clone)]
pub struct Attached {
    /// The fencing token for everything that this connection does from now on.
    pub epoch: Epoch,
    /// The epoch of the attach that created the session. It identifies the session across connections, for example as the scope of its
    /// QoS 2 Packet Identifiers.
    pub incarnation: Epoch,
    /// The resumed session, including the progress that the previous node handed over. `None` if no session was present.
    pub session: Option<Box<StoredSession>>,
    /// The session that Clean Start has ended, if it could queue messages. It was read just before
    /// the attach, so it serves only for reports.
    pub discarded: Option<Box<StoredSession>>,
}

/// Request to detach a connection from its session.
#[derive(Debug, Clone)]
pub struct Detach {
    /// Client Identifier of the session.
    pub client: ClientId,
    /// The epoch that the connection got when it was attached.
    pub epoch: Epoch,
    /// How the connection ended, which decides whether the will is published.
    pub close_kind: CloseKind,
    /// The connection's final Session Expiry Interval, seconds.
    pub session_expiry_s: Option<u32>,
    /// The session's final progress, if the connection knows all of it.
    pub last: Option<Box<SessionProgress>>,
    /// When the client sent its last packet, in Unix milliseconds.
    pub last_seen_ms: Option<u64>,
}

/// The progress of a session, which the previous node hands over to the new one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Handover {
    /// The epoch of the connection that ended.
    pub epoch: Epoch,
    /// The session's progress when that connection ended.
    pub progress: Box<SessionProgress>,
}

impl Attach {
    /// No client gives up on a CONNECT sooner than this.
    pub const GIVES_UP_AFTER: Duration = Duration::from_secs(1);

    /// Whether a client that has `waited` so long for CONNACK may have given up (ADR 38).
    pub fn is_overdue(waited: Duration) -> bool {
        waited >= Self::GIVES_UP_AFTER
    }
}

impl Attached {
    /// Reverts an attachment that no connection has used: see [`CloseKind::Unused`]. The progress that the previous node handed over is
    /// kept.
    pub fn undo(self, client: ClientId) -> Detach {
        let last = self.session.map(|session| {
            Box::new(SessionProgress {
                cursors: session.cursors,
                inflight: session.inflight,
            })
        });
        Detach {
            client,
            epoch: self.epoch,
            close_kind: CloseKind::Unused,
            session_expiry_s: None,
            last,
            last_seen_ms: None,
        }
    }
}

impl Detach {
    /// The records to commit, in this order.
    pub fn into_records(self) -> Vec<Record> {
        let Self {
            client,
            epoch,
            close_kind,
            session_expiry_s,
            last,
            last_seen_ms,
        } = self;
        let seen = last_seen_ms.map(|at_ms| Record::ClientSeen {
            client: client.clone(),
            at_ms,
        });
        let detach = Record::Detach {
            client,
            epoch,
            close_kind,
            session_expiry_s,
            last,
        };
        seen.into_iter().chain([detach]).collect()
    }
}
