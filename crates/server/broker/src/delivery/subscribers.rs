//! The table of this node's subscriptions: finds the receivers of a topic, and merges overlapping subscriptions of one connection.
//!
//! `subscribe` writes the table, and `fan_out` reads it for each message. It holds connected clients only; the subscriptions of offline sessions are
//! in their partitions.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use magpie_cluster::{FilterChanges, TopicRoutes};
use magpie_codec::{QoS, ReasonCode, SubscriptionOptions, TopicFilter, TopicName};
use magpie_failpoint::Size;
use magpie_inbox::Grant;
use magpie_router::{Affinity, Matches, Router, ShareGroup};
use magpie_session::SubscriptionState;
use magpie_state::{ClientId, PartitionId, Position, partition_of};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use smallvec::SmallVec;

use crate::delivery::positions::{Indexes, TailPositions};
use crate::delivery::samplers::Samplers;
use crate::handle::Handle;

/// The most receivers of a topic that are copied into a cache. For more, each delivery iterates over the table.
const FEW_MAX: Size<usize> = Size::new(1024, "cache", 2);
/// The most receivers that are visited under one hold of the table's lock, which stops every SUBSCRIBE and every close on the node.
const VISITS_MAX: Size<usize> = Size::new(16_384, "cache", 3);
/// The most members of a share group that are copied into a cache. A copy may serve only one message, which goes to only one of them.
const FEW_MEMBERS_MAX: usize = 32;
/// The most subscriptions that are inserted under one hold of the lock, which stops all lookups.
const INSERTS_MAX: Size<usize> = Size::new(128, "cache", 2);

/// The node's subscriptions. Connection tasks write them in batches. Delivering tasks read them
/// through a cache, and ask [`FilterChanges`] whether an entry is still valid.
#[derive(Debug)]
pub(crate) struct Subscribers {
    table: RwLock<Table>,
    pub(crate) changes: Arc<FilterChanges>,
    writes: AtomicU64,
    pub(crate) positions: TailPositions,
    /// The filters of operators who have a topic tree open.
    pub(crate) samplers: Samplers,
}

type Table = Router<u64, Subscription>;

/// A copy of a share group's local members.
pub(crate) type Members = ShareGroup<u64, Receiver>;

/// One subscription of one connection.
#[derive(Debug)]
struct Subscription {
    handle: Arc<Handle>,
    options: SubscriptionOptions,
    id: Option<u32>,
    /// The subscription gets log entries above these indexes: those whose delivery had not begun when it was inserted.
    after: After,
}

/// Log indexes: one for a filter that maps to a single partition, or one for every partition.
/// Wildcard filters that are inserted together share those.
#[derive(Debug, Clone)]
enum After {
    One(u64),
    All(Arc<[u64]>),
}

/// Where a subscription starts, for the table and for [`Inserted`].
type Start = (After, Indexes);

/// A subscription of a connection, for the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscriptionInfo {
    /// The filter, including any `$share/NAME/` prefix.
    pub filter: String,
    /// The options in effect.
    pub options: SubscriptionOptions,
    /// Subscription Identifier.
    pub id: Option<u32>,
}

/// The result of looking up a topic.
#[derive(Debug)]
pub(crate) struct TopicMatch {
    /// A copy of the topic that does not pin a read buffer.
    pub(crate) topic: TopicName,
    /// The partition whose log holds the topic's messages.
    pub(crate) partition: PartitionId,
    pub(crate) receivers: Receivers,
    /// Only [a publisher's lookup](super::fan_out::Deliverer::find_routed) fills this in.
    pub(crate) routes: TopicRoutes,
}

/// The non-shared subscribers of a topic.
#[derive(Debug)]
pub(crate) enum Receivers {
    /// The receivers, ready for delivery.
    Few(Vec<Receiver>),
    /// There are too many to copy: see [`Subscribers::for_each_of_many`].
    Many,
}

