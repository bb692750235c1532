//! One client's row: its connection, its stored session, or both. There may be millions, so rarely used fields are boxed.

use std::sync::Arc;

use magpie_codec::{SubscriptionOptions, Text, TopicFilter};

use super::cursors;
use super::earlier::Earlier;
use super::memory::Subscriptions;
use super::replays::is_replayed;
use crate::record::{StoredReplays, StoredSubscription};
use crate::{Basis, ClientId, Cursor, Epoch, Inflight, NodeIncarnation, PartitionId, Position};

/// A time that the partition's clock never reaches.
pub(super) const NEVER: u64 = u64::MAX;

#[derive(Debug)]
pub(super) struct Session {
    pub(super) client: Box<str>,
    /// The epoch of the attach that created the session.
    pub(super) incarnation: Epoch,
    pub(super) expiry_s: u32,
    /// Whether it was created with an expiry above 0. If so, this partition and those of its topics may store state for it.
    pub(super) is_persistent: bool,
    /// A `waiting` event has named it, and it has neither caught up nor disconnected since.
    pub(super) is_announced: bool,
    /// No CONNECT was accepted since it was [restored](crate::partition::Restore).
    pub(super) is_restored: bool,
    pub(super) attachment: Option<Box<Attachment>>,
    /// The time at which a detached session expires, in milliseconds of the partition's clock.
    pub(super) ends_at: u64,
    /// When the client was last seen, in Unix milliseconds; 0 if that is unknown.
    pub(super) last_seen_ms: u64,
    pub(super) subscriptions: Subscriptions,
    /// The session's own cursors, ordered by partition. While it is in a cohort, the cohort's floors apply where they are higher.
    pub(super) cursors: Box<[Cursor]>,
    pub(super) rare: Option<Box<Rare>>,
    /// The user who owns the session, never empty. It is counted in [`Owners`](super::owners::Owners).
    pub(super) owner: Option<Arc<str>>,
}

/// The connection that is attached to a session.
#[derive(Debug)]
pub(super) struct Attachment {
    pub(super) epoch: Epoch,
    pub(super) holder: NodeIncarnation,
    /// Whether the session is in the holder's cohort.
    pub(super) is_joined: bool,
    pub(super) will: Option<Will>,
    /// The previous connection's delayed will, which this attach cancelled. It is reinstated if this attachment is never used.
    pub(super) displaced: Option<DelayedWill>,
    /// The session's expiry before this attachment, restored if the CONNECT is refused.
    pub(super) previous: Option<Expiry>,
    /// The revision of the newest change of a topic membership that arrived during this attachment.
    pub(super) membership_revision: Position,
    /// The memory of the subscriptions of the session that this one has replaced. The ceiling allows
    /// this connection as much.
    pub(super) credit_bytes: u32,
}

/// The expiry of a session.
#[derive(Debug, Clone, Copy)]
pub(super) struct Expiry {
    /// The Session Expiry Interval, in seconds; 0 if the session did not exist.
    pub(super) interval_s: u32,
    /// Milliseconds of the partition's clock; [`NEVER`] if the interval was not running.
    pub(super) ends_at: u64,
}

/// The Will Message of an attached connection.
#[derive(Debug)]
pub(super) struct Will {
    pub(super) delay_s: u32,
    /// The encoded publish record.
    pub(super) record: Box<[u8]>,
}

/// A Will Message whose Will Delay Interval is running.
#[derive(Debug)]
pub(super) struct DelayedWill {
    /// In milliseconds of the partition's clock.
    pub(super) due: u64,
    pub(super) record: Box<[u8]>,
}

/// The fields that few sessions use.
#[derive(Debug, Default)]
pub(super) struct Rare {
    /// The deliveries in the order in which they were first sent. Some may be done already; see [`Session::prune`].
    pub(super) inflight: Vec<Inflight>,
    pub(super) will: Option<DelayedWill>,
    /// The number of messages lost to limits.
    pub(super) lost: u64,
    /// The [loss flag](super::loss_flags), with the first connection that has reported the newest
    /// loss. Since data format 9.
    pub(super) loss: Option<Epoch>,
    pub(super) replays: StoredReplays,
}

