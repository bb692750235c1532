//! Registers topic filters with the cluster, so that matching messages reach this node, and waits until that has taken effect.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future;
use magpie_cluster::{Cluster, Error, Watch};
use magpie_codec::{ReasonCode, SubscriptionOptions, TopicFilter};
use magpie_inbox::QueueLock;
use magpie_state::{PartitionId, Position, partitions_of, partitions_of_any};
use tracing::debug;

use crate::delivery::positions::Indexes;
use crate::delivery::share_groups::ShareGroups;
use crate::handle::Handle;
use crate::mailbox::{MailboxEvent, Watched};

/// The most share groups that are joined concurrently.
const JOINS_MAX: usize = 64;
/// A connection gets this many subscriptions even if the control group has no memory left, provided
/// that their filters are no longer than this. Their routes take about as much as the connection.
const LIGHT_FILTERS: usize = 16;
const LIGHT_FILTER_BYTES: usize = 256;

/// The longest that an UNSUBSCRIBE waits for the tails to offer earlier messages.
const PASSED_WITHIN: Duration = Duration::from_secs(1);
/// The longest that it then waits for the session to read them from the log. A client with many queued messages would wait in vain.
const READ_WITHIN: Duration = Duration::from_millis(250);
/// How often that read is checked.
const POLL_EVERY: Duration = Duration::from_millis(5);

/// A filter to be watched, and the options of its subscription.
pub(crate) type FilterToWatch = (TopicFilter, SubscriptionOptions);

/// The rounds of one connection that begin together.
#[derive(Default)]
pub(super) struct WatchBatch {
    /// The sequence number of each, and how many of the filters it has.
    pub(super) rounds: Vec<(u32, usize)>,
    pub(super) filters: Vec<FilterToWatch>,
    pub(super) wants_retained: bool,
    /// The number of subscriptions that the connection has already.
    pub(super) subscribed: usize,
}

/// Watches the filters of a batch, and posts the results of each round. If one wants retained messages, it also waits for those in transit to
/// this node, which would otherwise arrive as live messages.
pub(super) async fn watch_all(
    cluster: Cluster,
    shares: Arc<ShareGroups>,
    handle: Arc<Handle>,
    batch: WatchBatch,
) {
    let arrived = async {
        if batch.wants_retained {
            cluster.retained.arrived().await;
        }
    };
    let (watched, ()) = tokio::join!(watch_admitted(&cluster, &shares, &handle, &batch), arrived);
    let (mut watched, mut rest) = (watched.into_iter(), &batch.filters[..]);
    for (number, count) in batch.rounds {
        let (filters, watched) = (&rest[..count], watched.by_ref().take(count).collect());
        rest = &rest[count..];
        let posted = handle
            .mailbox
            .post(MailboxEvent::Watched { number, watched });
        if let Err(MailboxEvent::Watched { watched, .. }) = posted {
            give_back(&cluster, &shares, &handle, filters, &watched);
        }
    }
}

/// Refuses the filters for whose routes there is no memory, and watches the others.
async fn watch_admitted(
    cluster: &Cluster,
    shares: &ShareGroups,
    handle: &Arc<Handle>,
    batch: &WatchBatch,
) -> Vec<Watched> {
    let mut subscribed = batch.subscribed;
    let admit = |(filter, _): &FilterToWatch| {
        let is_light = subscribed < LIGHT_FILTERS && filter.as_str().len() <= LIGHT_FILTER_BYTES;
        let is_admitted = is_light || !cluster.subscriptions.lacks_memory_for(filter);
        subscribed += usize::from(is_admitted);
        is_admitted
    };
    let are_admitted: Vec<_> = batch.filters.iter().map(admit).collect();
    let all = batch.filters.iter().zip(&are_admitted);
    let admitted: Vec<_> = all.filter_map(|(it, is)| is.then_some(it)).collect();
    let mut watched = watch_some(cluster, shares, handle, &admitted)
        .await
        .into_iter();
    let results = are_admitted
        .into_iter()
        .map(|it| it.then(|| watched.next()).flatten());
    results
        .map(|it| it.unwrap_or(Err(ReasonCode::QuotaExceeded)))
        .collect()
}

