//! Suspends a persistent session's subscriptions while the ACL denies them, and reactivates them when it allows them again.
//!
//! A subscription is suspended when its connection is closed for the lost permission, or when the session resumes without it. Nothing is queued for
//! it then, and its queued messages are released. It is reactivated when the permission returns during a connection, or when the session resumes with
//! it, and starts at the current end of the log. `magpie_state` calls a suspended subscription "at rest".

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use magpie_access::Policy;
use magpie_audit::What;
use magpie_cluster::{Cluster, Error, Watch};
use magpie_codec::{SubscriptionOptions, TopicFilter};
use magpie_session::Session;
use magpie_state::partition::StoredSession;
use magpie_state::{
    Basis, ClientId, Cursor, Epoch, LossRecord, PartitionId, Position, Record, ShareSession,
    StoredSubscription,
};

use crate::auth::access::Access;
use crate::auth::permissions::Permissions;
use crate::chats::auth::basis_of;
use crate::handle::Handle;
use crate::sessions::Sessions;
use crate::subscribe::ends;

/// The most filters whose start positions are requested concurrently.
const CONCURRENT_MAX: usize = 64;
/// The longest that a CONNECT waits for the count of the messages that it gives up.
const COUNTED_WITHIN: Duration = Duration::from_secs(1);

/// The changes that a closing connection must commit before it detaches.
#[derive(Debug, Default)]
pub(crate) struct SuspensionChanges {
    /// Whether the client has lost a permission while it was connected, and so may lose messages.
    lost_permission: bool,
    /// Subscriptions to suspend.
    suspended: Vec<StoredSubscription>,
    /// Suspended subscriptions to reactivate.
    to_reactivate: Vec<StoredSubscription>,
}

/// Applies the ACL to a resuming session: reactivates the subscriptions that are allowed again, and takes the denied ones out of `session`. Returns
/// those that are suspended, and those that were removed for exceeding the subscription limit.
pub(crate) async fn on_resume(
    sessions: &Sessions,
    handle: &Arc<Handle>,
    client: &ClientId,
    epoch: Epoch,
    session: &mut StoredSession,
    policy: &Policy,
) -> Result<(Vec<StoredSubscription>, Vec<StoredSubscription>), Error> {
    let identity = handle.identity();
    let subject = identity.as_ref().map(|identity| &identity.subject);
    let memberships = handle.memberships();
    let may_subscribe = |it: &StoredSubscription| {
        subject.is_some_and(|subject| {
            basis_of(
                policy,
                subject,
                memberships.as_deref(),
                &it.filter,
                it.granted_qos(),
            )
            .is_some()
        })
    };
    let denied = session
        .subscriptions
        .extract_if(.., |it| !may_subscribe(it));
    let mut denied: Vec<_> = denied.collect();
    let lost = count_queued(&sessions.cluster, session, &denied).await;
    let has_loss = lost != Some(0) || session.subscriptions.iter().any(has_gap);
    if has_loss {
        let record = LossRecord::Resuming {
            client: client.clone(),
            epoch,
        };
        commit(&sessions.cluster, client, record.into()).await?;
        session.has_loss = true;
    }
    let all = &mut session.subscriptions;
    if let Some(first) = denied.first() {
        let why = "no rule allows a stored subscription any more";
        let filter = Some(first.filter.as_str());
        sessions.access.refused(What::Stay, why, handle, filter);
    }
    // Suspended subscriptions do not count against the limit when the client subscribes. To keep them bounded, the excess is removed here.
    let max = usize::try_from(sessions.limits.get().subscriptions_max).unwrap_or(usize::MAX);
    let mut room = max.saturating_sub(all.iter().filter(|it| !it.basis.is_membership()).count());
    let is_excess = |it: &mut StoredSubscription| {
        let was_full = room == 0;
        room = room.saturating_sub(usize::from(!it.basis.is_membership()));
        was_full && !it.basis.is_membership()
    };
    let ended: Vec<_> = denied.extract_if(.., is_excess).collect();
    if !ended.is_empty() {
        let record = Record::Unsubscribe {
            client: client.clone(),
            epoch,
            filters: ended.iter().map(|it| it.filter.clone()).collect(),
            inflight: Vec::new(),
        };
        commit(&sessions.cluster, client, record).await?;
    }
    let mut changed = reactivate(&sessions.cluster, all).await?;
    for reactivated in changed.iter().filter(|it| it.filter.is_shared()) {
        // The subscription left its share group when it was suspended, and must be a member again before CONNACK.
        handle.keep_session(ShareSession {
            client: client.clone(),
            session: session.session,
            epoch,
        });
        let joined = sessions
            .shares
            .join(handle, &reactivated.filter, reactivated.options);
        joined.await?;
    }
    changed.extend(denied.iter_mut().filter_map(suspend));
    commit_all(&sessions.cluster, client, epoch, changed).await?;
    if let Some(lost @ 1..) = lost {
        magpie_metrics::SESSION_MESSAGES_DENIED_TOTAL.increment(lost);
        let record = Record::CountLost {
            client: client.clone(),
            epoch,
            messages: lost,
        };
        commit(&sessions.cluster, client, record).await?;
    }
    Ok((denied, ended))
}

