//! Operator queries that search many sessions or retained messages, served from the local replicas.
//!
//! Sessions are indexed by Client Identifier and by user; any other search scans the whole partition. A scan runs on a blocking thread and in pages,
//! because a partition cannot apply entries while its state is being read.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use magpie_codec::{QoS, TopicName};
use magpie_partitions::interface::group_ids::group_of;
use magpie_partitions::replica_task::Partition;
use magpie_state::partition::{PartitionState, SessionSummary, StoredSession};
use magpie_state::{ClientId, NodeId, PartitionId, partition_of};

use super::inspect::Inspector;
use crate::Error;

/// Session summaries read per page.
const SUMMARIES: usize = 4096;
/// Full sessions, or retained messages, read per page.
const SESSIONS: usize = 128;

/// A subscription of an offline session. Ordered by client, then by filter.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct OfflineSubscription {
    /// Client Identifier of the session.
    pub client: ClientId,
    /// The Topic Filter, including any share name.
    pub filter: String,
    /// The subscription's maximum QoS.
    pub qos: QoS,
}

impl Inspector {
    /// Groups the partitions by the node to query for their sessions: this node if its replica has caught up, otherwise the leader. `None`
    /// holds the partitions that are unavailable, or have no known leader.
    pub fn session_holders(&self) -> Vec<(Option<NodeId>, Vec<PartitionId>)> {
        let mut holders: BTreeMap<Option<NodeId>, Vec<PartitionId>> = BTreeMap::new();
        for partition in self.partitions.all() {
            let holder = match self.partitions.groups.current(partition) {
                _ if self.partitions.outages().contains(partition) => None,
                Some(_) => Some(self.partitions.local.node),
                None => self.partitions.leaders.leader(group_of(partition)),
            };
            holders.entry(holder).or_default().push(partition);
        }
        holders.into_iter().collect()
    }

