//! The memory that a partition's state takes, and its ceiling. See ADR 68.
//!
//! `apply` cannot measure memory, because replicas must agree. So each table estimates its size
//! from its rows. A replica that has loaded the rows must get the same figure as one that has
//! applied the commands. The constants of the tables never change; [weights](super::weights) correct them.

use super::holdings::Holdings;
use super::reserve::light_amount_max;
use super::weights::MemoryWeights;
use crate::partition::messages::retained::SLIGHT_GROWTH_BYTES;
use crate::partition::{PartitionState, ShareMemberId};
use crate::{Condition, NodeIncarnation, Record, ScheduleRecord, TopicMembershipRecord, Version};

/// With this much free below the ceiling, it makes no difference whether a user is light.
const AMPLE_BYTES: u64 = 4 << 20;

/// The estimated memory of a partition's state, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StateMemory {
    /// Sessions with their subscriptions, wills and deliveries, and share groups.
    pub sessions: u64,
    /// Topic memberships.
    pub memberships: u64,
    /// Retained messages.
    pub retained: u64,
    /// Scheduled messages.
    pub scheduled: u64,
    /// Idempotency keys, and the Packet Identifiers of inbound QoS 2 messages.
    pub keys: u64,
    /// The outbox, and pending events and erasures.
    pub pending: u64,
}

impl StateMemory {
    /// The sum of all parts.
    pub const fn total(&self) -> u64 {
        self.sessions + self.memberships + self.retained + self.scheduled + self.keys + self.pending
    }
}

/// The bytes that one record may add to the state, before its table's weight scales them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Headroom(u64);

impl Headroom {
    pub(crate) const UNLIMITED: Self = Self(u64::MAX);

    pub(crate) const fn admits(self, more: u64) -> bool {
        more <= self.0
    }

    /// The headroom that is left after `bytes` were added.
    pub(crate) const fn after(self, bytes: u64) -> Self {
        Self(self.0.saturating_sub(bytes))
    }
}

/// The memory of one user in a table, and that of the table's heaviest user. Both may be too low.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Weight {
    pub(crate) own: u64,
    pub(crate) heaviest: u64,
}

impl Weight {
    fn map(self, scale: impl Fn(u64) -> u64) -> Self {
        Self {
            own: scale(self.own),
            heaviest: scale(self.heaviest),
        }
    }
}

/// The memory of messages that the state holds whole.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MessageCost {
    /// The bytes that a message takes besides its record.
    pub(crate) overhead: u64,
}

impl MessageCost {
    /// The memory of `count` records with these `bytes` in all. The allocator and the store add 30 %.
    pub(crate) const fn of(self, count: u64, bytes: u64) -> u64 {
        count * self.overhead + bytes * 13 / 10
    }

    pub(crate) fn weight(self, holdings: &Holdings, user: &[u8]) -> Weight {
        let count = holdings.count(user);
        let bytes = holdings.bytes(user);
        Weight {
            own: self.of(count.own, bytes.own),
            heaviest: self.of(count.heaviest, 0).max(self.of(0, bytes.heaviest)),
        }
    }
}

/// The party to which a record's growth is attributed.
enum Payer<'a> {
    /// The empty name stands for all clients without a user name.
    User(&'a str),
    /// A record that joins a share group names no user.
    Connection(ShareMemberId),
}

impl PartitionState {
    /// The estimated memory of the state. It is the same on all replicas.
    pub fn memory(&self) -> StateMemory {
        self.memory_by(&self.limits.weights)
    }

    /// The estimate that the state would have with other weights.
    pub fn memory_by(&self, weights: &MemoryWeights) -> StateMemory {
        // A table whose rows name their users must also appear in `weight_of`.
        let Self {
            sessions,
            share_groups,
            topic_memberships,
            retained,
            scheduled,
            keys,
            received,
            outbox,
            events,
            connections,
            erasures,
            // The index of queued messages counts these.
            kept: _,
            // Refusals add to this, and must not use up the reserve.
            skipped: _,
            // These are not counted.
            streams: _,
            push_cursors: _,
            fences: _,
            predecessors: _,
            clearings: _,
            expiries: _,
            copy_topics: _,
            erasure_record: _,
            history: _,
            history_quota: _,
            sinks: _,
            limits: _,
            version: _,
            digest: _,
            changed: _,
        } = self;
        let sessions = sessions.memory(weights) + share_groups.memory(weights);
        let retained = retained.memory() + weights.of(retained.holdings().extras());
        let scheduled = scheduled.memory() + weights.of(scheduled.extras());
        let memberships = topic_memberships.memory() + weights.of(topic_memberships.extras());
        let keys = keys.memory() + received.memory() + weights.of(received.extras());
        let pending = outbox.bytes() + events.memory() + connections.memory();
        StateMemory {
            sessions: weights.sessions(sessions),
            memberships: weights.memberships(memberships),
            retained: weights.retained(retained),
            scheduled: weights.scheduled(scheduled),
            keys: weights.keys(keys),
            pending: weights.pending(pending + erasures.bytes() as u64),
        }
    }

    /// The bytes that a record may add. Its rule decides which of its effects count as growth.
    pub(crate) fn headroom(&mut self, stream: NodeIncarnation, record: &Record) -> Headroom {
        let in_memory = self.headroom_in_memory(stream, record);
        if !self.limits.is_disk_short || self.payer_of(stream, record).is_none() {
            return in_memory;
        }
        let as_replacement = self.slight_growth_of(record).max(self.credit_for(record));
        Headroom(in_memory.0.min(as_replacement))
    }

