//! What the partition of a client tells about its Session.

use std::collections::HashSet;

use bytes::{BufMut, Bytes, BytesMut};
use magpie_codec::{QoS, Text};

use crate::record::{put_cursors, put_inflight, read_cursors, read_inflight};
use crate::wire::{
    put_count, put_node, put_text, read_epoch, read_list, read_node, read_text, read_u8, read_u32,
    read_u64,
};
use crate::{
    ClientId, Cursor, DecodeError, Epoch, Inflight, NodeIncarnation, StoredReplays,
    StoredSubscription,
};

/// A Session as its partition holds it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredSession {
    /// Incarnation: the epoch of the attach that created it. A Session with the same client and another incarnation is another one.
    pub session: Epoch,
    /// The connection that is attached: its epoch, and the node that holds it.
    pub attached: Option<(Epoch, NodeIncarnation)>,
    /// Session Expiry Interval, seconds; `u32::MAX`: never.
    pub session_expiry_s: u32,
    /// Ordered by filter.
    pub subscriptions: Vec<StoredSubscription>,
    /// The options that changed subscriptions had before, oldest first for each filter. Here `since` holds the positions *up to* which they
    /// applied. Since version 4.
    pub earlier: Vec<StoredSubscription>,
    /// How far it has got, the progress of its node's cohort included. By partition, ascending; a partition that is missing was not begun.
    pub cursors: Vec<Cursor>,
    /// What is on its way and not done, in the order of the first sending.
    pub inflight: Vec<Inflight>,
    /// Messages that limits have taken from it since it began; where that is not known exactly, not less than there were.
    pub lost: u64,
    /// The Session was [restored](super::Restore), and may lack its client's latest subscriptions. The next accepted CONNECT resumes it, but
    /// is answered with Session Present 0. Since version 4.
    pub is_restored: bool,
    /// User name that it belongs to; `None`: anybody may take it.
    pub owner: Option<Text>,
    /// When the client was last known to be connected, in Unix milliseconds. Since version 4.
    pub last_seen_ms: Option<u64>,
    /// Its `$from/` subscriptions. Since version 4.
    pub replays: StoredReplays,
}

/// A Session in a list of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionSummary {
    /// Client Identifier of the session.
    pub client: ClientId,
    /// The epoch of the attach that began the Session. It tells the client's Sessions apart.
    pub session: Epoch,
    /// The connection that is attached: its epoch, and the node that holds it.
    pub attached: Option<(Epoch, NodeIncarnation)>,
    /// Session Expiry Interval, seconds; `u32::MAX`: never.
    pub session_expiry_s: u32,
    /// How many subscriptions it has.
    pub subscriptions: usize,
    /// User name that it belongs to; `None`: anybody may take it.
    pub owner: Option<Text>,
    /// When the client was last known to be connected, in Unix milliseconds. Since version 4.
    pub last_seen_ms: Option<u64>,
}

impl StoredSession {
    /// The subscriptions for which the Session itself queues messages: the unshared ones that have or [had](Self::earlier) QoS 1 or 2.
    pub fn queueing(&self) -> impl Iterator<Item = &StoredSubscription> {
        let changed: HashSet<_> = self.earlier.iter().map(|it| &it.filter).collect();
        self.subscriptions.iter().filter(move |it| {
            !it.filter.is_shared()
                && (it.options.qos > QoS::AtMostOnce || changed.contains(&it.filter))
        })
    }

    /// The bytes, for the way to another node.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u64_le(self.session.0);
        out.put_u32_le(self.session_expiry_s);
        let has_replays = !self.replays.all.is_empty();
        out.put_u8(
            u8::from(self.attached.is_some())
                | u8::from(self.is_restored) << 1
                | u8::from(has_replays) << 2,
        );
        if let Some((epoch, holder)) = self.attached {
            out.put_u64_le(epoch.0);
            put_node(&mut out, holder);
        }
        put_count(&mut out, self.subscriptions.len());
        for subscription in &self.subscriptions {
            subscription.encode(&mut out);
        }
        if has_replays {
            self.replays.encode(&mut out);
        }
        put_cursors(&mut out, &self.cursors);
        put_inflight(&mut out, &self.inflight);
        out.put_u64_le(self.lost);
        put_text(&mut out, self.owner.as_deref().unwrap_or_default());
        if !self.earlier.is_empty() || self.last_seen_ms.is_some() {
            put_count(&mut out, self.earlier.len());
            self.earlier.iter().for_each(|it| it.encode(&mut out));
        }
        if let Some(last_seen_ms) = self.last_seen_ms {
            out.put_u64_le(last_seen_ms);
        }
        out.freeze()
    }

    /// The reverse of [`encode`](Self::encode); filters are slices of `buf`.
    ///
    /// # Errors
    /// Bytes that no version up to this one writes.
    pub fn decode(mut buf: Bytes) -> Result<Self, DecodeError> {
        let buf = &mut buf;
        let (session, session_expiry_s) = (read_epoch(buf)?, read_u32(buf, "session expiry")?);
        let flags = read_u8(buf, "session flags")?;
        Ok(Self {
            session,
            session_expiry_s,
            is_restored: flags & 2 != 0,
            attached: match flags & 1 {
                0 => None,
                _ => Some((read_epoch(buf)?, read_node(buf, "holder")?)),
            },
            subscriptions: read_list(buf, "subscriptions", StoredSubscription::decode)?,
            replays: match flags & 4 {
                0 => StoredReplays::default(),
                _ => StoredReplays::decode(buf)?,
            },
            cursors: read_cursors(buf)?,
            inflight: read_inflight(buf)?,
            lost: read_u64(buf, "lost messages")?,
            owner: Some(read_text(buf, "owner")?).filter(|owner| !owner.is_empty()),
            earlier: match buf.is_empty() {
                true => Vec::new(),
                false => read_list(buf, "earlier options", StoredSubscription::decode)?,
            },
            last_seen_ms: match buf.is_empty() {
                true => None,
                false => Some(read_u64(buf, "last seen")?),
            },
        })
    }
}