/// Counts the messages that are queued for the `denied` subscriptions of a session. Returns `None` if they cannot be read,
/// which must not keep the client from connecting.
async fn count_queued(
    cluster: &Cluster,
    session: &StoredSession,
    denied: &[StoredSubscription],
) -> Option<u64> {
    if denied.is_empty() {
        return Some(0);
    }
    let given_up = StoredSession {
        subscriptions: denied.to_vec(),
        ..session.clone()
    };
    let within = COUNTED_WITHIN + cluster.members.idle_commit_time();
    let counted = tokio::time::timeout(within, cluster.inspector.waiting(&given_up)).await;
    Some(counted.ok()?.ok()?.messages)
}

/// Determines the changes for a closing connection. Subscriptions that it has started are
/// suspended only if it closes because it `lost_permission`.
pub(crate) fn on_close(
    permissions: &mut Permissions,
    access: &Access,
    session: &Session,
    lost_permission: bool,
) -> SuspensionChanges {
    let mut suspended = denied_memberships(permissions, access, session);
    let mut to_reactivate = permissions.take_suspended();
    to_reactivate.retain(|it| {
        session.subscription(&it.filter).is_none()
            && permissions.may_subscribe(access, &it.filter, it.granted_qos())
    });
    permissions.set_bases(access, &mut to_reactivate);
    if lost_permission {
        for (filter, state) in session.subscriptions() {
            if !permissions.may_subscribe(access, filter, state.options.qos) {
                let mut denied = StoredSubscription {
                    filter: filter.clone(),
                    options: state.options,
                    id: state.id,
                    since: Vec::new(),
                    basis: Basis::Own,
                };
                suspended.extend(suspend(&mut denied));
            }
        }
    }
    SuspensionChanges {
        lost_permission,
        suspended,
        to_reactivate,
    }
}

/// Suspends the memberships that a rule has kept the connection from starting. The stored session
/// got them without a check, so it would queue their messages, and be named in their push events.
fn denied_memberships(
    permissions: &mut Permissions,
    access: &Access,
    session: &Session,
) -> Vec<StoredSubscription> {
    let memberships = permissions.memberships().cloned();
    let mut suspended = Vec::new();
    for (filter, qos) in memberships.iter().flat_map(|it| it.subscriptions()) {
        if session.subscription(filter).is_none()
            && !permissions.is_suspended(filter)
            && !permissions.may_subscribe(access, filter, qos)
        {
            suspended.extend(suspend(&mut StoredSubscription {
                filter: filter.clone(),
                options: SubscriptionOptions {
                    qos,
                    ..SubscriptionOptions::default()
                },
                id: None,
                since: Vec::new(),
                basis: Basis::Membership(qos),
            }));
        }
    }
    suspended
}

impl SuspensionChanges {
    pub(crate) const fn is_empty(&self) -> bool {
        self.suspended.is_empty() && self.to_reactivate.is_empty()
    }

    /// The shared subscriptions among those to suspend, whose groups the session leaves.
    pub(crate) fn left(&self) -> impl Iterator<Item = &TopicFilter> {
        let filters = self.suspended.iter().map(|it| &it.filter);
        filters.filter(|it| it.is_shared())
    }

