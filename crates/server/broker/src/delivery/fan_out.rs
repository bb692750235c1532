//! Fans a message out to the mailboxes of its subscribers on this node.
//!
//! Replicated messages come from `tail`; direct ones from `publish` or from a peer link. This step applies each subscription's options (QoS, No
//! Local, Retain As Published). Whether a message is then queued, left in the log or dropped is decided by the receiver's `inbox::Queue`.

use std::sync::Arc;
use std::time::Instant;

use magpie_cluster::{Clock, Cluster, ShareTarget};
use magpie_codec::{Message, QoS, TopicFilter, TopicName};
use magpie_inbox::{Offered, Origin};
use magpie_router::{Affinity, CacheLimits, MatchCache};
use magpie_session::{Delivery, PublishTime};
use magpie_state::{ClientId, PartitionId, Position};
use smallvec::SmallVec;

use crate::clock;
use crate::delivery::positions::TailPositions;
use crate::delivery::samplers::Samplers;
use crate::delivery::subscribers::{Fit, Members, Receiver, Receivers, Subscribers, TopicMatch};
use crate::mailbox::Wakes;
use crate::memory::{Action, Memory, Pressure};
use crate::metrics::{DropCause, Metrics};

/// Delivers messages in bursts. Each delivering task owns one, with its own cache of subscriber lookups, so a repeated topic takes only the mailbox
/// locks.
#[derive(Debug)]
pub(crate) struct Deliverer {
    subscribers: Arc<Subscribers>,
    cache: MatchCache<TopicMatch>,
    groups: MatchCache<LocalGroup>,
    wakes: Wakes,
    dropped: Dropped,
    metrics: Arc<Metrics>,
    memory: Memory,
    /// The messages expire by this.
    pub(crate) clock: Clock,
}

/// A share group as this node serves it.
#[derive(Debug)]
struct LocalGroup {
    members: Members,
    /// Whether each topic stays on one member. A member on another node may have asked for that.
    is_in_order: bool,
}

/// A message to deliver, replicated or direct.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Published<'a> {
    /// The position in the log of the topic's partition; `None` for a message that does not come from the log.
    pub(crate) position: Option<Position>,
    /// The publishing client, needed for No Local.
    pub(crate) publisher: &'a ClientId,
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    pub(crate) expires_at: Option<Instant>,
    time: PublishTime,
    /// The time of a QoS 0 message that a replay may replace, in Unix milliseconds; otherwise 0.
    qos0_ms: u64,
    pub(crate) message: &'a Arc<Message>,
}

/// Counts of deliveries that did not reach a mailbox since the last flush.
#[derive(Debug, Default)]
struct Dropped {
    mailbox_full: u64,
    overflowed: u64,
    no_member: u64,
    shed: u64,
    /// Only those while memory is short.
    deferred: u64,
}

impl<'a> Published<'a> {
    pub(crate) fn new(
        clock: &Clock,
        publisher: &'a ClientId,
        qos: QoS,
        retain: bool,
        published_ms: u64,
        message: &'a Arc<Message>,
    ) -> Self {
        Self {
            position: None,
            publisher,
            qos,
            retain,
            expires_at: clock::expires_at(clock, message, published_ms),
            time: PublishTime::from_ms(published_ms),
            qos0_ms: if qos == QoS::AtMostOnce {
                published_ms
            } else {
                0
            },
            message,
        }
    }

    /// Sets the message's position in the log.
    pub(crate) const fn at(self, position: Position) -> Self {
        Self {
            position: Some(position),
            ..self
        }
    }
}

impl Deliverer {
    pub(crate) fn new(
        subscribers: Arc<Subscribers>,
        cache: CacheLimits,
        metrics: Arc<Metrics>,
        clock: Clock,
    ) -> Self {
        Self {
            subscribers,
            cache: MatchCache::new(cache),
            groups: MatchCache::new(cache),
            wakes: Wakes::default(),
            dropped: Dropped::default(),
            metrics,
            memory: Memory::default(),
            clock,
        }
    }

    /// Keeps the mailboxes within this budget.
    pub(crate) fn within(self, memory: Memory) -> Self {
        Self { memory, ..self }
    }

    pub(crate) fn samplers(&self) -> &Samplers {
        &self.subscribers.samplers
    }

    pub(crate) fn positions(&self) -> &TailPositions {
        &self.subscribers.positions
    }

    /// Looks up the current subscribers of `topic`.
    pub(crate) fn find(&mut self, topic: &TopicName) -> Arc<TopicMatch> {
        let subscribers = &self.subscribers;
        let generation = subscribers.changes.generation();
        let has_changed = |since| subscribers.changes.concern_topic(topic, since);
        let find = || subscribers.find(topic);
        self.cache
            .get_or_find(topic.as_str(), generation, has_changed, find)
    }