#[derive(Debug)]
pub(super) struct Subscription {
    pub(super) filter: Box<str>,
    pub(super) options: SubscriptionOptions,
    pub(super) id: Option<u32>,
    pub(super) since: Box<[(PartitionId, Position)]>,
    pub(super) earlier: Earlier,
    pub(super) basis: Basis,
}

impl Session {
    pub(super) fn new(client: &ClientId, incarnation: Epoch, expiry_s: u32) -> Self {
        Self {
            client: (&*client.0).into(),
            incarnation,
            expiry_s,
            is_persistent: expiry_s > 0,
            is_announced: false,
            is_restored: false,
            attachment: None,
            ends_at: NEVER,
            last_seen_ms: 0,
            subscriptions: Subscriptions::default(),
            cursors: Box::default(),
            rare: None,
            owner: None,
        }
    }

    pub(super) fn owner(&self) -> Option<Text> {
        let owner = self.owner.as_deref()?;
        Some(Text::try_from(owner).expect("it was a user name"))
    }

    pub(super) fn client_id(&self) -> ClientId {
        ClientId(Text::try_from(&*self.client).expect("it was a client id"))
    }

    pub(super) fn attached(&self) -> Option<(Epoch, NodeIncarnation)> {
        let attachment = self.attachment.as_ref()?;
        Some((attachment.epoch, attachment.holder))
    }

    /// The time of the session's next timer: its expiry or its delayed will.
    pub(super) fn next_due(&self) -> u64 {
        if self.attachment.is_some() {
            return NEVER;
        }
        let will = self.rare.as_ref().and_then(|rare| rare.will.as_ref());
        self.ends_at.min(will.map_or(NEVER, |will| will.due))
    }

    pub(super) fn inflight(&self) -> &[Inflight] {
        self.rare.as_ref().map_or(&[], |rare| &rare.inflight)
    }

    /// Takes the list in order to change it without a copy. Return it with [`set_inflight`](Self::set_inflight).
    pub(super) fn take_inflight(&mut self) -> Vec<Inflight> {
        let rare = self.rare.as_mut();
        rare.map_or_else(Vec::new, |rare| std::mem::take(&mut rare.inflight))
    }

    pub(super) fn set_inflight(&mut self, inflight: Vec<Inflight>) {
        if !inflight.is_empty() || self.rare.is_some() {
            self.rare.get_or_insert_default().inflight = inflight;
            self.drop_rare();
        }
    }

    pub(super) fn lost(&self) -> u64 {
        self.rare.as_ref().map_or(0, |rare| rare.lost)
    }

    pub(super) fn add_lost(&mut self, messages: u64) {
        if messages > 0 {
            let lost = &mut self.rare.get_or_insert_default().lost;
            *lost = lost.saturating_add(messages);
        }
    }

    pub(super) fn loss(&self) -> Option<Epoch> {
        self.rare.as_ref()?.loss
    }

    pub(super) fn set_loss(&mut self, loss: Option<Epoch>) {
        if loss != self.loss() {
            self.rare.get_or_insert_default().loss = loss;
            self.drop_rare();
        }
    }

    pub(super) fn take_delayed_will(&mut self) -> Option<DelayedWill> {
        let will = self.rare.as_mut()?.will.take();
        self.drop_rare();
        will
    }

    pub(super) fn replays(&self) -> Option<&StoredReplays> {
        self.rare
            .as_ref()
            .map(|rare| &rare.replays)
            .filter(|it| !it.all.is_empty())
    }

    /// Drops the replays whose subscriptions have ended.
    pub(super) fn forget_ended_replays(&mut self) {
        if let Some(mut rare) = self.rare.take() {
            rare.replays
                .all
                .retain(|it| self.position_of(it.filter.as_str()).is_ok());
            // An empty list is not stored, so reset it to the value that a loaded row has.
            rare.replays.parity &= !rare.replays.all.is_empty();
            self.rare = Some(rare);
            self.drop_rare();
        }
    }