    /// Lists up to `limit` sessions of a user after `after` in these partitions, ordered by Client Identifier.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if one of the partitions has no local replica, or it may be stale.
    pub fn owned_sessions<'a>(
        &'a self,
        partitions: &'a [PartitionId],
        owner: &'a str,
        after: Option<&'a ClientId>,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<SessionSummary>, Error>> {
        Box::pin(async move {
            let (owner, after) = (owner.to_owned(), after.cloned());
            let found = self.scan(partitions, move |_, group| {
                owned(group, &owner, after.clone(), limit)
            });
            let mut found = found.await?;
            found.sort_unstable_by(|a, b| a.client.cmp(&b.client));
            found.truncate(limit);
            Ok(found)
        })
    }

    /// Lists the topics of the retained messages that a user has published in these partitions. The scan of each partition stops once it
    /// has found `limit`, and may return a few more.
    ///
    /// # Errors
    /// As [`owned_sessions`](Self::owned_sessions).
    pub fn owned_retained<'a>(
        &'a self,
        partitions: &'a [PartitionId],
        owner: &'a str,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<TopicName>, Error>> {
        Box::pin(async move {
            let owner = owner.to_owned();
            let found = self.scan(partitions, move |_, group| {
                let (mut found, mut after) = (Vec::new(), None);
                while found.len() < limit {
                    let (some, next) = group.with_state(|state| {
                        state.retained().owned(&owner, after.as_ref(), SESSIONS)
                    });
                    found.extend(some);
                    after = next;
                    if after.is_none() {
                        break;
                    }
                }
                found
            });
            found.await
        })
    }

    /// Lists up to `limit` subscriptions of offline sessions in these partitions, after `after`, for which QoS 1 and 2 messages to `topic`
    /// are queued.
    ///
    /// # Errors
    /// As [`owned_sessions`](Self::owned_sessions).
    pub fn away_receivers<'a>(
        &'a self,
        partitions: &'a [PartitionId],
        topic: &'a TopicName,
        after: Option<(ClientId, String)>,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<OfflineSubscription>, Error>> {
        Box::pin(async move {
            let of_topic = partition_of(topic.as_str(), self.partitions.count());
            let topic = topic.clone();
            let found = self.scan(partitions, move |partition, group| {
                let mut page = Page::new(after.as_ref(), limit);
                away(group, &topic, &mut page);
                if partition == of_topic {
                    page.add(group.with_state(|state| away_in_groups(state, &topic)));
                }
                page.finish()
            });
            let mut page = Page::new(None, limit);
            page.add(found.await?);
            Ok(page.finish())
        })
    }

    /// Applies `look` to at most `limit` sessions in these partitions that can have queued messages, of their own or in a share group. It
    /// selects those that are connected to the nodes `connected_to`, or the offline ones if that is empty. The flag is false if there may be more,
    /// or if a replica may be stale.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if one of the partitions has no local replica.
    pub fn map_stored_sessions<'a, T: Send + 'static>(
        &'a self,
        partitions: &'a [PartitionId],
        connected_to: Vec<NodeId>,
        limit: usize,
        look: impl Fn(ClientId, StoredSession) -> T + Send + 'static,
    ) -> BoxFuture<'a, Result<(Vec<T>, bool), Error>> {
        Box::pin(async move {
            let share = limit / partitions.len().max(1);
            let is_fresh = self.catch_up(partitions).await.is_ok();
            let found = self.scan_as_known(partitions, move |_, group| {
                let mut sessions = stored_sessions(group, &connected_to);
                let some = sessions.by_ref().take(share);
                let some: Vec<T> = some.map(|(client, it)| look(client, it)).collect();
                vec![(some, sessions.next().is_none())]
            });
            let found = found.await?;
            let is_all = is_fresh && found.iter().all(|(_, is_all)| *is_all);
            let found = found.into_iter().flat_map(|(some, _)| some);
            Ok((found.collect(), is_all))
        })
    }

    /// Scans the partitions in turn, once they have every change from before this call.
    async fn scan<T: Send + 'static>(
        &self,
        partitions: &[PartitionId],
        look: impl Fn(PartitionId, &Partition) -> Vec<T> + Send + 'static,
    ) -> Result<Vec<T>, Error> {
        self.catch_up(partitions).await?;
        self.scan_as_known(partitions, look).await
    }

    async fn scan_as_known<T: Send + 'static>(
        &self,
        partitions: &[PartitionId],
        look: impl Fn(PartitionId, &Partition) -> Vec<T> + Send + 'static,
    ) -> Result<Vec<T>, Error> {
        let groups = partitions.iter();
        let groups = groups.map(|it| Some((*it, self.partitions.groups.partition(*it)?)));
        let groups: Vec<_> = Option::from_iter(groups).ok_or(Error::NotProposed(
            "cannot read the sessions of a partition",
        ))?;
        let looking = magpie_task::spawn_blocking(move || {
            let looked = groups.iter();
            Vec::from_iter(looked.flat_map(|(partition, group)| look(*partition, group)))
        });
        looking.await.map_err(|_| Error::Stopping)
    }

    /// Waits until the local replicas of these partitions have every change from before this call.
    pub(super) async fn catch_up(&self, partitions: &[PartitionId]) -> Result<(), Error> {
        let waits = partitions.iter().map(async |partition| {
            let index = self.partitions.current_index(*partition).await?;
            match self.partitions.groups.current(*partition) {
                Some(group) => self.partitions.await_applied(&group, index).await,
                None => Ok(()),
            }
        });
        futures::future::try_join_all(waits).await.map(drop)
    }
}

fn owned(
    group: &Partition,
    owner: &str,
    mut after: Option<ClientId>,
    limit: usize,
) -> Vec<SessionSummary> {
    let few = group.with_state(|it| SessionSummary::of_user(it.sessions(), owner, SUMMARIES));
    if let Some(mut few) = few {
        few.retain(|it| Some(&it.client) > after.as_ref());
        return few;
    }
    let mut found = Vec::new();
    while found.len() < limit {
        let some = group.with_state(|state| state.sessions().after(after.as_ref(), SUMMARIES));
        let is_last = some.len() < SUMMARIES;
        after = some.last().map(|last| last.client.clone());
        let is_owned = |it: &SessionSummary| it.owner.as_deref() == Some(owner);
        found.extend(some.into_iter().filter(is_owned));
        if is_last {
            break;
        }
    }
    found
}

