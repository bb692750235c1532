//! Inserts and removes subscriptions in the node's table, the inbox's lanes and the share groups.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use futures::FutureExt as _;
use magpie_cluster::{Cluster, Watch};
use magpie_codec::{QoS, ReasonCode, RetainHandling, TopicFilter};
use magpie_inbox::{Inbox, QueueLock, RetainedRead};
use magpie_session::{Subscription, SubscriptionState};
use magpie_state::{
    Basis, ClientId, Epoch, PartitionId, Position, Record, Replay, ReplayChange, ReplayWindow,
    StoredSubscription,
};

use super::queue;
use super::replay::{self, Planned};
use crate::delivery::positions::Indexes;
use crate::delivery::share_groups::ShareGroups;
use crate::delivery::subscribers::{Inserted, Insertion, Subscribers};
use crate::handle::Handle;
use crate::mailbox::{MailboxEvent, Settled, Watched};
use crate::memory::Memory;
use crate::task;

/// The cursors that a client may have beyond `history.replays_per_client`, in replays that it has ended and that are not removed yet.
const ENDED_CURSORS_MAX: usize = 2048;

/// The parts of the node that a subscription change touches.
#[derive(Clone, Copy)]
pub(crate) struct SubscribeContext<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) memory: &'a Memory,
    pub(crate) subscribers: &'a Subscribers,
    pub(crate) shares: &'a Arc<ShareGroups>,
    pub(crate) handle: &'a Arc<Handle>,
    /// The setting `history.replays_per_client`.
    pub(crate) replays_max: u16,
    /// The client and epoch to commit under, if the session is persistent.
    pub(crate) persistent: Option<(&'a ClientId, Epoch)>,
}

/// The client's permission for a subscription.
#[derive(Default)]
pub(crate) struct Authorized {
    pub(crate) basis: Basis,
    /// For a replay, the history that it may read in each partition of its filter.
    pub(crate) history: Vec<Vec<ReplayWindow>>,
}

/// A SUBSCRIBE whose filters were inserted.
pub(super) struct Inserting {
    pub(super) reasons: Vec<ReasonCode>,
    pub(super) new: Vec<TopicFilter>,
    /// The options of an existing subscription changed.
    pub(super) has_changed: bool,
    pub(super) commit: Option<Record>,
    pub(super) retained: RetainedRead,
    pub(super) replays: Vec<Planned>,
}