    /// Like [`find`](Self::find), with the routes to other nodes and share groups. They share the cache, so a deliverer must use only one of them.
    pub(crate) fn find_routed(&mut self, topic: &TopicName, cluster: &Cluster) -> Arc<TopicMatch> {
        let subscribers = &self.subscribers;
        let generation = subscribers.changes.generation();
        let has_changed = |since| subscribers.changes.concern_topic(topic, since);
        let find = || {
            let (mut found, bytes) = subscribers.find(topic);
            found.routes = cluster.direct.routes_of(topic);
            let shares = found.routes.local_shares.as_deref().map_or(0, size_of_val);
            (found, bytes + shares)
        };
        self.cache
            .get_or_find(topic.as_str(), generation, has_changed, find)
    }

    /// Delivers to all non-shared subscriptions.
    pub(crate) fn deliver(&mut self, published: Published<'_>) {
        let found = self.find(&published.message.topic);
        self.deliver_to(&found, published);
    }

    /// Delivers to the subscribers that [`find`](Self::find) has just returned.
    pub(crate) fn deliver_to(&mut self, found: &TopicMatch, published: Published<'_>) {
        let pressure = self.memory.pressure();
        let Self {
            subscribers,
            wakes,
            dropped,
            ..
        } = self;
        let partition = found.partition;
        wakes.is_for_many |= matches!(found.receivers, Receivers::Many);
        let mut push = |receiver: &Receiver| {
            dropped.count(
                push(receiver, published, partition, wakes, pressure),
                pressure,
            );
        };
        // [MQTT-4.5.0-1], [MQTT-4.6.0-5], [MQTT-4.6.0-6], [MQTT-4.5.0-1 v3.1.1], [MQTT-4.6.0-5 v3.1.1], [MQTT-4.6.0-6 v3.1.1]: every subscriber gets
        // each message before the next.
        match &found.receivers {
            Receivers::Few(few) => {
                for receiver in few {
                    match published.position {
                        Some(position) if !receiver.is_whole_at(position) => {
                            // The receiver subscribed while this log entry was being delivered.
                            let (number, index) = (receiver.handle.number, position.index());
                            let then = subscribers.find_at(&found.topic, partition, number, index);
                            then.iter().for_each(&mut push);
                        }
                        _ => push(receiver),
                    }
                }
            }
            Receivers::Many => {
                let index = published.position.map(Position::index);
                subscribers.for_each_of_many(&found.topic, index, push);
            }
        }
    }

    /// Delivers a direct message to one member of each share group. Returns the choices that the caller must forward to other nodes.
    #[must_use]
    pub(crate) fn deliver_to_shares(
        &mut self,
        cluster: &Cluster,
        found: &TopicMatch,
        published: Published<'_>,
    ) -> Vec<ShareTarget> {
        let (here, mut elsewhere) = (cluster.node_id(), Vec::new());
        let mut deliver_here = |filter: &TopicFilter| {
            let redirect = || {
                let share = ShareTarget {
                    filter: filter.clone(),
                    node: here,
                    declined_by: Vec::new(),
                };
                cluster.direct.redirect_share(&share, &found.topic)
            };
            self.deliver_to_group(cluster, filter, published, redirect)
        };
        match &found.routes.local_shares {
            Some(filters) => elsewhere.extend(filters.iter().filter_map(deliver_here)),
            None => {
                for share in cluster.direct.choose_shares(&found.topic) {
                    match share.node == here {
                        true => elsewhere.extend(deliver_here(&share.filter)),
                        false => elsewhere.push(share),
                    }
                }
            }
        }
        elsewhere
    }

    /// Delivers to one member of a share group on this node. If none can take the message now, `redirect` may choose another node instead, and
    /// the caller must forward the message there. Routes lag behind, so this node may be chosen just after its last member has moved away.
    #[must_use]
    pub(crate) fn deliver_to_group(
        &mut self,
        cluster: &Cluster,
        filter: &TopicFilter,
        published: Published<'_>,
        redirect: impl FnOnce() -> Option<ShareTarget>,
    ) -> Option<ShareTarget> {
        let is_in_order = || cluster.direct.is_in_order(filter);
        self.deliver_to_any_member(filter, published, is_in_order, redirect)
    }