/// Watches all filters together, so that each partition is queried only once.
async fn watch_some(
    cluster: &Cluster,
    shares: &ShareGroups,
    handle: &Arc<Handle>,
    wanted: &[&FilterToWatch],
) -> Vec<Watched> {
    let filters = || wanted.iter().map(|it| &it.0);
    let watch = cluster.subscriptions.watch(filters());
    let concerned = concerned(cluster, filters());
    let (passed, ()) = tokio::join!(
        cluster.subscriptions.passed(&concerned, watch),
        cluster.subscriptions.routed(watch)
    );
    let passed: BTreeMap<_, _> = concerned.into_iter().zip(passed).collect();
    let indexes_of = |filter: &TopicFilter| -> Option<Indexes> {
        let partitions = partitions_of(filter, cluster.partitions());
        let indexes = partitions.map(|it| Some((it, passed.get(&it).copied()??)));
        indexes.collect()
    };
    let wildcard = filters().find(|it| !it.is_exact()).and_then(indexes_of);
    let watched = |filter: &TopicFilter| {
        if cluster.subscriptions.is_refused(filter) {
            return Err(Error::Refused(
                "the cluster's route table is full".to_owned(),
            ));
        }
        let indexes = if filter.is_exact() {
            indexes_of(filter)
        } else {
            wildcard.clone()
        };
        indexes.ok_or(Error::NotProposed(
            "a partition has no leader with a quorum, or its log does not reach this node in time",
        ))
    };
    let mut outcomes: Vec<_> = filters()
        .map(|it| watched(it).map_err(|error| refusal(&error)))
        .collect();
    let shared: Vec<_> = (0..wanted.len())
        .filter(|at| wanted[*at].0.is_shared() && outcomes[*at].is_ok())
        .collect();
    for some in shared.chunks(JOINS_MAX) {
        let joining = some.iter().map(|at| {
            let (filter, options) = wanted[*at];
            shares.join(handle, filter, *options)
        });
        for (at, joined) in some.iter().zip(future::join_all(joining).await) {
            if let Err(error) = joined {
                outcomes[*at] = Err(refusal(&error));
            }
        }
    }
    for (filter, outcome) in filters().zip(&outcomes) {
        if outcome.is_err() {
            cluster.subscriptions.unwatch(filter);
        }
    }
    outcomes
}

/// Waits until the messages published before UNSUBSCRIBE `number` have reached the client's mailbox: the tail has offered them, and a session that
/// has just resumed has read them from the log. After a timeout, the subscription ends anyway [MQTT-3.10.4-2].
pub(super) async fn pass_all(
    cluster: Cluster,
    handle: Arc<Handle>,
    filters: Vec<TopicFilter>,
    number: u32,
) {
    let concerned = concerned(&cluster, &filters);
    let passed = cluster.subscriptions.passed(&concerned, Watch::default());
    let latency = cluster.members.idle_commit_time();
    if let Ok(passed) = tokio::time::timeout(PASSED_WITHIN + latency, passed).await {
        let ends = concerned.into_iter().zip(passed);
        let ends =
            ends.filter_map(|(partition, index)| Some((partition, Position::end_of(index?))));
        let _ = tokio::time::timeout(READ_WITHIN + latency, read(&handle, ends.collect())).await;
    }
    handle.notify(MailboxEvent::Watched {
        number,
        watched: Vec::new(),
    });
}

/// Waits until the session has read the logs up to these positions, which the tails have already passed.
async fn read(handle: &Handle, ends: Vec<(PartitionId, Position)>) {
    while !handle.mailbox.with_queue(|queue| queue.has_read(&ends)) {
        tokio::time::sleep(POLL_EVERY).await;
    }
}

/// The partitions that hold topics which one of the filters can match.
pub(crate) fn concerned<'a>(
    cluster: &Cluster,
    filters: impl IntoIterator<Item = &'a TopicFilter>,
) -> Vec<PartitionId> {
    partitions_of_any(filters, cluster.partitions())
}

/// Pairs each partition with the end of the log entry that its tail has passed. Fails if a partition did not respond.
pub(crate) fn ends(
    cluster: &Cluster,
    partitions: &[PartitionId],
    passed: Vec<Option<u64>>,
) -> Result<Vec<(PartitionId, Position)>, Error> {
    let end = |(partition, index): (&PartitionId, Option<u64>)| {
        let why = "a partition has no leader with a quorum";
        let index = index.ok_or_else(|| cluster.outages.explain(*partition, why))?;
        Ok((*partition, Position::end_of(index)))
    };
    partitions.iter().zip(passed).map(end).collect()
}

/// Releases the watches and share groups of a closed connection. A persistent session that is subscribed keeps its membership.
pub(super) fn give_back(
    cluster: &Cluster,
    shares: &ShareGroups,
    handle: &Handle,
    filters: &[FilterToWatch],
    watched: &[Watched],
) {
    for ((filter, _), watched) in filters.iter().zip(watched) {
        if filter.is_shared() {
            shares.member_closed_late(handle, filter);
        }
        if watched.is_ok() {
            cluster.subscriptions.unwatch(filter);
        }
    }
}

fn refusal(error: &Error) -> ReasonCode {
    debug!(%error, "subscription refused");
    match error {
        Error::Refused(_) | Error::Full(_) => ReasonCode::QuotaExceeded,
        _ => ReasonCode::UnspecifiedError,
    }
}
