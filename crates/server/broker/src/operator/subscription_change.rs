//! Adds, changes and removes subscriptions of a user's sessions, on behalf of the HTTP API.
//!
//! For a connected client, the change goes through its connection, in order with its own SUBSCRIBE packets. An offline session is changed in its
//! partition: messages are queued from then on, and its next connection finds an ordinary subscription.

use std::collections::BTreeMap;
use std::time::Duration;

use magpie_access::{Action, Modes, Subject};
use magpie_cluster::Error;
use magpie_codec::{QoS, ReasonCode, RetainHandling, Text, TopicFilter};
use magpie_session::{SubscriptionChange, queue_group};
use magpie_state::partition::StoredSession;
use magpie_state::{Basis, ClientId, NodeId, Record, StoredSubscription, any_covering};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::mailbox::{MailboxEvent, Outcome};
use crate::operator::clients;
use crate::registry::Registry;
use crate::sessions::{Sessions, suspension};

/// A connection that does not respond within this time is omitted from the result.
const ANSWERED_WITHIN: Duration = Duration::from_secs(2);

/// The result of changing a subscription of a session that was expected to be offline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Away {
    /// The session was offline, and this is the outcome.
    Settled(Outcome),
    /// The session is connected to this node.
    Connected(NodeId),
    /// The user has no such session.
    Gone,
    /// The session changed in the meantime; retry.
    Moved,
}

/// Changes a subscription of a user's connected clients, or of the client `only`. The result omits clients that are closing or do not respond.
pub(crate) async fn connected(
    registry: &Registry,
    username: &str,
    only: Option<&ClientId>,
    change: &SubscriptionChange,
) -> Vec<(ClientId, Outcome)> {
    let handles = match only {
        Some(client) => registry.of(client).into_vec(),
        None => registry.of_username(username),
    };
    let filters = filters_of(change);
    let mut asked = Vec::new();
    for handle in &handles {
        let (Some(client), true) = (handle.client(), clients::is_of(handle, username)) else {
            continue;
        };
        for filter in &filters {
            let (reply_to, reply) = oneshot::channel();
            let (filter, wanted) = (filter.clone(), change.wanted);
            let change = Box::new((SubscriptionChange { filter, wanted }, reply_to));
            // For a closed connection, the sender is dropped and no outcome arrives.
            handle.notify(MailboxEvent::ChangeSubscription(change));
            asked.push((client.clone(), reply));
        }
    }
    let deadline = Instant::now() + ANSWERED_WITHIN;
    let mut outcomes: BTreeMap<ClientId, Option<Outcome>> = BTreeMap::new();
    for (client, reply) in asked {
        let reply = tokio::time::timeout_at(deadline, reply).await;
        let outcome = reply.ok().and_then(Result::ok);
        // A client can have two filters, and two connections during a takeover. The change counts only if all have responded.
        let all = outcomes.entry(client).or_insert(outcome);
        *all = all.zip(outcome).map(|(all, one)| Ok(all? | one?));
    }
    let outcomes = outcomes.into_iter();
    outcomes
        .filter_map(|(client, outcome)| Some((client, outcome?)))
        .collect()
}

/// The subscriptions that a change concerns. The end of a `$queue/` filter includes its share group.
fn filters_of(change: &SubscriptionChange) -> Vec<TopicFilter> {
    let group = queue_group(&change.filter).filter(|_| change.wanted.is_none());
    [change.filter.clone()].into_iter().chain(group).collect()
}