    /// Commits the changes. Call it before the detach, while `epoch` is still valid.
    /// `cursors` are the connection's final progress.
    pub(crate) async fn commit(
        mut self,
        cluster: &Cluster,
        client: &ClientId,
        epoch: Epoch,
        cursors: &[Cursor],
    ) -> Result<(), Error> {
        let has_gap = self.to_reactivate.iter().any(has_gap);
        let may_lose = self.lost_permission && !self.suspended.is_empty();
        if has_gap || may_lose {
            let flagging = flag_loss(cluster, client, epoch, cursors, &self.suspended, has_gap);
            Box::pin(flagging).await?;
        }
        commit_all(cluster, client, epoch, self.suspended).await?;
        let reactivated = reactivate(cluster, &mut self.to_reactivate).await?;
        commit_all(cluster, client, epoch, reactivated).await
    }
}

/// Flags the session of a closing connection if messages are queued for the subscriptions that it
/// is about to suspend, or if it reactivates one that [has a gap](has_gap).
async fn flag_loss(
    cluster: &Cluster,
    client: &ClientId,
    epoch: Epoch,
    cursors: &[Cursor],
    suspended: &[StoredSubscription],
    has_gap: bool,
) -> Result<(), Error> {
    let stored = cluster.inspector.session_as_known(client).await?;
    let is_own = |it: &StoredSession| it.attached.is_some_and(|(of, _)| of == epoch);
    let Some(mut session) = stored.map(|it| *it).filter(is_own) else {
        return Ok(());
    };
    if has_gap {
        let record = LossRecord::Session {
            client: client.clone(),
            session: session.session,
        };
        return commit(cluster, client, record.into()).await;
    }
    // The stored cursors lag, and would make the last deliveries look lost.
    session.merge_cursors(cursors);
    let queued = &cluster.queued;
    match queued.loss_by_suspension(client, session, suspended).await {
        Some(record) => commit(cluster, client, record).await,
        None => Ok(()),
    }
}

/// Whether a subscription that is reactivated now may have missed messages. No partition knows
/// whether any were published meanwhile. A shared subscription has left them to its group.
fn has_gap(subscription: &StoredSubscription) -> bool {
    subscription.suspended_qos().is_some() && !subscription.filter.is_shared()
}

/// Suspends a subscription, and returns a copy if that changed it.
fn suspend(subscription: &mut StoredSubscription) -> Option<StoredSubscription> {
    let options = subscription.options;
    subscription.suspend();
    (subscription.options != options).then(|| subscription.clone())
}

/// Reactivates the suspended ones among `subscriptions`, and returns copies of them.
async fn reactivate(
    cluster: &Cluster,
    subscriptions: &mut [StoredSubscription],
) -> Result<Vec<StoredSubscription>, Error> {
    let suspended = subscriptions.iter_mut();
    let mut suspended: Vec<_> = suspended
        .filter(|it| it.suspended_qos().is_some())
        .collect();
    let mut reactivated = Vec::new();
    for some in suspended.chunks_mut(CONCURRENT_MAX) {
        let since =
            try_join_all(some.iter().map(|it| current_positions(cluster, &it.filter))).await?;
        for (subscription, since) in some.iter_mut().zip(since) {
            subscription.resume(since);
            reactivated.push((**subscription).clone());
        }
    }
    Ok(reactivated)
}

/// The positions at which a subscription to `filter` starts if it is created now.
pub(crate) async fn current_positions(
    cluster: &Cluster,
    filter: &TopicFilter,
) -> Result<Vec<(PartitionId, Position)>, Error> {
    let partitions = cluster.partitions_of(filter);
    let passed = cluster
        .subscriptions
        .passed(&partitions, Watch::default())
        .await;
    ends(cluster, &partitions, passed)
}

async fn commit_all(
    cluster: &Cluster,
    client: &ClientId,
    epoch: Epoch,
    subscriptions: Vec<StoredSubscription>,
) -> Result<(), Error> {
    if subscriptions.is_empty() {
        return Ok(());
    }
    let record = Record::Subscribe {
        client: client.clone(),
        epoch,
        subscriptions,
    };
    commit(cluster, client, record).await
}

async fn commit(cluster: &Cluster, client: &ClientId, record: Record) -> Result<(), Error> {
    if cluster.sessions.commit(client, record).await? {
        Ok(())
    } else {
        Err(Error::Unknown("a newer connection of the client took over"))
    }
}