    fn drop_rare(&mut self) {
        if let Some(rare) = &mut self.rare {
            if rare.inflight.is_empty()
                && rare.will.is_none()
                && rare.lost == 0
                && rare.loss.is_none()
                && rare.replays.all.is_empty()
            {
                self.rare = None;
            } else if rare.inflight.capacity() > 2 * rare.inflight.len() {
                // A busy session's list grows with every batch, so some spare capacity stays.
                rare.inflight.shrink_to_fit();
            }
        }
    }

    pub(super) fn subscription(&self, filter: &str) -> Option<&Subscription> {
        let at = self.position_of(filter).ok()?;
        Some(&self.subscriptions[at])
    }

    /// Searches the subscriptions for a filter. The error is the index at which to insert it.
    pub(super) fn position_of(&self, filter: &str) -> Result<usize, usize> {
        self.subscriptions
            .binary_search_by(|subscription| (*subscription.filter).cmp(filter))
    }

    /// Drops finished deliveries, and the cursors that add nothing to the start positions of the subscriptions.
    pub(super) fn prune(&mut self) {
        if !self.inflight().is_empty() {
            let mut inflight = self.take_inflight();
            inflight.retain(|it| !cursors::is_over(&self.cursors, it));
            self.set_inflight(inflight);
        }
        let is_needed = |cursor: &Cursor| {
            if is_replayed(cursor.partition) {
                return self.replays().is_some();
            }
            let concerned = self.subscriptions.iter();
            let since = concerned.filter_map(|it| it.since(cursor.partition)).min();
            since.is_some_and(|since| cursor.floor > since || !cursor.done.is_empty())
        };
        if !self.cursors.iter().all(is_needed) {
            let mut kept = self.cursors.to_vec();
            kept.retain(is_needed);
            self.cursors = kept.into();
        }
    }
}

impl Subscription {
    pub(super) fn new(stored: &StoredSubscription) -> Self {
        Self {
            filter: stored.filter.as_str().into(),
            options: stored.options,
            id: stored.id,
            since: stored.since.as_slice().into(),
            earlier: Earlier::default(),
            basis: stored.basis,
        }
    }

    pub(super) fn stored(&self) -> StoredSubscription {
        StoredSubscription {
            filter: self.topic_filter(),
            options: self.options,
            id: self.id,
            since: self.since.to_vec(),
            basis: self.basis,
        }
    }

    pub(super) fn topic_filter(&self) -> TopicFilter {
        TopicFilter::try_from(&*self.filter).expect("it was a topic filter")
    }

    /// The position above which the subscription covers the messages of a partition; `None` if it matches no topic there.
    pub(super) fn since(&self, partition: PartitionId) -> Option<Position> {
        let listed = self.since.iter().find(|(of, _)| *of == partition);
        match listed {
            Some((_, position)) => Some(*position),
            // A filter with a wildcard can match in every partition.
            None => self.filter.contains(['+', '#']).then_some(Position::START),
        }
    }

    /// Raises the start position in a partition to `upto`.
    pub(super) fn start_after(&mut self, partition: PartitionId, upto: Position) {
        if self.since(partition).is_none_or(|since| since >= upto) {
            return;
        }
        let mut all = std::mem::take(&mut self.since).into_vec();
        match all.iter_mut().find(|(of, _)| *of == partition) {
            Some((_, since)) => *since = upto,
            None => all.push((partition, upto)),
        }
        all.sort_unstable();
        self.since = all.into();
    }

    /// Whether messages are queued for it while its client is offline. At QoS 0 that requires earlier options. A share group has its own
    /// queue.
    pub(super) fn holds_messages(&self) -> bool {
        let is_queued =
            self.options.qos > magpie_codec::QoS::AtMostOnce || !self.earlier.is_empty();
        is_queued && !self.is_shared()
    }

    pub(super) fn is_shared(&self) -> bool {
        self.filter.starts_with("$share/")
    }
}