    fn headroom_in_memory(&mut self, stream: NodeIncarnation, record: &Record) -> Headroom {
        let Some(share) = self.limits.memory else {
            return Headroom::UNLIMITED;
        };
        self.sessions.settle_memory();
        let Some(payer) = self.payer_of(stream, record) else {
            return Headroom::UNLIMITED;
        };
        let total = self.memory().total();
        let free = share.state_ceiling().saturating_sub(total);
        let weights = &self.limits.weights;
        if free >= AMPLE_BYTES {
            return Headroom(weights.unscaled(free));
        }
        let weight = self.weight_of(&payer);
        // The index and the partitions that have borrowed each count as one user.
        let heaviest = weight.heaviest.max(share.index_claim).max(share.lent());
        let while_light = light_amount_max(heaviest).saturating_sub(weight.own);
        let limit = share.state_ceiling().saturating_add(share.reserve());
        let as_light = limit.saturating_sub(total).min(while_light);
        // The other half of the reserve stays with light users.
        let half_reserve = (limit - share.reserve() / 2).saturating_sub(total);
        let as_replacement = weights
            .unscaled(half_reserve)
            .min(self.slight_growth_of(record));
        let credit = self.credit_for(record);
        let as_growth = weights.unscaled(free.max(as_light));
        Headroom(as_growth.max(as_replacement).max(credit))
    }

    /// The bytes that a record may take from the reserve because it replaces a retained message.
    fn slight_growth_of(&self, record: &Record) -> u64 {
        match record {
            Record::Publish(publish)
                if self.version >= Version::RETAINED_AT_LIMITS
                    && publish.head().changes_retained()
                    && self.retained.contains(&publish.message.topic) =>
            {
                SLIGHT_GROWTH_BYTES
            }
            _ => 0,
        }
    }

    fn credit_for(&self, record: &Record) -> u64 {
        let client = match record {
            Record::Subscribe { client, .. } => client,
            Record::TopicMembership(record) => match &**record {
                TopicMembershipRecord::Synchronize { client, .. } => client,
                _ => return 0,
            },
            _ => return 0,
        };
        self.sessions.credit_of(client)
    }

    /// Returns `None` for a record that the ceiling never refuses.
    fn payer_of<'a>(&'a self, stream: NodeIncarnation, record: &'a Record) -> Option<Payer<'a>> {
        let user = match record {
            Record::Publish(publish) => {
                let is_stored = publish.head().changes_retained()
                    || publish.key.is_some()
                    || publish.dedup.is_some();
                // A message that is due was acknowledged, and only moves to another table.
                if !is_stored || matches!(publish.condition, Some(Condition::Scheduled(_))) {
                    return None;
                }
                publish.user().map(|it| it.as_str())
            }
            Record::Schedule(record) => match &**record {
                ScheduleRecord::Add { publish, .. }
                | ScheduleRecord::AddCertified { publish, .. } => {
                    publish.user().map(|it| it.as_str())
                }
                _ => return None,
            },
            Record::Attach { owner, .. } => owner.as_deref(),
            Record::Subscribe { client, .. } | Record::SubscribeOffline { client, .. } => {
                self.sessions.owner_of(client)
            }
            Record::TopicMembership(record) => match &**record {
                TopicMembershipRecord::Change { change, .. } => Some(change.user.as_str()),
                TopicMembershipRecord::Request { request, .. } => {
                    Some(request.change.user.as_str())
                }
                TopicMembershipRecord::Private { user, .. } => Some(user.as_str()),
                TopicMembershipRecord::Synchronize { client, .. } => self.sessions.owner_of(client),
                _ => return None,
            },
            Record::JoinShare { member, .. } => {
                let member = *member;
                return Some(Payer::Connection(ShareMemberId { stream, member }));
            }
            _ => return None,
        };
        Some(Payer::User(user.unwrap_or_default()))
    }

    fn weight_of(&self, payer: &Payer<'_>) -> Weight {
        let user = match payer {
            Payer::User(user) => *user,
            Payer::Connection(_) => "",
        };
        let weights = &self.limits.weights;
        let name = user.as_bytes();
        let sessions = self.sessions.owners.weight(user);
        let memberships = self.topic_memberships.weight(user);
        let tables = [
            sessions.map(|it| weights.sessions(it)),
            memberships.map(|it| weights.memberships(it)),
            self.retained.weight(name).map(|it| weights.retained(it)),
            self.scheduled.weight(name).map(|it| weights.scheduled(it)),
            self.keys.weight(name).map(|it| weights.keys(it)),
        ];
        // A table that names no users counts as one of its own.
        let unattributed = weights.sessions(self.share_groups.memory(weights));
        let unattributed = unattributed.max(weights.keys(self.received.memory()));
        Weight {
            own: match payer {
                Payer::User(_) => tables.iter().map(|it| it.own).sum(),
                Payer::Connection(at) => {
                    weights.sessions(self.share_groups.memory_of(*at, weights))
                }
            },
            heaviest: (tables.iter().map(|it| it.heaviest)).fold(unattributed, u64::max),
        }
    }
}