/// Changes a subscription of an offline session. A share group finds by itself that an offline
/// member is no longer subscribed, and removes it.
///
/// # Errors
/// As [`Sessions::commit`](magpie_cluster::Sessions::commit).
pub(crate) async fn away(
    sessions: &Sessions,
    username: &str,
    client: &ClientId,
    change: &SubscriptionChange,
) -> Result<Away, Error> {
    let Some(session) = sessions.cluster.inspector.session(client).await? else {
        return Ok(Away::Gone);
    };
    if session.owner.as_deref() != Some(username) {
        return Ok(Away::Gone);
    }
    if let Some((_, holder)) = session.attached {
        return Ok(Away::Connected(holder.node));
    }
    let (subscriptions, ended) = match change.wanted {
        None => {
            let filters = filters_of(change);
            let all = session.subscriptions.iter();
            let known = Vec::from_iter(all.filter(|it| filters.contains(&it.filter)));
            if known.is_empty() {
                return Ok(Away::Settled(Ok(false)));
            }
            if known.iter().any(|it| it.basis.is_membership()) {
                return Ok(Away::Settled(Err(ReasonCode::NotAuthorized)));
            }
            (Vec::new(), filters)
        }
        Some(_) => match wanted(sessions, username, client, &session, change) {
            Err(reason) => return Ok(Away::Settled(Err(reason))),
            Ok(None) => return Ok(Away::Settled(Ok(false))),
            Ok(Some(mut subscription)) => {
                subscription.since =
                    suspension::current_positions(&sessions.cluster, &subscription.filter).await?;
                (vec![subscription], Vec::new())
            }
        },
    };
    let record = Record::SubscribeOffline {
        client: client.clone(),
        session: session.session,
        subscriptions,
        ended,
    };
    match sessions.cluster.sessions.commit(client, record).await {
        Ok(true) => Ok(Away::Settled(Ok(true))),
        Ok(false) => Ok(Away::Moved),
        Err(Error::Full(_)) => Ok(Away::Settled(Err(ReasonCode::QuotaExceeded))),
        Err(error) => Err(error),
    }
}

/// Builds the subscription to store, without its start positions; `None` if it already exists as requested.
fn wanted(
    sessions: &Sessions,
    username: &str,
    client: &ClientId,
    session: &StoredSession,
    change: &SubscriptionChange,
) -> Result<Option<StoredSubscription>, ReasonCode> {
    let filter = &change.filter;
    let wanted = change.wanted.unwrap_or_default();
    let known = session.subscriptions.iter().find(|it| it.filter == *filter);
    let mut present = known.cloned();
    let is_suspended = known.is_some_and(|it| it.suspended_qos().is_some());
    if let (Some(present), true) = (&mut present, is_suspended) {
        // A suspended subscription restarts with its earlier options.
        present.resume(Vec::new());
    }
    if !sessions.limits.get().admits_levels(filter.filter()) {
        return Err(ReasonCode::TopicFilterInvalid);
    }
    let policy = sessions.access.policy();
    let is_membership = |it: &StoredSubscription| it.basis.is_membership();
    let mut basis = Basis::Own;
    if let Ok(name) = Text::try_from(username) {
        let mut subject = Subject::user(name, client.0.clone());
        subject.is_superuser = policy.user(username).is_some_and(|user| user.is_superuser);
        let all = &session.subscriptions;
        if !policy.may_subscribe(&subject, filter.filter())
            && any_covering(all, |it| it.filter.as_str(), filter.as_str(), is_membership)
            && policy.undenied(&subject, Action::Subscribe, filter.as_str()) == Modes::ALL
        {
            basis = Basis::Covered;
        } else if policy.never_lets_subscribe(&subject, filter.filter()) {
            return Err(ReasonCode::NotAuthorized);
        }
    }
    let present = present.as_ref();
    if !is_suspended && present.is_some_and(|it| wanted.is_met_by(it.options)) {
        return Ok(None);
    }
    let max = usize::try_from(sessions.limits.get().subscriptions_max).unwrap_or(usize::MAX);
    let counted = session.subscriptions.iter().filter(|it| !is_membership(it));
    if known.is_none() && counted.count() >= max {
        return Err(ReasonCode::QuotaExceeded);
    }
    let mut options = wanted.options(present.map(|it| it.options));
    options.retain_handling = match present {
        // As with Retain Handling 1, an existing subscription keeps its record of whether retained messages are still to be delivered.
        Some(present) => present.options.retain_handling,
        None => RetainHandling::SendIfNew,
    };
    if options.qos == QoS::AtMostOnce {
        // At QoS 0, any other value marks a subscription as suspended. So it gets no retained messages.
        options.retain_handling = RetainHandling::DoNotSend;
    }
    Ok(Some(StoredSubscription {
        filter: filter.clone(),
        options,
        id: present.and_then(|it| it.id),
        since: Vec::new(),
        basis,
    }))
}