    /// `is_in_order` is called only if the group is not cached.
    fn deliver_to_any_member(
        &mut self,
        filter: &TopicFilter,
        published: Published<'_>,
        is_in_order: impl FnOnce() -> bool,
        redirect: impl FnOnce() -> Option<ShareTarget>,
    ) -> Option<ShareTarget> {
        // The group has no cursor for a member, so an unacknowledged message is not remembered.
        let published = Published {
            position: None,
            qos0_ms: 0,
            ..published
        };
        let is_too_large = |receiver: &Receiver| {
            let max = receiver.handle.packet_bytes_max();
            max.is_some_and(|max| {
                delivery(receiver, published, PartitionId(0))
                    .is_some_and(|it| it.exceeds(max.get()))
            })
        };
        let fit_of = |receiver: &Receiver| match receiver {
            _ if is_too_large(receiver) => Fit::TooLarge,
            _ if receiver.handle.is_paused() => Fit::Paused,
            _ => Fit::Good,
        };
        let subscribers = &self.subscribers;
        let find = || {
            let (members, bytes) = subscribers.find_members(filter);
            let is_in_order = is_in_order();
            (
                LocalGroup {
                    members,
                    is_in_order,
                },
                bytes,
            )
        };
        let generation = subscribers.changes.generation();
        let has_changed = |since| subscribers.changes.concern_filter(filter, since);
        let cached = self
            .groups
            .get_or_find(filter.as_str(), generation, has_changed, find);
        let searched;
        let of_topic;
        let member = if cached.is_in_order {
            let topic = Affinity::of(&published.message.topic);
            let member = match cached.members.pick_for(topic) {
                Some(member) => Some(member),
                None => {
                    of_topic = subscribers.member_for(filter, topic);
                    of_topic.as_ref()
                }
            };
            // Another member would break the order, so it makes no difference how well this one fits.
            member.map(|member| (Fit::Good, member))
        } else {
            match cached.members.pick() {
                Some((_, next)) if fit_of(next) == Fit::Good => Some((Fit::Good, next)),
                _ => {
                    searched = subscribers.pick_member(filter, fit_of);
                    searched.as_ref().map(|(fit, receiver)| (*fit, receiver))
                }
            }
        };
        let stays = match member {
            Some((Fit::Good, _)) => true,
            // Nobody waits for a second hop, so a message that is to be acknowledged stays with a member that will get it.
            Some((Fit::Paused, _)) => published.qos > QoS::AtMostOnce,
            Some((Fit::TooLarge, _)) | None => false,
        };
        if !stays && let Some(target) = redirect() {
            return Some(target);
        }
        match member {
            Some((_, receiver)) => {
                let pressure = self.memory.pressure();
                let offered = push(
                    receiver,
                    published,
                    PartitionId(0),
                    &mut self.wakes,
                    pressure,
                );
                self.dropped.count(offered, pressure);
            }
            None => self.dropped.no_member += 1,
        }
        None
    }

    /// Ends a burst: wakes the receivers and updates the drop counters. Without this call, the messages wait for the next burst.
    pub(crate) fn flush(&mut self) {
        self.wakes.flush();
        let Dropped {
            mailbox_full,
            overflowed,
            no_member,
            shed,
            deferred,
        } = std::mem::take(&mut self.dropped);
        if shed + deferred > 0 {
            self.metrics.dropped.count(DropCause::Memory, shed);
            self.memory.note(Action::Drop, shed);
            self.memory.note(Action::Defer, deferred);
        }
        if mailbox_full + overflowed + no_member > 0 {
            self.metrics
                .dropped
                .count(DropCause::MailboxFull, mailbox_full);
            self.metrics.mailbox_overflows.increment(overflowed);
            self.metrics
                .dropped
                .count(DropCause::NoShareMember, no_member);
        }
    }

    /// Whether [`shrink`](Self::shrink) would free any memory.
    pub(crate) fn has_cache(&self) -> bool {
        !self.cache.is_empty() || !self.groups.is_empty()
    }

    /// Frees the cache of an idle task.
    pub(crate) fn shrink(&mut self) {
        self.cache.clear();
        self.groups.clear();
    }
}

impl Dropped {
    fn count(&mut self, offered: Offered, pressure: Pressure) {
        match offered {
            // `Ignored` includes closing connections; that does not count as a loss.
            Offered::Queued | Offered::Ignored => {}
            Offered::Deferred => self.deferred += u64::from(pressure.is_short()),
            Offered::Shed => self.shed += 1,
            Offered::Dropped => self.mailbox_full += 1,
            Offered::Overflowed => self.overflowed += 1,
        }
    }
}

fn push(
    receiver: &Receiver,
    published: Published<'_>,
    partition: PartitionId,
    wakes: &mut Wakes,
    pressure: Pressure,
) -> Offered {
    let Some(delivery) = delivery(receiver, published, partition) else {
        return Offered::Ignored;
    };
    let mailbox = &receiver.handle.mailbox;
    mailbox.offer(wakes, |queue, compactor| {
        queue.set_share(pressure.share);
        queue.offer(delivery, compactor)
    })
}

/// Builds the delivery for one receiver; `None` if No Local excludes it.
#[inline]
fn delivery(
    receiver: &Receiver,
    published: Published<'_>,
    partition: PartitionId,
) -> Option<Delivery> {
    let grant = receiver.grant(published.publisher)?;
    Some(Delivery {
        message: Arc::clone(published.message),
        // [MQTT-3.8.4-8], [MQTT-4.8.2-3], [MQTT-3.8.4-6 v3.1.1]
        qos: published.qos.min(grant.qos),
        // [MQTT-3.3.1-12], [MQTT-3.3.1-13], [MQTT-3.3.1-9 v3.1.1]
        retain: published.retain && grant.retain_as_published,
        // Unlike `clone`, `from_slice` copies the ids with one `memcpy`.
        subscription_ids: SmallVec::from_slice(&grant.ids),
        overlapping: grant.overlapping.clone(),
        token: match published.position {
            Some(position) => Origin::Log(partition, position).into(),
            None => Origin::direct_token(published.qos0_ms),
        },
        expires_at: published.expires_at,
        published: published.time,
    })
}

#[cfg(test)]
mod tests;
