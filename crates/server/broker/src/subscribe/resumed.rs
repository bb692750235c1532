//! Activates the subscriptions of a resumed session on this node.
//!
//! Direct messages need them before CONNACK. The logs keep their messages, so that side completes in the background.

use std::sync::Arc;

use futures::future;
use magpie_cluster::{Cluster, Error, Watch};
use magpie_session::{Eviction, Session, Subscription};
use magpie_state::{PartitionId, Position};
use magpie_task::Backoff;
use tracing::debug;

use super::SubscribeContext;
use super::watch::{FilterToWatch, concerned};
use crate::delivery::share_groups::ShareGroups;
use crate::handle::Handle;
use crate::mailbox::{MailboxEvent, Resumed};
use crate::task;
use crate::watched_filters::WatchedFilters;

impl Resumed {
    /// Leaves the joined groups, because the connection has closed.
    pub(crate) fn undo(self, context: SubscribeContext<'_>) {
        for filter in &self.joined {
            context.shares.member_closed_late(context.handle, filter);
        }
    }

    /// Leaves the groups of subscriptions that were ended meanwhile.
    pub(crate) fn settle(&self, context: SubscribeContext<'_>, session: &Session) {
        for filter in &self.joined {
            if session.subscription(filter).is_none() {
                context.shares.leave(context.handle, filter);
            }
        }
    }
}

/// Inserts the subscriptions of a resumed session. A `Resumed` event follows when the tails offer all their messages.
pub(crate) fn resume(
    context: SubscribeContext<'_>,
    session: &Session,
    watches: &mut WatchedFilters,
) {
    let subscriptions: Vec<_> = session
        .subscriptions()
        .filter(|(filter, _)| watches.filters.remove(*filter))
        .map(|(filter, state)| Subscription {
            filter: filter.clone(),
            options: state.options,
            id: state.id,
            replaces: false,
            from: None,
        })
        .collect();
    let inserted = context.insert(
        &subscriptions,
        vec![Ok(Arc::default()); subscriptions.len()],
    );
    let mut filters = Vec::with_capacity(subscriptions.len());
    for (subscription, inserted) in subscriptions.into_iter().zip(inserted) {
        let filter = subscription.filter;
        // `insert` has released the watch of a subscription that failed.
        if let Err(reason) = inserted {
            debug!(?reason, %filter, "stored subscription does not fit into the subscription table");
            // Messages that are not offered would count as done. They stay queued until a connection can insert all subscriptions.
            return context.handle.mailbox.evict(Eviction::QuotaExceeded);
        }
        filters.push((filter, subscription.options));
    }
    task::spawn(offer(
        context.cluster.clone(),
        Arc::clone(context.shares),
        Arc::clone(context.handle),
        filters,
        watches.watch,
    ));
}

/// Activates the subscriptions in the available partitions, and in the others when they return.
async fn offer(
    cluster: Cluster,
    shares: Arc<ShareGroups>,
    handle: Arc<Handle>,
    filters: Vec<FilterToWatch>,
    watch: Watch,
) {
    let (mut shared, plain): (Vec<_>, Vec<_>) =
        filters.into_iter().partition(|it| it.0.is_shared());
    let mut partitions = concerned(&cluster, plain.iter().map(|it| &it.0));
    drop(plain);
    loop {
        let recoveries = cluster.outages.recoveries();
        let joins = shared.iter().map(|it| join(&shares, &handle, it));
        let (offered, are_complete) = tokio::join!(
            offered(&cluster, &handle, &partitions, watch),
            future::join_all(joins)
        );
        partitions.retain(|it| offered.binary_search_by_key(it, |it| it.0).is_err());
        let resumed = Box::new(Resumed {
            offered,
            unavailable: partitions.clone(),
            joined: shared.iter().map(|it| it.0.clone()).collect(),
        });
        if let Err(MailboxEvent::Resumed(resumed)) =
            handle.mailbox.post(MailboxEvent::Resumed(resumed))
        {
            for filter in &resumed.joined {
                shares.member_closed_late(&handle, filter);
            }
            return;
        }
        let mut are_complete = are_complete.into_iter();
        shared.retain(|_| are_complete.next() == Some(false));
        if partitions.is_empty() && shared.is_empty() {
            return;
        }
        magpie_failpoint::case!("a session resumes without a partition");
        if !until_recovery(&cluster, &handle, recoveries).await {
            return;
        }
    }
}

/// For each available one of the ascending `partitions`, the position above which its tail offers everything.
async fn offered(
    cluster: &Cluster,
    handle: &Handle,
    partitions: &[PartitionId],
    watch: Watch,
) -> Vec<(PartitionId, Position)> {
    loop {
        let passed = cluster.subscriptions.passed(partitions, watch).await;
        let all = || partitions.iter().copied().zip(&passed);
        let is_complete = all().all(|(of, index)| index.is_some() || cluster.outages.contains(of));
        if is_complete || handle.mailbox.is_closed() {
            let ends = all().filter_map(|(of, index)| Some((of, Position::end_of((*index)?))));
            return ends.collect();
        }
        Backoff::Background.pause().await;
    }
}

/// Joins a share group in the available partitions. Returns false if some are unavailable.
async fn join(
    shares: &ShareGroups,
    handle: &Arc<Handle>,
    (filter, options): &FilterToWatch,
) -> bool {
    loop {
        match shares.join(handle, filter, *options).await {
            Err(Error::Unavailable(_)) => return false,
            Err(_) if !handle.mailbox.is_closed() => Backoff::Background.pause().await,
            Ok(()) | Err(_) => return true,
        }
    }
}

/// Returns false if the connection closes first, or the node stops.
async fn until_recovery(cluster: &Cluster, handle: &Handle, seen: u64) -> bool {
    while !handle.mailbox.is_closed() {
        let recovery = cluster.outages.until_recovery(seen);
        if let Ok(has_recovered) = tokio::time::timeout(Backoff::Rare.first(), recovery).await {
            return has_recovered && !handle.mailbox.is_closed();
        }
    }
    false
}