/// A connection that gets each message of a topic once, however many of its subscriptions match.
#[derive(Debug, Clone)]
pub(crate) struct Receiver {
    pub(crate) handle: Arc<Handle>,
    /// The merged options for other clients' messages; `None` if it gets none.
    others: Option<Grant>,
    /// The merged options for its own messages, if No Local makes them differ.
    own: Option<Option<Grant>>,
    /// Up to this log index, some of the merged subscriptions do not apply yet: see [`Subscribers::find_at`].
    after: u64,
}

/// How well a member of a share group can take a direct message, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fit {
    Good,
    /// The message would wait in the mailbox of a stalled client.
    Paused,
    /// The message would be discarded, because it exceeds the client's Maximum Packet Size.
    TooLarge,
}

/// A subscription to add or replace.
pub(crate) struct Insertion<'a> {
    pub(crate) filter: &'a TopicFilter,
    pub(crate) options: SubscriptionOptions,
    pub(crate) id: Option<u32>,
    /// The subscription gets no message up to these log indexes.
    pub(crate) at_least: Indexes,
}

/// The result of inserting a subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Inserted {
    /// The previous state of an existing subscription, of which only the options were replaced [MQTT-3.8.4-3].
    pub(crate) replaced: Option<SubscriptionState>,
    /// For each partition that the filter can match, the log index above which everything is offered.
    pub(crate) after: Indexes,
}

impl Subscribers {
    pub(crate) fn new(partitions: u16, changes: Arc<FilterChanges>) -> Self {
        Self {
            table: RwLock::default(),
            changes,
            writes: AtomicU64::new(0),
            positions: TailPositions::new(partitions),
            samplers: Samplers::default(),
        }
    }

