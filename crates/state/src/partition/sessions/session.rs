//! One client's row: its connection, its stored Session, or both. Small, since there are millions; what few have is boxed.

use std::sync::Arc;

use magpie_codec::{SubscriptionOptions, Text, TopicFilter};

use super::cursors;
use super::earlier::Earlier;
use super::replays::is_replayed;
use crate::record::{StoredReplays, StoredSubscription};
use crate::{Basis, ClientId, Cursor, Epoch, Inflight, NodeIncarnation, PartitionId, Position};

/// Time on the partition's clock that never comes.
pub(super) const NEVER: u64 = u64::MAX;

#[derive(Debug)]
pub(super) struct Session {
    pub(super) client: Box<str>,
    /// Epoch of the attach that created it.
    pub(super) incarnation: Epoch,
    pub(super) expiry_s: u32,
    /// It had an expiry once: something may be stored of it, here and in the partitions of topics.
    pub(super) is_durable: bool,
    /// A `waiting` event has named it, and it has neither caught up nor disconnected since. Since version 2.
    pub(super) is_announced: bool,
    /// No CONNECT was accepted since it was [restored](crate::partition::Restore). Since version 4.
    pub(super) is_restored: bool,
    pub(super) attachment: Option<Box<Attachment>>,
    /// When it ends, in milliseconds of the partition's clock, while nothing is attached.
    pub(super) ends_at: u64,
    /// When the client was last seen, in Unix milliseconds; 0 if that is unknown. Since version 4.
    pub(super) last_seen_ms: u64,
    /// Ordered by filter.
    pub(super) subscriptions: Box<[Subscription]>,
    /// Of its own, by partition, ascending. A member of a cohort is at the cohort's floors, if they are higher.
    pub(super) cursors: Box<[Cursor]>,
    pub(super) rare: Option<Box<Rare>>,
    /// User name that it belongs to, never empty; counted in [`Owners`](super::owners::Owners).
    pub(super) owner: Option<Arc<str>>,
}

/// The connection that owns a Session now.
#[derive(Debug)]
pub(super) struct Attachment {
    pub(super) epoch: Epoch,
    pub(super) holder: NodeIncarnation,
    /// Member of the holder's cohort.
    pub(super) is_joined: bool,
    pub(super) will: Option<Will>,
    /// The one before, whose delay ran when this connection came. It is due again if nobody ever used this one.
    pub(super) displaced: Option<DelayedWill>,
    /// The Session's expiry before this attachment, restored if the CONNECT is refused. Since version 4.
    pub(super) previous: Option<Expiry>,
    /// The revision of the newest change of a topic membership that arrived during this attachment. Since version 4.
    pub(super) membership_revision: Position,
}

/// When a Session ends.
#[derive(Debug, Clone, Copy)]
pub(super) struct Expiry {
    /// Session Expiry Interval, seconds. 0 stands for a Session that did not exist.
    pub(super) interval_s: u32,
    /// Milliseconds of the partition's clock; [`NEVER`] if the interval was not running.
    pub(super) ends_at: u64,
}

/// A Will Message of a connection.
#[derive(Debug)]
pub(super) struct Will {
    pub(super) delay_s: u32,
    /// The publish record that it becomes.
    pub(super) record: Box<[u8]>,
}

/// A Will Message whose delay runs.
#[derive(Debug)]
pub(super) struct DelayedWill {
    /// In milliseconds of the partition's clock.
    pub(super) due: u64,
    pub(super) record: Box<[u8]>,
}

/// What few Sessions have.
#[derive(Debug, Default)]
pub(super) struct Rare {
    /// In the order of the first sending. May hold ones that are done by now: see [`Session::prune`].
    pub(super) inflight: Vec<Inflight>,
    pub(super) will: Option<DelayedWill>,
    /// Messages that limits have taken from it.
    pub(super) lost: u64,
    /// Since version 4.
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
            is_durable: expiry_s > 0,
            is_announced: false,
            is_restored: false,
            attachment: None,
            ends_at: NEVER,
            last_seen_ms: 0,
            subscriptions: Box::default(),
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

    /// When the clock next matters to it.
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
            // An empty list is not in the row, so it must be as a loaded one.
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
                && rare.replays.all.is_empty()
            {
                self.rare = None;
            } else {
                rare.inflight.shrink_to_fit();
            }
        }
    }

    pub(super) fn subscription(&self, filter: &str) -> Option<&Subscription> {
        let at = self.position_of(filter).ok()?;
        Some(&self.subscriptions[at])
    }

    /// Where a filter is among the subscriptions, or would be.
    pub(super) fn position_of(&self, filter: &str) -> Result<usize, usize> {
        self.subscriptions
            .binary_search_by(|subscription| (*subscription.filter).cmp(filter))
    }

    /// Drops what was in flight and is done, and cursors that say no more than the subscriptions do.
    pub(super) fn prune(&mut self) {
        if !self.inflight().is_empty() {
            let mut inflight = self.inflight().to_vec();
            inflight.retain(|it| !cursors::is_over(&self.cursors, it));
            self.set_inflight(inflight);
        }
        let says_something = |cursor: &Cursor| {
            if is_replayed(cursor.partition) {
                return self.replays().is_some();
            }
            let concerned = self.subscriptions.iter();
            let since = concerned.filter_map(|it| it.since(cursor.partition)).min();
            since.is_some_and(|since| cursor.floor > since || !cursor.done.is_empty())
        };
        if !self.cursors.iter().all(says_something) {
            let mut kept = self.cursors.to_vec();
            kept.retain(says_something);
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

    /// Above which position messages of a partition belong to it; `None`: it has none there.
    pub(super) fn since(&self, partition: PartitionId) -> Option<Position> {
        let listed = self.since.iter().find(|(of, _)| *of == partition);
        match listed {
            Some((_, position)) => Some(*position),
            // A filter with a wildcard concerns every partition.
            None => self.filter.contains(['+', '#']).then_some(Position::START),
        }
    }

    /// Messages of a partition up to a place do not belong to it any more.
    pub(super) fn begin_behind(&mut self, partition: PartitionId, upto: Position) {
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

    /// Whether messages are queued for it while its client is offline. At QoS 0 they are only under earlier options, and a share group queues
    /// its own.
    pub(super) fn holds_messages(&self) -> bool {
        let is_queued =
            self.options.qos > magpie_codec::QoS::AtMostOnce || !self.earlier.is_empty();
        is_queued && !self.filter.starts_with("$share/")
    }
}
