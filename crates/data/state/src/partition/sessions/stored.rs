//! The views of a session that its partition returns to readers.

use std::collections::HashSet;

use bytes::{BufMut, Bytes, BytesMut};
use magpie_codec::{QoS, Text};

use crate::wire::{
    Wire, put_some, put_text, read, read_epoch, read_if, read_text, read_u8, read_u32, read_u64,
};
use crate::{
    ClientId, Cursor, DecodeError, Epoch, Inflight, NodeIncarnation, StoredReplays,
    StoredSubscription,
};

/// A copy of a session's replicated state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredSession {
    /// The session's incarnation: the epoch of the attach that created it. It distinguishes the sessions of one client id.
    pub session: Epoch,
    /// The epoch of the attached connection, and the node incarnation that holds it.
    pub attached: Option<(Epoch, NodeIncarnation)>,
    /// The Session Expiry Interval, in seconds; `u32::MAX` never expires.
    pub session_expiry_s: u32,
    /// The subscriptions, ordered by filter.
    pub subscriptions: Vec<StoredSubscription>,
    /// The options that changed subscriptions had before, oldest first for each filter. Here `since` holds the positions *up to* which they
    /// applied.
    pub earlier: Vec<StoredSubscription>,
    /// The session's progress, including the floors of its cohort, ordered by partition. A partition without progress is left out.
    pub cursors: Vec<Cursor>,
    /// The unfinished deliveries, in the order in which they were first sent.
    pub inflight: Vec<Inflight>,
    /// The number of messages that the session has lost to limits. Where the exact number is unknown, it is an upper bound.
    pub lost: u64,
    /// The loss flag: the session has lost queued messages, and its client is not known to have
    /// learned of that. Since data format 9.
    pub has_loss: bool,
    /// The session was [restored](crate::partition::Restore), and may lack its client's latest subscriptions. The next accepted CONNECT resumes it, but
    /// is answered with Session Present 0.
    pub is_restored: bool,
    /// The user who owns the session; `None` if any user may attach to it.
    pub owner: Option<Text>,
    /// When the client was last known to be connected, in Unix milliseconds.
    pub last_seen_ms: Option<u64>,
    /// Its `$from/` subscriptions.
    pub replays: StoredReplays,
}

/// An entry in a list of sessions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionSummary {
    /// Client Identifier of the session.
    pub client: ClientId,
    /// The session's incarnation: the epoch of the attach that created it. It distinguishes the sessions of one client id.
    pub session: Epoch,
    /// The epoch of the attached connection, and the node incarnation that holds it.
    pub attached: Option<(Epoch, NodeIncarnation)>,
    /// The Session Expiry Interval, in seconds; `u32::MAX` never expires.
    pub session_expiry_s: u32,
    /// The number of subscriptions.
    pub subscriptions: usize,
    /// The user who owns the session; `None` if any user may attach to it.
    pub owner: Option<Text>,
    /// When the client was last known to be connected, in Unix milliseconds.
    pub last_seen_ms: Option<u64>,
}

impl StoredSession {
    /// The subscriptions for which the session itself queues messages: the unshared ones that have or [had](Self::earlier) QoS 1 or 2.
    pub fn queueing(&self) -> impl Iterator<Item = &StoredSubscription> {
        let changed: HashSet<_> = self.earlier.iter().map(|it| &it.filter).collect();
        self.subscriptions.iter().filter(move |it| {
            !it.filter.is_shared()
                && (it.options.qos > QoS::AtMostOnce || changed.contains(&it.filter))
        })
    }

    /// Adds newer progress: a message is done if either cursor says so.
    pub fn merge_cursors(&mut self, newer: &[Cursor]) {
        super::cursors::merge(&mut self.cursors, newer);
    }

    /// Encodes the session for another node.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u64_le(self.session.0);
        out.put_u32_le(self.session_expiry_s);
        let has_replays = !self.replays.all.is_empty();
        out.put_u8(
            u8::from(self.attached.is_some())
                | u8::from(self.is_restored) << 1
                | u8::from(has_replays) << 2
                | u8::from(self.has_loss) << 3,
        );
        put_some(&mut out, self.attached.as_ref());
        self.subscriptions.put(&mut out);
        if has_replays {
            self.replays.put(&mut out);
        }
        self.cursors.put(&mut out);
        self.inflight.put(&mut out);
        out.put_u64_le(self.lost);
        put_text(&mut out, self.owner.as_deref().unwrap_or_default());
        if !self.earlier.is_empty() || self.last_seen_ms.is_some() {
            self.earlier.put(&mut out);
        }
        put_some(&mut out, self.last_seen_ms.as_ref());
        out.freeze()
    }

    /// Decodes the output of [`encode`](Self::encode). Filters are slices of `buf`.
    ///
    /// # Errors
    /// The bytes are malformed, or come from a newer release.
    pub fn decode(mut buf: Bytes) -> Result<Self, DecodeError> {
        let buf = &mut buf;
        let (session, session_expiry_s) = (read_epoch(buf)?, read_u32(buf, "session expiry")?);
        let flags = read_u8(buf, "session flags")?;
        Ok(Self {
            session,
            session_expiry_s,
            is_restored: flags & 2 != 0,
            has_loss: flags & 8 != 0,
            attached: read_if(flags & 1 != 0, buf, "attachment")?,
            subscriptions: read(buf, "subscriptions")?,
            replays: read_if(flags & 4 != 0, buf, "replays")?.unwrap_or_default(),
            cursors: read(buf, "cursors")?,
            inflight: read(buf, "inflight")?,
            lost: read_u64(buf, "lost messages")?,
            owner: Some(read_text(buf, "owner")?).filter(|owner| !owner.is_empty()),
            earlier: read_if(!buf.is_empty(), buf, "earlier options")?.unwrap_or_default(),
            last_seen_ms: read_if(!buf.is_empty(), buf, "last seen")?,
        })
    }
}