impl SubscribeContext<'_> {
    pub(super) fn insert_all(
        self,
        subscriptions: &[Subscription],
        mut watched: Vec<Watched>,
        inbox: &mut Inbox,
        mut authorize: impl FnMut(&Subscription) -> Option<Authorized>,
    ) -> Inserting {
        let mut inserting = Inserting {
            reasons: Vec::with_capacity(subscriptions.len()),
            new: Vec::new(),
            has_changed: false,
            commit: None,
            retained: RetainedRead::default(),
            replays: Vec::new(),
        };
        let mut bases = Vec::with_capacity(subscriptions.len());
        let mut replays = BTreeMap::new();
        for (at, (subscription, watched)) in subscriptions.iter().zip(&mut watched).enumerate() {
            let authorized = authorize(subscription);
            bases.push(authorized.as_ref().map(|it| it.basis).unwrap_or_default());
            let replay = match authorized {
                Some(it) => self.replay_of(subscription, it.history, inbox, &replays),
                None => Err(ReasonCode::NotAuthorized),
            };
            match replay {
                _ if watched.is_err() => {}
                Ok(replay) => replays.extend(replay.map(|replay| (at, replay))),
                Err(reason) => {
                    self.cluster.subscriptions.unwatch(&subscription.filter);
                    *watched = Err(reason);
                }
            }
        }
        let mut stored = Vec::new();
        let results = self.insert_whole_filters(subscriptions, watched, inbox);
        for (at, inserted) in results.into_iter().enumerate() {
            let subscription = &subscriptions[at];
            let inserted = match inserted {
                Ok(inserted) => inserted,
                Err(reason) => {
                    inserting.reasons.push(reason);
                    continue;
                }
            };
            inserting
                .reasons
                .push(ReasonCode::granted(subscription.options.qos));
            match inserted.replaced {
                None => inserting.new.push(subscription.filter.clone()),
                Some(mut replaced) => {
                    // Retain Handling is not compared: its stored value says whether retained messages are still to be delivered.
                    replaced.options.retain_handling = subscription.options.retain_handling;
                    let state = SubscriptionState {
                        options: subscription.options,
                        id: subscription.id,
                    };
                    inserting.has_changed |= replaced != state;
                }
            }
            let new = to_stored(subscription, &inserted, bases[at]);
            inbox.handle_subscribed(&*self.handle.mailbox, &new, inserted.replaced);
            if wants_retained(subscription) {
                inserting.retained.add(&new);
            }
            if let Some(mut replay) = replays.remove(&at) {
                // A later connection that did not know this position would skip live messages outside its permission.
                for (partition, since) in &new.since {
                    if let Some(at) = replay.cursor_of(*partition) {
                        replay.cursors[at].terms.live_above = *since;
                    }
                }
                let replaced = inbox.rest_of_replay(&replay.filter);
                inserting.replays.push(Planned { replay, replaced });
            }
            stored.push(new);
        }
        if let (Some((client, epoch)), false) = (self.persistent, stored.is_empty()) {
            inserting.commit = Some(Record::Subscribe {
                client: client.clone(),
                epoch,
                subscriptions: stored,
            });
        }
        inserting
    }

    /// Like [`insert`](Self::insert), but adds neither subscription of a refused `$queue/` filter.
    fn insert_whole_filters(
        self,
        subscriptions: &[Subscription],
        mut watched: Vec<Watched>,
        inbox: &mut Inbox,
    ) -> Vec<Result<Inserted, ReasonCode>> {
        for (at, reason) in queue::stranded(subscriptions, &watched) {
            self.cluster
                .subscriptions
                .unwatch(&subscriptions[at].filter);
            watched[at] = Err(reason);
        }
        let mut results = self.insert(subscriptions, watched);
        // The node's table may have had room for only one of the two.
        let mut removed = HashMap::new();
        for (at, reason) in queue::stranded(subscriptions, &results) {
            if results[at].as_ref().is_ok_and(|it| it.replaced.is_none()) {
                self.remove(&subscriptions[at].filter, false, inbox);
                removed.insert(&subscriptions[at].filter, reason);
            }
        }
        for (subscription, result) in subscriptions.iter().zip(&mut results) {
            if let Some(reason) = removed.get(&subscription.filter) {
                *result = Err(*reason);
            }
        }
        results
    }

    /// The replay that a subscription starts, beside those that are `planned` for the same packet. Libraries subscribe again after every
    /// reconnect, so a repeated starting point starts none.
    fn replay_of(
        self,
        subscription: &Subscription,
        windows: Vec<Vec<ReplayWindow>>,
        inbox: &mut Inbox,
        planned: &BTreeMap<usize, Replay>,
    ) -> Result<Option<Replay>, ReasonCode> {
        let filter = &subscription.filter;
        let Some(start) = subscription
            .from
            .as_ref()
            .filter(|start| !inbox.has_replayed(filter, start))
        else {
            return Ok(None);
        };
        let replay = replay::plan(
            self.cluster,
            inbox.next_replay_number(),
            filter,
            start,
            windows,
        )?;
        let others = inbox
            .replays()
            .filter(|it| it.filter != *filter)
            .chain(planned.values());
        let (mut cursors, mut ended) = (replay.cursors.len(), 0);
        for it in others {
            *(if it.is_ended() {
                &mut ended
            } else {
                &mut cursors
            }) += it.cursors.len();
        }
        match cursors + ended.saturating_sub(ENDED_CURSORS_MAX) > usize::from(self.replays_max) {
            true => Err(ReasonCode::QuotaExceeded),
            false => Ok(Some(replay)),
        }
    }

    /// The change that ends the stored replays of an UNSUBSCRIBE's filters, if topic memberships may keep their subscriptions.
    pub(super) fn end_of_replays(
        self,
        filters: &[TopicFilter],
        inbox: &Inbox,
    ) -> Option<ReplayChange> {
        let ended = inbox.replays().filter(|it| filters.contains(&it.filter));
        let numbers: Vec<_> = ended.map(|it| it.number).collect();
        let is_needed = !numbers.is_empty() && self.handle.memberships().is_some();
        is_needed.then_some(ReplayChange::End(numbers))
    }

    /// Ends a subscription for an UNSUBSCRIBE. That of a topic membership stays, and only its replay ends.
    pub(super) fn unsubscribe(
        self,
        filter: &TopicFilter,
        rejoins: bool,
        inbox: &mut Inbox,
    ) -> ReasonCode {
        let memberships = self.handle.memberships();
        if memberships.is_none_or(|it| it.qos_of(filter).is_none()) {
            return self.remove(filter, rejoins, inbox);
        }
        inbox.end_replay(filter);
        ReasonCode::NotAuthorized
    }

    /// Inserts subscriptions that need no commit. They get every message once the returned watch is
    /// in effect. Also returns where each begins, or `None` if the node's table is full.
    pub(crate) fn insert_now(
        self,
        subscriptions: &[Subscription],
        inbox: &mut Inbox,
    ) -> Option<(Watch, Vec<StoredSubscription>)> {
        let mut all = Watch::default();
        let watched = subscriptions.iter().map(|subscription| {
            let (watch, begun) = self.watch_now(subscription);
            all = all.and(watch);
            Ok(begun)
        });
        let inserted = self.insert(subscriptions, watched.collect());
        let stored = subscriptions.iter().zip(inserted).map(|(it, inserted)| {
            let inserted = inserted.ok()?;
            let new = to_stored(it, &inserted, Basis::Own);
            inbox.handle_subscribed(&*self.handle.mailbox, &new, inserted.replaced);
            Some(new)
        });
        Some((all, stored.collect::<Option<_>>()?))
    }

    /// Watches a filter without waiting. Also returns the log indexes after which it may begin.
    fn watch_now(self, subscription: &Subscription) -> (Watch, Indexes) {
        // A tail has passed more than it has offered: what it filtered out, and everything before this node's start. A lane may still read those.
        let passed = self
            .cluster
            .subscriptions
            .tail_positions(&subscription.filter)
            .into_iter();
        let passed: Vec<_> = passed
            .map(|(partition, it)| (partition, it.index()))
            .collect();
        let watch = self.cluster.subscriptions.watch([&subscription.filter]);
        let begun = self
            .subscribers
            .positions
            .begun(&subscription.filter, &passed);
        magpie_failpoint::case!(
            "a subscription begins after entries that were never offered",
            begun != self.subscribers.positions.begun(&subscription.filter, &[])
        );
        (watch, begun)
    }

    /// Inserts the subscriptions whose watch has succeeded, as one batch. Each subscription gets a
    /// result, in order.
    pub(super) fn insert(
        self,
        subscriptions: &[Subscription],
        mut watched: Vec<Watched>,
    ) -> Vec<Result<Inserted, ReasonCode>> {
        let mut insertions = Vec::with_capacity(subscriptions.len());
        for (subscription, watched) in subscriptions.iter().zip(&mut watched) {
            if let Ok(passed) = watched {
                insertions.push(self.prepare(subscription, std::mem::take(passed)));
            }
        }
        let mut results = self
            .subscribers
            .insert(self.handle, &insertions)
            .into_iter();
        let filters = subscriptions.iter().map(|it| &it.filter);
        let inserted = filters.zip(watched).map(|(filter, watched)| {
            watched.inspect_err(|_| self.give_up(filter))?;
            let result = results.next().expect("each insertion has a result");
            let inserted = result.inspect_err(|_| self.leave(filter))?;
            if inserted.replaced.is_some() {
                // The existing subscription has its own watch; this one served only as the barrier.
                self.cluster.subscriptions.unwatch(filter);
            }
            Ok(inserted)
        });
        inserted.collect()
    }

    fn prepare(self, subscription: &Subscription, mut passed: Indexes) -> Insertion<'_> {
        let filter = &subscription.filter;
        if !filter.is_shared() && subscription.options.qos > QoS::AtMostOnce {
            // The lanes must be open before the tail can offer anything for this subscription.
            let begun = self.subscribers.positions.begun(filter, &passed);
            let mailbox = &self.handle.mailbox;
            mailbox.with_queue(|queue| queue.open_lanes(&begun, Arc::make_mut(&mut passed)));
        }
        Insertion {
            filter,
            options: subscription.options,
            id: subscription.id,
            at_least: passed,
        }
    }

    /// Returns the result if it takes no waiting, as when there is only a local read of retained messages. Otherwise a task posts it.
    pub(super) fn settle(
        self,
        commit: Option<Record>,
        retained: RetainedRead,
        owed: HashSet<TopicFilter>,
        replays: Vec<Planned>,
        end: Option<ReplayChange>,
    ) -> Option<Settled> {
        let (cluster, client) = (self.cluster.clone(), self.handle.client()?.clone());
        let mut settling = Box::pin(super::settle(
            (cluster, self.memory.clone()),
            client,
            commit,
            retained,
            owed,
            replays,
            end,
        ));
        if let Some(settled) = settling.as_mut().now_or_never() {
            return Some(settled);
        }
        let handle = Arc::clone(self.handle);
        task::spawn(async move {
            // A closed connection needs no result; the commit stays with its session.
            handle.notify(MailboxEvent::Settled(Box::new(settling.await)));
        });
        None
    }

    /// Posts `Settled` once the share groups among these filters have committed the leave.
    pub(super) fn settle_leaving(self, filters: Vec<TopicFilter>) {
        let (shares, handle) = (Arc::clone(self.shares), Arc::clone(self.handle));
        task::spawn(async move {
            shares.left(&filters).await;
            handle.notify(MailboxEvent::Settled(Box::new(Settled::at_once())));
        });
    }

    /// Removes a subscription. With `rejoins`, a later SUBSCRIBE has already joined its share group, so the group is not left.
    pub(crate) fn remove(
        self,
        filter: &TopicFilter,
        rejoins: bool,
        inbox: &mut Inbox,
    ) -> ReasonCode {
        inbox.handle_unsubscribed(filter);
        if !self.subscribers.remove(self.handle, filter) {
            return ReasonCode::NoSubscriptionExisted;
        }
        if rejoins {
            self.cluster.subscriptions.unwatch(filter);
        } else {
            self.leave(filter);
        }
        ReasonCode::Success
    }

    /// Cleans up after a failed watch. A join may still have been committed; it is kept only if the subscription already existed.
    fn give_up(self, filter: &TopicFilter) {
        if filter.is_shared() && !self.subscribers.contains(self.handle, filter) {
            self.shares.leave(self.handle, filter);
        }
    }

    fn leave(self, filter: &TopicFilter) {
        if filter.is_shared() {
            self.shares.leave(self.handle, filter);
        }
        self.cluster.subscriptions.unwatch(filter);
    }
}

/// The stored form of a subscription, which starts at the end of the log entries that it was inserted after.
fn to_stored(subscription: &Subscription, inserted: &Inserted, basis: Basis) -> StoredSubscription {
    let end = |(partition, index): &(PartitionId, u64)| (*partition, Position::end_of(*index));
    StoredSubscription {
        filter: subscription.filter.clone(),
        options: subscription.options,
        id: subscription.id,
        since: inserted.after.iter().map(end).collect(),
        basis,
    }
}

/// [MQTT-3.3.1-9], [MQTT-3.3.1-10], [MQTT-3.3.1-11], [MQTT-3.3.1-6 v3.1.1]; a shared subscription gets none [section 4.8.2].
pub(super) fn wants_retained(subscription: &Subscription) -> bool {
    !subscription.filter.is_shared()
        && match subscription.options.retain_handling {
            RetainHandling::Send => true,
            RetainHandling::SendIfNew => !subscription.replaces,
            RetainHandling::DoNotSend => false,
        }
}