    /// Adds or replaces subscriptions, in order. They get the messages that are delivered from now
    /// on. One fails with its reason code for SUBACK if the table is full or it has too many levels.
    pub(crate) fn insert(
        &self,
        handle: &Arc<Handle>,
        insertions: &[Insertion<'_>],
    ) -> Vec<Result<Inserted, ReasonCode>> {
        let mut results = Vec::with_capacity(insertions.len());
        for some in insertions.chunks(INSERTS_MAX.get()) {
            let mut table = self.change(some.iter().map(|it| it.filter));
            let mut wildcard = None;
            for new in some {
                let start = self.start_of(new, &mut wildcard);
                results.push(Self::insert_one(&mut table, handle, new, start));
            }
        }
        results
    }

    /// Where a new subscription starts. The table must be locked for its change: a tail that begins
    /// an entry after this read sees the change, and waits for the lock. So the start of the last
    /// `wildcard` filter under the same lock serves the next one too.
    fn start_of<'a>(
        &self,
        new: &'a Insertion<'_>,
        wildcard: &mut Option<(&'a Indexes, Start)>,
    ) -> Start {
        let read = || {
            let begun = self.positions.begun(new.filter, &new.at_least);
            (After::from(&begun[..]), begun)
        };
        if new.filter.is_exact() {
            return read();
        }
        wildcard.take_if(|(at_least, _)| **at_least != new.at_least);
        let (_, start) = wildcard.get_or_insert_with(|| (&new.at_least, read()));
        start.clone()
    }

    fn insert_one(
        table: &mut Table,
        handle: &Arc<Handle>,
        new: &Insertion<'_>,
        (start, after): Start,
    ) -> Result<Inserted, ReasonCode> {
        let kept = match table.subscription(new.filter, handle.number) {
            Some(previous) => previous.after.clone(),
            None => start,
        };
        let subscription = Subscription {
            handle: Arc::clone(handle),
            options: new.options,
            id: new.id,
            after: kept,
        };
        match table.subscribe(new.filter, handle.number, subscription) {
            Ok(previous) => Ok(Inserted {
                replaced: previous.map(|previous| SubscriptionState {
                    options: previous.options,
                    id: previous.id,
                }),
                after,
            }),
            Err(magpie_router::Error::TooManyLevels) => Err(ReasonCode::TopicFilterInvalid),
            Err(_) => Err(ReasonCode::QuotaExceeded),
        }
    }

    /// Removes a subscription. Returns false if there was none.
    pub(crate) fn remove(&self, handle: &Handle, filter: &TopicFilter) -> bool {
        // [MQTT-3.10.4-2], [MQTT-3.10.4-2 v3.1.1]
        let mut table = self.change([filter]);
        table.unsubscribe(filter, handle.number).is_some()
    }

    /// Removes all subscriptions of a connection, and returns their filters.
    pub(crate) fn remove_all(&self, handle: &Handle) -> Vec<TopicFilter> {
        // Only the caller changes these subscriptions, so copying them needs no write lock.
        let texts = self.of(handle).into_iter().map(|it| it.filter);
        let filters: Vec<_> = texts.flat_map(TopicFilter::try_from).collect();
        if !filters.is_empty() {
            let mut table = self.change(&filters);
            table.remove_subscriber(handle.number, |_| {});
        }
        filters
    }

    /// The number of writes to the table.
    pub(crate) fn writes(&self) -> u64 {
        self.writes.load(Ordering::SeqCst)
    }

    /// Returns the receivers of a topic, and their size in bytes for the cache.
    pub(crate) fn find(&self, topic: &TopicName) -> (TopicMatch, usize) {
        let table = self.table.read();
        let mut matches = Matches::new();
        table.matches(topic, &mut matches);
        let topic = topic.compact();
        let partition = partition_of(topic.as_str(), self.positions.partitions());
        let in_rows: usize = table.rows(&matches).map(|(_, row)| row.len()).sum();
        let (receivers, bytes) = if in_rows > FEW_MAX.get() {
            (Receivers::Many, 0)
        } else {
            let mut few = Vec::with_capacity(in_rows);
            table.for_each_subscriber(&matches, |_, subscriptions| {
                few.extend(Receiver::merge(subscriptions, partition));
            });
            let bytes = few.capacity() * size_of::<Receiver>() + topic.as_str().len();
            (Receivers::Few(few), bytes)
        };
        let found = TopicMatch {
            topic,
            partition,
            receivers,
            routes: TopicRoutes::default(),
        };
        (found, bytes)
    }

    /// Returns one receiver with only the subscriptions that it had when delivery of the entry at `index` began. This is needed only for a receiver
    /// that subscribed in the middle of an entry.
    pub(crate) fn find_at(
        &self,
        topic: &TopicName,
        partition: PartitionId,
        number: u64,
        index: u64,
    ) -> Option<Receiver> {
        let table = self.table.read();
        let mut matches = Matches::new();
        table.matches(topic, &mut matches);
        Receiver::merge_at(&table.matching_options(&matches, number), partition, index)
    }

    /// Visits the receivers of a topic that has too many to cache. With `index`, it skips subscriptions inserted after delivery of that log entry
    /// began. The table's read lock is held, so `visit` must not access the table.
    pub(crate) fn for_each_of_many(
        &self,
        topic: &TopicName,
        index: Option<u64>,
        mut visit: impl FnMut(&Receiver),
    ) {
        let partition = partition_of(topic.as_str(), self.positions.partitions());
        let mut visit = |subscriptions: &[&Subscription]| {
            let receiver = match index {
                Some(index) => Receiver::merge_at(subscriptions, partition, index),
                None => Receiver::merge(subscriptions, partition),
            };
            if let Some(receiver) = receiver {
                visit(&receiver);
            }
        };
        let table = self.table.read();
        let mut matches = Matches::new();
        table.matches(topic, &mut matches);
        let rows = || table.rows(&matches).map(|(_, row)| row);
        if rows().map(<[_]>::len).sum::<usize>() <= VISITS_MAX.get() {
            return table.for_each_subscriber(&matches, |_, subscriptions| visit(subscriptions));
        }
        // The rows change between the steps. A later subscriber is not owed the message.
        let mut numbers = Vec::from_iter(rows().flatten().map(|(number, _)| *number));
        drop(table);
        magpie_task::off_worker(|| {
            numbers.sort_unstable();
            numbers.dedup();
            for step in numbers.chunks(VISITS_MAX.get().div_ceil(4)) {
                let table = self.table.read();
                table.matches(topic, &mut matches);
                for number in step {
                    visit(&table.matching_options(&matches, *number));
                }
                RwLockReadGuard::unlock_fair(table);
            }
        });
    }

    /// The options of connection `number` in the share group `filter`, if it is a member.
    pub(crate) fn share_options(&self, filter: &TopicFilter, number: u64) -> Option<Grant> {
        let table = self.table.read();
        grant(std::iter::once(table.subscription(filter, number)?))
    }

    /// Returns the local members of the share group `filter`, and their size in bytes for the cache. Of a large group, it returns none.
    pub(crate) fn find_members(&self, filter: &TopicFilter) -> (Members, usize) {
        let table = self.table.read();
        let group = table.share_group(filter);
        let few = group.filter(|group| group.len() <= FEW_MEMBERS_MAX);
        let members = few.map_or_else(Members::new, |few| few.filter_map(Receiver::member));
        let bytes = size_of_val(members.members());
        (members, bytes)
    }

    /// Picks a local member of the share group `filter`, round robin among those with the best [`Fit`].
    pub(crate) fn pick_member(
        &self,
        filter: &TopicFilter,
        fit_of: impl Fn(&Receiver) -> Fit,
    ) -> Option<(Fit, Receiver)> {
        let table = self.table.read();
        let group = table.share_group(filter)?;
        let in_turn = (0..group.len()).filter_map(|_| Some(group.pick()?.1));
        // Other tasks advance the same round robin, so one round may miss a member.
        let members = in_turn.chain(group.members().iter().map(|(_, member)| member));
        let mut best: Option<(Fit, Receiver)> = None;
        for receiver in members.filter_map(Receiver::member) {
            let fit = fit_of(&receiver);
            if fit == Fit::Good {
                return Some((fit, receiver));
            }
            if best.as_ref().is_none_or(|(best, _)| fit < *best) {
                best = Some((fit, receiver));
            }
        }
        best
    }

    /// The local member of the ordered share group `filter` that gets the messages of a topic.
    pub(crate) fn member_for(&self, filter: &TopicFilter, topic: Affinity) -> Option<Receiver> {
        let table = self.table.read();
        Receiver::member(table.share_group(filter)?.pick_for(topic)?)
    }

    /// Whether the connection has exactly this subscription.
    pub(crate) fn contains(&self, handle: &Handle, filter: &TopicFilter) -> bool {
        self.table
            .read()
            .subscription(filter, handle.number)
            .is_some()
    }

    /// The number of a connection's subscriptions.
    pub(crate) fn count_of(&self, handle: &Handle) -> usize {
        self.table.read().subscriptions_of(handle.number)
    }

    /// The subscriptions of a connection, in no order.
    pub(crate) fn of(&self, handle: &Handle) -> Vec<SubscriptionInfo> {
        let table = self.table.read();
        let held = table.held_by(handle.number);
        held.map(|(filter, share_name, subscription)| SubscriptionInfo {
            filter: full_filter(filter, share_name),
            options: subscription.options,
            id: subscription.id,
        })
        .collect()
    }

    /// Visits each subscription that matches a topic, with its connection, filter and share name. The table's read lock is held meanwhile.
    pub(crate) fn for_each_match(
        &self,
        topic: &TopicName,
        mut visit: impl FnMut(&Arc<Handle>, &str, Option<&str>, QoS),
    ) {
        let table = self.table.read();
        let mut matches = Matches::new();
        table.matches(topic, &mut matches);
        for (filter, row) in table.rows(&matches) {
            for (_, it) in row {
                visit(&it.handle, filter, None, it.options.qos);
            }
        }
        for share in table.shares(&matches) {
            for (_, it) in share.group.members() {
                visit(&it.handle, share.filter, Some(share.name), it.options.qos);
            }
        }
    }

    /// Finds a filter of the connection for which `holds` is true, given the filter and its QoS. Shared filters are given without their `$share/NAME/` prefix.
    pub(crate) fn find_filter(
        &self,
        handle: &Handle,
        mut holds: impl FnMut(&str, QoS) -> bool,
    ) -> Option<String> {
        let table = self.table.read();
        let mut held = table.held_by(handle.number);
        let found = held.find(|(filter, _, it)| holds(filter, it.options.qos));
        found.map(|(filter, ..)| filter.to_owned())
    }

    /// The number of all subscriptions.
    pub(crate) fn count(&self) -> usize {
        self.table.read().subscriptions()
    }

    /// The number of distinct filters.
    pub(crate) fn filters(&self) -> usize {
        self.table.read().filters()
    }

    /// Locks the table for a change of these filters.
    fn change<'a>(
        &self,
        filters: impl IntoIterator<Item = &'a TopicFilter>,
    ) -> RwLockWriteGuard<'_, Table> {
        let table = self.table.write();
        // The record comes first: a reader that sees it waits for the lock, and finds the change.
        self.changes.record(filters);
        self.writes.fetch_add(1, Ordering::SeqCst);
        table
    }
}

