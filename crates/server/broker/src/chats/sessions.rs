//! Brings topic memberships to connections: at CONNECT, and when they change. This is the part that waits for the cluster;
//! `chats::connection::memberships` changes the subscriptions.
//!
//! Both wait for this node's tails after they have read the memberships. So a new subscription gets no message from before its join.
//! Both watch the filters first. A tail without a local replica would otherwise skip messages after the subscription's start, which the stored
//! session would deliver after later ones.

use std::sync::Arc;

use futures::stream::{self, StreamExt as _};
use magpie_access::{Action, Policy, Subject};
use magpie_audit::What;
use magpie_cluster::{Attach, Attached, Cluster, Error, Watch};
use magpie_codec::{QoS, RetainHandling, Text, TopicFilter};
use magpie_session::Eviction;
use magpie_state::partition::StoredSession;
use magpie_state::{Basis, PartitionId, Position, StoredSubscription, TopicMembershipRecord};
use tokio::sync::oneshot;

use crate::chats::auth::{UserMemberships, basis_of};
use crate::delivery::clients::Clients;
use crate::handle::Handle;
use crate::mailbox::{MailboxEvent, MembershipUpdate};
use crate::sessions::Sessions;
use crate::subscribe::{concerned, ends};
use crate::watched_filters::WatchedFilters;

/// The most users whose connections are updated concurrently.
const CONCURRENT_MAX: usize = 256;
/// A CONNECT is refused if the user's memberships change this many times while it stores them.
const ATTEMPTS_MAX: usize = 100;
/// The most attempts to start the memberships that a rule no longer denies.
const STARTS_MAX: usize = 3;

/// Whether a membership allows the Will Message, which the ACL alone does not. A refusal is audited.
pub(crate) async fn allows_will(
    sessions: &Sessions,
    handle: &Handle,
    attach: &Attach,
) -> Result<bool, Error> {
    let (Some(identity), Some(user), Some(stored)) =
        (handle.identity(), &attach.owner, &attach.will)
    else {
        return Ok(false);
    };
    let (memberships, will) = (
        UserMemberships::read(&sessions.cluster, user).await?,
        &stored.will,
    );
    let topic = will.topic.as_str();
    let modes = memberships.modes(
        &sessions.access.policy(),
        &identity.subject,
        Action::Publish,
        topic,
    );
    let is_allowed = modes.contains(will.qos, will.retain);
    if !is_allowed {
        sessions
            .access
            .refused(What::Will, "no rule allows it", handle, Some(topic));
    }
    Ok(is_allowed)
}

/// Reads the memberships of an attached client into its handle, watches their filters, and makes its session match them.
///
/// The attach and the registration come first: every change that this read misses reaches the stored session through the outbox, and the connection through
/// [`update_memberships`].
pub(crate) async fn on_attach(
    sessions: &Sessions,
    handle: &Arc<Handle>,
    attached: &mut Attached,
    watches: &mut WatchedFilters,
) -> Result<(), Error> {
    let cluster = &sessions.cluster;
    let identity = cluster.memberships.are_used().then(|| handle.identity());
    let subject = identity.as_ref().and_then(|it| Some(&it.as_ref()?.subject));
    let user = subject.and_then(|subject| subject.username.as_ref());
    let (Some(subject), Some(user), Some(client)) = (subject, user, handle.client()) else {
        return Ok(());
    };
    let is_persistent = attached.session.is_some() || handle.is_persistent();
    let _startup = sessions.startups.begin();
    let mut registered = None;
    let mut prepared = None;
    if is_persistent {
        let registering = cluster
            .memberships
            .register_session(user, client, attached.epoch);
        // A new session starts all memberships, which seldom change during its registration.
        let preparing = async {
            if attached.session.is_some() {
                return Ok(None);
            }
            let likely = UserMemberships::read(cluster, user).await?;
            let all = Vec::from_iter(likely.subscriptions().map(|(filter, _)| filter.clone()));
            let since = watch_starting(cluster, watches, &likely, &all).await?;
            Ok(Some((likely, since)))
        };
        (registered, prepared) = tokio::try_join!(registering, Box::pin(preparing))?;
    }
    for _ in 0..ATTEMPTS_MAX {
        let memberships = UserMemberships::read_at(cluster, user, registered.take()).await?;
        let policy = sessions.access.policy();
        let stored = attached
            .session
            .as_ref()
            .map_or(&[][..], |it| &it.subscriptions);
        let difference = Difference::between(stored, &memberships, &policy, subject);
        let since = match prepared.take() {
            Some((likely, since)) if likely.has_same_grants(&memberships) => since,
            _ => watch_starting(cluster, watches, &memberships, &difference.starting).await?,
        };
        if is_persistent && !difference.is_empty {
            let all = memberships.subscriptions();
            let record = TopicMembershipRecord::Synchronize {
                client: client.clone(),
                epoch: attached.epoch,
                revision: memberships.revision,
                memberships: all.map(|(filter, qos)| (filter.clone(), qos)).collect(),
                covered: difference.covered.clone(),
                since: since.clone(),
            };
            if !cluster.memberships.synchronize(client, record).await? {
                continue;
            }
            if let Some(session) = &mut attached.session {
                difference.apply_to(session, &memberships, &since);
            }
        }
        handle.set_memberships(Arc::new(memberships));
        return Ok(());
    }
    Err(Error::NotProposed("the user's memberships keep changing"))
}