/// Collects the first `limit` subscriptions after a cursor, in bounded memory.
struct Page<'a> {
    after: Option<&'a (ClientId, String)>,
    limit: usize,
    found: Vec<OfflineSubscription>,
}

impl<'a> Page<'a> {
    const fn new(after: Option<&'a (ClientId, String)>, limit: usize) -> Self {
        Self {
            after,
            limit,
            found: Vec::new(),
        }
    }

    fn add(&mut self, receivers: impl IntoIterator<Item = OfflineSubscription>) {
        let after = self.after;
        let is_behind = |it: &OfflineSubscription| {
            after.is_none_or(|(client, filter)| (&it.client, &it.filter) > (client, filter))
        };
        self.found.extend(receivers.into_iter().filter(is_behind));
        if self.found.len() > self.limit + SUMMARIES {
            self.cut();
        }
    }

    fn cut(&mut self) {
        self.found.sort_unstable();
        self.found.truncate(self.limit);
    }

    fn finish(mut self) -> Vec<OfflineSubscription> {
        self.cut();
        self.found
    }
}

fn away(group: &Partition, topic: &TopicName, page: &mut Page<'_>) {
    // Avoids the scan in the common case: most topics have no subscriber in most partitions.
    if !group.with_state(|state| state.sessions().queues(topic)) {
        return;
    }
    for (client, session) in away_sessions(group) {
        let matching = session.subscriptions.into_iter().filter(|it| {
            let waits = it.options.qos > QoS::AtMostOnce && !it.filter.is_shared();
            waits && it.filter.matches(topic)
        });
        page.add(matching.map(|it| OfflineSubscription {
            client: client.clone(),
            filter: it.filter.to_string(),
            qos: it.options.qos,
        }));
    }
}

/// Iterates over the sessions of [`Inspector::map_stored_sessions`], reading a page at a time.
fn stored_sessions(
    group: &Partition,
    connected_to: &[NodeId],
) -> impl Iterator<Item = (ClientId, StoredSession)> {
    let mut after = None;
    let pages = std::iter::from_fn(move || {
        let page = group.with_state(|state| state.sessions().after(after.as_ref(), SUMMARIES));
        after = Some(page.last()?.client.clone());
        Some(page)
    });
    pages.flatten().filter_map(move |summary| {
        let is_selected = match summary.attached {
            Some((_, holder)) => connected_to.contains(&holder.node),
            None => connected_to.is_empty(),
        };
        if !is_selected || summary.subscriptions == 0 {
            return None;
        }
        let session = group.with_state(|state| state.sessions().get(&summary.client))?;
        let is_member = session.subscriptions.iter().any(|it| it.filter.is_shared());
        let queues = is_member || session.queueing().next().is_some();
        queues.then_some((summary.client, session))
    })
}

/// Iterates over the offline sessions that queue messages themselves, reading a page at a time.
fn away_sessions(group: &Partition) -> impl Iterator<Item = (ClientId, StoredSession)> {
    let mut next = Some(0);
    let pieces = std::iter::from_fn(move || {
        let from = next?;
        let (sessions, more) = group.with_state(|state| state.sessions().offline(from, SESSIONS));
        next = more;
        Some(sessions)
    });
    pieces.flatten().filter(|(_, it)| it.attached.is_none())
}

/// The offline members of the share groups that match `topic`. A group's messages are queued for them too.
fn away_in_groups(state: &PartitionState, topic: &TopicName) -> Vec<OfflineSubscription> {
    let groups = state.share_groups().matching(topic).into_iter();
    let members = groups.flat_map(|group| group.members().map(move |member| (group, member)));
    let away = members.filter(|(_, member)| member.at().is_none());
    let receivers = away.filter_map(|(group, member)| {
        Some(OfflineSubscription {
            client: member.session()?.client.clone(),
            filter: group.filter().to_string(),
            qos: member.qos(),
        })
    });
    receivers.collect()
}
