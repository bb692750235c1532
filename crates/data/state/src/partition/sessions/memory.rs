//! The estimated [memory](crate::partition::StateMemory) of sessions, in all and by user.
//!
//! The table notes every session that it lends for a change. Only those are weighed again, so no
//! rule has to keep the figures right.

use std::ops::{Deref, DerefMut};

use magpie_codec::{QoS, TopicFilter};

use super::Sessions;
use super::interest::Interest;
use super::session::{Session, Subscription};
use crate::partition::limits::weights::{Extras, MemoryWeights};
use crate::{ClientId, partitions_of};

// The bytes that each part takes besides its names and messages. All replicas must use the same values.
const SESSION_BYTES: usize = 320;
const OWNER_BYTES: usize = 112;
const ATTACHMENT_BYTES: usize = 144;
const SUBSCRIPTION_BYTES: usize = 88;
const CURSOR_BYTES: usize = 40;
const POSITION_BYTES: usize = 16;
const DONE_BYTES: usize = 8;
const INFLIGHT_BYTES: usize = 48;
const REPLAY_CURSOR_BYTES: usize = 128;

/// A session's subscriptions, ordered by filter. It remembers their memory until they are borrowed
/// for a change, because a session with thousands of them may change with every delivery.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    all: Box<[Subscription]>,
    /// 0 if it is not known.
    memory: usize,
}

impl Sessions {
    /// It is current after [`settle_memory`](Self::settle_memory), which ends every command.
    pub(in crate::partition) const fn memory(&self, weights: &MemoryWeights) -> u64 {
        self.owners.memory() + self.interest.memory() + weights.of(self.interest.extras)
    }

    /// The user that a client's session counts for.
    pub(in crate::partition) fn owner_of(&self, client: &ClientId) -> Option<&str> {
        self.table.get(&client.0)?.owner.as_deref()
    }

    /// The bytes that a client's session may add in any case, because it has replaced a larger one.
    pub(in crate::partition) fn credit_of(&self, client: &ClientId) -> u64 {
        let credited = self.table.get(&client.0).filter(|it| it.credit_bytes() > 0);
        credited.map_or(0, |it| {
            it.credit_bytes()
                .saturating_sub(it.charged_subscriptions(&self.weights))
        })
    }

    /// The memory with which a session's first connection counts against the ceiling for the
    /// subscriptions of these memberships. A session that is resumed always gets them.
    pub(in crate::partition) fn membership_growth(
        &self,
        number: u32,
        memberships: &[(TopicFilter, QoS)],
    ) -> u64 {
        let session = self.table.at(number);
        if session
            .attached()
            .is_none_or(|(epoch, _)| epoch != session.incarnation)
        {
            return 0;
        }
        let filters = memberships.iter().map(|(filter, _)| filter);
        let new = filters.filter(|it| session.position_of(it.as_str()).is_err());
        let partitions = |filter| partitions_of(filter, self.partitions).count();
        new.map(|it| Subscription::memory_of_new(it.as_str(), partitions(it), &self.weights))
            .sum()
    }

    /// Weighs the sessions that may have changed since the last call.
    pub(in crate::partition) fn settle_memory(&mut self) {
        while let Some((old, new)) = self.table.pop_touched() {
            if old.owner == new.owner {
                self.owners
                    .reweigh(new.owner.as_ref(), old.bytes, new.bytes);
            } else {
                self.owners.reweigh(old.owner.as_ref(), old.bytes, 0);
                self.owners.reweigh(new.owner.as_ref(), 0, new.bytes);
            }
        }
    }
}

impl Session {
    /// The memory of an attached session that has nothing else yet.
    pub(super) const fn memory_of_new(client: &str, owner: &str) -> u64 {
        (SESSION_BYTES + ATTACHMENT_BYTES + client.len() + owner_memory(owner)) as u64
    }

    /// A client that connects with Clean Start subscribes again, which must not count as growth.
    pub(super) fn credit_for_successor(&self, weights: &MemoryWeights) -> u64 {
        self.charged_subscriptions(weights).max(self.credit_bytes())
    }

    fn credit_bytes(&self) -> u64 {
        self.attachment
            .as_ref()
            .map_or(0, |it| it.credit_bytes.into())
    }

    /// The headroom that its subscriptions would need if they were new.
    fn charged_subscriptions(&self, weights: &MemoryWeights) -> u64 {
        let all = self.subscriptions.iter();
        all.map(|it| Subscription::memory_of_new(&it.filter, it.since.len(), weights))
            .sum()
    }

    /// The size of the Will Messages that it holds.
    pub(super) fn will_bytes(&self) -> usize {
        let attachment = self.attachment.as_deref();
        let will = attachment.and_then(|it| it.will.as_ref());
        let displaced = attachment.and_then(|it| it.displaced.as_ref());
        let delayed = self.rare.as_ref().and_then(|it| it.will.as_ref());
        let waiting = displaced.into_iter().chain(delayed);
        will.map_or(0, |it| it.record.len()) + waiting.map(|it| it.record.len()).sum::<usize>()
    }

    pub(super) fn memory(&mut self) -> u64 {
        let names = self.client.len() + self.owner.as_deref().map_or(0, owner_memory);
        let mut bytes = SESSION_BYTES + names + self.will_bytes() + self.subscriptions.memory();
        bytes += self.attachment.as_ref().map_or(0, |_| ATTACHMENT_BYTES);
        bytes += self.inflight().len() * INFLIGHT_BYTES;
        for cursor in &self.cursors {
            bytes += CURSOR_BYTES + cursor.done.len() * DONE_BYTES;
        }
        for replay in self.replays().into_iter().flat_map(|it| &it.all) {
            bytes += replay.filter.as_str().len() + replay.start.len();
            bytes += (1 + replay.cursors.len()) * REPLAY_CURSOR_BYTES;
        }
        bytes as u64
    }
}

/// Each session counts its user in full, because most users have only one in a partition.
const fn owner_memory(name: &str) -> usize {
    if name.is_empty() {
        0
    } else {
        OWNER_BYTES + name.len()
    }
}

impl Subscription {
    /// The most memory that a new subscription takes, which begins in this many partitions.
    pub(super) fn memory_of_new(filter: &str, partitions: usize, weights: &MemoryWeights) -> u64 {
        let in_index = Interest::memory_of(filter) + weights.of(Extras::of_filter(filter));
        Self::memory_of(filter, partitions) as u64 + in_index
    }

    const fn memory_of(filter: &str, partitions: usize) -> usize {
        SUBSCRIPTION_BYTES + filter.len() + partitions * POSITION_BYTES
    }
}

impl Subscriptions {
    pub(super) fn into_vec(self) -> Vec<Subscription> {
        self.all.into_vec()
    }

    fn memory(&mut self) -> usize {
        if self.memory == 0 {
            for it in &self.all {
                self.memory += Subscription::memory_of(&it.filter, it.since.len());
                self.memory += it.earlier_bytes();
            }
        }
        self.memory
    }
}

impl From<Vec<Subscription>> for Subscriptions {
    fn from(all: Vec<Subscription>) -> Self {
        Self {
            all: all.into(),
            memory: 0,
        }
    }
}

impl Deref for Subscriptions {
    type Target = [Subscription];

    fn deref(&self) -> &[Subscription] {
        &self.all
    }
}

impl DerefMut for Subscriptions {
    fn deref_mut(&mut self) -> &mut [Subscription] {
        self.memory = 0;
        &mut self.all
    }
}