/// Watches the filters whose subscriptions are `starting`, and returns where they begin.
async fn watch_starting(
    cluster: &Cluster,
    watches: &mut WatchedFilters,
    memberships: &UserMemberships,
    starting: &[TopicFilter],
) -> Result<Vec<(PartitionId, Position)>, Error> {
    watches.add(starting.iter().cloned());
    cluster
        .subscriptions
        .note_memberships(memberships.subscriptions().map(|(filter, _)| filter));
    passed(cluster, &concerned(cluster, starting), watches.watch).await
}

/// How a stored session differs from its user's memberships.
struct Difference {
    is_empty: bool,
    /// The filters whose subscriptions start now: new memberships, and subscriptions that have come to depend on one.
    starting: Vec<TopicFilter>,
    /// The client's own subscriptions that depend on a membership, ordered.
    covered: Vec<TopicFilter>,
    /// The subscriptions that have ended with a membership, ordered.
    ended: Vec<TopicFilter>,
}

impl Difference {
    fn between(
        stored: &[StoredSubscription],
        memberships: &UserMemberships,
        policy: &Policy,
        subject: &Subject,
    ) -> Self {
        let has = |filter: &TopicFilter, qos| {
            let at = stored.binary_search_by(|it| it.filter.cmp(filter));
            at.is_ok_and(|at| stored[at].basis == Basis::Membership(qos))
        };
        let missing = memberships
            .subscriptions()
            .filter(|(filter, qos)| !has(filter, *qos));
        let mut starting: Vec<_> = missing.map(|(filter, _)| filter.clone()).collect();
        let (mut covered, mut ended, mut has_freed) = (Vec::new(), Vec::new(), false);
        for it in stored
            .iter()
            .filter(|it| memberships.qos_of(&it.filter).is_none())
        {
            let basis = basis_of(
                policy,
                subject,
                Some(memberships),
                &it.filter,
                it.granted_qos(),
            );
            match (it.basis, basis) {
                (Basis::Membership(_), _) => ended.push(it.filter.clone()),
                // If a rule denies it, it is suspended instead.
                (Basis::Covered, None) => {
                    covered.push(it.filter.clone());
                    ended.extend((!memberships.covers(&it.filter)).then(|| it.filter.clone()));
                }
                (was, Some(Basis::Covered)) => {
                    covered.push(it.filter.clone());
                    starting.extend((was == Basis::Own).then(|| it.filter.clone()));
                }
                (was, _) => has_freed |= was == Basis::Covered,
            }
        }
        Self {
            is_empty: starting.is_empty() && ended.is_empty() && !has_freed,
            starting,
            covered,
            ended,
        }
    }

