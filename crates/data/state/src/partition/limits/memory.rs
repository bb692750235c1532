//! The memory that a partition's state takes, and its ceiling. See ADR 68.
//!
//! `apply` cannot measure memory, because replicas must agree. So each table estimates its size
//! from its rows. A replica that has loaded the rows must get the same figure as one that has
//! applied the commands, and a change of an estimate needs a new data format.

use super::holdings::Holdings;
use super::reserve::light_amount_max;
use crate::partition::messages::retained::SLIGHT_GROWTH_BYTES;
use crate::partition::sessions::{SessionMemory, settle_memory};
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
    #[must_use]
    pub const fn total(&self) -> u64 {
        self.sessions + self.memberships + self.retained + self.scheduled + self.keys + self.pending
    }
}

/// The bytes that one record may add to the state.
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
    #[must_use]
    pub fn memory(&self) -> StateMemory {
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
        StateMemory {
            sessions: SessionMemory(sessions).total() + share_groups.memory(),
            memberships: topic_memberships.memory(),
            retained: retained.memory(),
            scheduled: scheduled.memory(),
            keys: keys.memory() + received.memory(),
            pending: outbox.bytes()
                + events.memory()
                + connections.memory()
                + erasures.bytes() as u64,
        }
    }

    /// The bytes that a record may add. Its rule decides which of its effects count as growth.
    pub(crate) fn headroom(&mut self, stream: NodeIncarnation, record: &Record) -> Headroom {
        let Some(share) = self.limits.memory else {
            return Headroom::UNLIMITED;
        };
        settle_memory(&mut self.sessions);
        let Some(payer) = self.payer_of(stream, record) else {
            return Headroom::UNLIMITED;
        };
        let total = self.memory().total();
        let free = share.state_ceiling().saturating_sub(total);
        if free >= AMPLE_BYTES {
            return Headroom(free);
        }
        let weight = self.weight_of(&payer);
        // The index and the partitions that have borrowed each count as one user.
        let heaviest = weight.heaviest.max(share.index_claim).max(share.lent());
        let while_light = light_amount_max(heaviest).saturating_sub(weight.own);
        let limit = share.state_ceiling().saturating_add(share.reserve());
        let as_light = limit.saturating_sub(total).min(while_light);
        // The other half of the reserve stays with light users.
        let half_reserve = (limit - share.reserve() / 2).saturating_sub(total);
        let as_replacement = half_reserve.min(self.slight_growth_of(record));
        let credit = self.credit_for(record);
        Headroom(free.max(as_light).max(as_replacement).max(credit))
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
        SessionMemory(&self.sessions).credit_of(client)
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
                SessionMemory(&self.sessions).owner_of(client)
            }
            Record::TopicMembership(record) => match &**record {
                TopicMembershipRecord::Change { change, .. } => Some(change.user.as_str()),
                TopicMembershipRecord::Request { request, .. } => {
                    Some(request.change.user.as_str())
                }
                TopicMembershipRecord::Private { user, .. } => Some(user.as_str()),
                TopicMembershipRecord::Synchronize { client, .. } => {
                    SessionMemory(&self.sessions).owner_of(client)
                }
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
        let weights = [
            SessionMemory(&self.sessions).weight(user),
            self.topic_memberships.weight(user),
            self.retained.weight(user.as_bytes()),
            self.scheduled.weight(user.as_bytes()),
            self.keys.weight(user.as_bytes()),
        ];
        // A table that names no users counts as one of its own.
        let unattributed = self.share_groups.memory().max(self.received.memory());
        Weight {
            own: match payer {
                Payer::User(_) => weights.iter().map(|it| it.own).sum(),
                Payer::Connection(at) => self.share_groups.memory_of(*at),
            },
            heaviest: (weights.iter().map(|it| it.heaviest)).fold(unattributed, u64::max),
        }
    }
}