/// The filter as the client wrote it, with any `$share/NAME/` prefix.
pub(crate) fn full_filter(filter: &str, share_name: Option<&str>) -> String {
    match share_name {
        Some(name) => format!("$share/{name}/{filter}"),
        None => filter.to_owned(),
    }
}

impl From<&[(PartitionId, u64)]> for After {
    fn from(indexes: &[(PartitionId, u64)]) -> Self {
        match indexes {
            [(_, only)] => Self::One(*only),
            all => Self::All(all.iter().map(|(_, index)| *index).collect()),
        }
    }
}

impl After {
    fn of(&self, partition: PartitionId) -> u64 {
        match self {
            Self::One(index) => *index,
            Self::All(indexes) => indexes.get(usize::from(partition.0)).copied().unwrap_or(0),
        }
    }
}

impl Receiver {
    fn merge(subscriptions: &[&Subscription], partition: PartitionId) -> Option<Self> {
        let first = subscriptions.first()?;
        let others = grant(subscriptions.iter().copied());
        let has_no_local = subscriptions.iter().any(|it| it.options.no_local);
        // [MQTT-3.8.3-3]: a subscription with No Local does not apply to the client's own messages.
        let own = has_no_local.then(|| {
            grant(
                subscriptions
                    .iter()
                    .copied()
                    .filter(|it| !it.options.no_local),
            )
        });
        Some(Self {
            handle: Arc::clone(&first.handle),
            others,
            own,
            after: subscriptions
                .iter()
                .map(|it| it.after.of(partition))
                .max()
                .unwrap_or(0),
        })
    }