    /// Repeats on the loaded session what its partition has done. The connection itself adds the subscriptions of new memberships.
    fn apply_to(
        &self,
        session: &mut StoredSession,
        memberships: &UserMemberships,
        since: &[(PartitionId, Position)],
    ) {
        let stays = |it: &StoredSubscription| self.ended.binary_search(&it.filter).is_err();
        session.subscriptions.retain(stays);
        session.earlier.retain(stays);
        for it in &mut session.subscriptions {
            let is_covered = self.covered.binary_search(&it.filter).is_ok();
            let basis = match memberships.qos_of(&it.filter) {
                Some(qos) => Basis::Membership(qos),
                None if is_covered => Basis::Covered,
                None => Basis::Own,
            };
            match (std::mem::replace(&mut it.basis, basis), basis) {
                (Basis::Own, Basis::Covered) => it.since = since.to_vec(),
                (was, Basis::Membership(qos)) if was != basis => {
                    if it.options.qos == QoS::AtMostOnce {
                        it.since = since.to_vec();
                    }
                    if it.options.qos.min(qos) == QoS::AtMostOnce {
                        it.options.retain_handling = RetainHandling::DoNotSend;
                    }
                    it.options.qos = qos;
                }
                _ => {}
            }
        }
    }
}

/// Updates this node's connections of these users. Signals `updated` if all of them have the current memberships.
pub(crate) async fn update_memberships(
    cluster: Cluster,
    clients: Clients,
    users: Vec<Text>,
    updated: oneshot::Sender<()>,
) {
    let updates = users.iter().filter_map(|user| {
        let handles = clients.registry.of_user(user);
        (!handles.is_empty()).then(|| update_user(&cluster, &clients, user, handles))
    });
    let updates = stream::iter(updates.collect::<Vec<_>>()).buffer_unordered(CONCURRENT_MAX);
    let results: Vec<_> = updates.collect().await;
    if results.iter().all(Option::is_some) {
        // The caller may have stopped waiting.
        let _ = updated.send(());
    }
}

/// Makes one connection start the memberships that a rule no longer denies. If that fails, the client's next connection does.
pub(crate) async fn start_allowed(
    cluster: Cluster,
    clients: Clients,
    user: Text,
    handle: Arc<Handle>,
) {
    for _ in 0..STARTS_MAX {
        let updated = update_user(&cluster, &clients, &user, vec![Arc::clone(&handle)]).await;
        if updated.is_some() || handle.mailbox.is_evicted() {
            return;
        }
    }
    handle.mailbox.evict(Eviction::Busy);
}

/// Returns `None` if the update must be repeated. A closing connection causes that too: it may still report progress past messages of a new
/// membership, which it never received.
async fn update_user(
    cluster: &Cluster,
    clients: &Clients,
    user: &Text,
    handles: Vec<Arc<Handle>>,
) -> Option<()> {
    let memberships = Arc::new(UserMemberships::read(cluster, user).await.ok()?);
    let is_subscribed = |handle: &Arc<Handle>, filter, qos| {
        handle
            .memberships()
            .is_some_and(|it| it.qos_of(filter) == Some(qos))
            && clients.subscribers.contains(handle, filter)
    };
    let starting = memberships
        .subscriptions()
        .filter(|(filter, qos)| !handles.iter().all(|it| is_subscribed(it, filter, *qos)));
    let starting = Vec::from_iter(starting.map(|(filter, _)| filter.clone()));
    let partitions = concerned(cluster, &starting);
    let mut watches = WatchedFilters::new(cluster);
    watches.add(starting);
    passed(cluster, &partitions, watches.watch).await.ok()?;
    let mut replies = Vec::with_capacity(handles.len());
    for handle in handles {
        let (reply_to, reply) = oneshot::channel();
        let update = MembershipUpdate {
            memberships: Arc::clone(&memberships),
            reply_to,
        };
        // A closed mailbox drops the event, and with it the sender.
        handle.notify(MailboxEvent::Memberships(Box::new(update)));
        replies.push(reply);
    }
    let mut watch = Watch::default();
    for reply in replies {
        watch = watch.and(reply.await.ok()?);
    }
    passed(cluster, &partitions, watch).await.ok().map(drop)
}

/// Waits until `watch` is in effect on all nodes, and the tails have passed the current ends of these partitions. Returns those ends.
async fn passed(
    cluster: &Cluster,
    partitions: &[PartitionId],
    watch: Watch,
) -> Result<Vec<(PartitionId, Position)>, Error> {
    if partitions.is_empty() {
        return Ok(Vec::new());
    }
    let (indexes, ()) = tokio::join!(
        cluster.subscriptions.passed(partitions, watch),
        cluster.subscriptions.routed(watch)
    );
    ends(cluster, partitions, indexes)
}
