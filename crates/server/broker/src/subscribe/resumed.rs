//! Activates the subscriptions of a resumed session on this node.
//!
//! Direct messages need them before CONNACK. The logs keep their messages, so that side completes in the background.

use std::sync::Arc;

use futures::future;
use magpie_cluster::{Cluster, Watch};
use magpie_session::{Eviction, Session, Subscription};
use magpie_state::Position;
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

async fn offer(
    cluster: Cluster,
    shares: Arc<ShareGroups>,
    handle: Arc<Handle>,
    filters: Vec<FilterToWatch>,
    watch: Watch,
) {
    let plain = filters.iter().map(|(filter, _)| filter);
    let concerned = concerned(&cluster, plain.filter(|filter| !filter.is_shared()));
    let offered = async {
        loop {
            let passed = cluster.subscriptions.passed(&concerned, watch).await;
            let passed: Option<Vec<u64>> = passed.into_iter().collect();
            match passed {
                Some(passed) => break passed,
                None if handle.mailbox.is_closed() => break Vec::new(),
                None => Backoff::Background.pause().await,
            }
        }
    };
    let shared = filters.iter().filter(|(filter, _)| filter.is_shared());
    let joined = shared.map(async |(filter, options)| {
        while shares.join(&handle, filter, *options).await.is_err() && !handle.mailbox.is_closed() {
            Backoff::Background.pause().await;
        }
        filter.clone()
    });
    let (offered, joined) = tokio::join!(offered, future::join_all(joined));
    let offered = concerned.into_iter().zip(offered);
    let resumed = Box::new(Resumed {
        offered: offered
            .map(|(partition, index)| (partition, Position::end_of(index)))
            .collect(),
        joined,
    });
    if let Err(MailboxEvent::Resumed(resumed)) = handle.mailbox.post(MailboxEvent::Resumed(resumed))
    {
        for filter in &resumed.joined {
            shares.member_closed_late(&handle, filter);
        }
    }
}