    /// The group has already chosen this node, so the member's start position, and thus the partition, is irrelevant.
    fn member(subscription: &Subscription) -> Option<Self> {
        Self::merge(&[subscription], PartitionId(0))
    }

    /// Like [`merge`](Self::merge), without the subscriptions that start after the log entry at `index`.
    fn merge_at(
        subscriptions: &[&Subscription],
        partition: PartitionId,
        index: u64,
    ) -> Option<Self> {
        let all = Self::merge(subscriptions, partition)?;
        if index > all.after {
            return Some(all);
        }
        let counting = subscriptions.iter().copied();
        let counting: SmallVec<[&Subscription; 4]> = counting
            .filter(|it| it.after.of(partition) < index)
            .collect();
        Self::merge(&counting, partition)
    }

    /// Whether all merged subscriptions apply to the message at `position`.
    pub(crate) fn is_whole_at(&self, position: Position) -> bool {
        position.index() > self.after
    }

    /// The options with which the receiver gets a message of `publisher`; `None` if it does not get it.
    pub(crate) fn grant(&self, publisher: &ClientId) -> Option<&Grant> {
        match &self.own {
            Some(own) if self.handle.client() == Some(publisher) => own.as_ref(),
            _ => self.others.as_ref(),
        }
    }
}

fn grant<'a>(subscriptions: impl Iterator<Item = &'a Subscription>) -> Option<Grant> {
    Grant::of(subscriptions.map(|it| SubscriptionState {
        options: it.options,
        id: it.id,
    }))
}
