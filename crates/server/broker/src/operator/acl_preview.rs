//! Previews a policy change: finds the clients of this node that would lose their connection or a permission. Nothing is changed.

use std::sync::atomic::Ordering;

use magpie_access::{Action, Policy, PublishLosses};
use magpie_state::ClientId;

use crate::auth::access::Access;
use crate::delivery::clients::Clients;
use crate::handle::Handle;

/// The effect of a proposed policy on a node's clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Foresight {
    /// The number of connected clients.
    pub connected: usize,
    /// The number of clients that would lose access to something.
    pub losing: usize,
    /// How many of them would lose a subscription of a persistent session, and so its queued messages.
    pub losing_stored: usize,
    /// Examples of the clients that would lose something.
    pub losers: Vec<Loser>,
}

/// A client that would lose something.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loser {
    /// Its Client Identifier.
    pub client: ClientId,
    /// Its user name; `None` for an anonymous client.
    pub username: Option<String>,
    /// Whether its session is persistent.
    pub is_persistent: bool,
    /// Its most severe loss.
    pub loss: Loss,
}

/// The access that a client would lose.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Loss {
    /// It would be disconnected and could not authenticate again.
    Connection,
    /// It would be disconnected, because its subscription to this filter would be denied.
    Subscription(String),
    /// It publishes, and would lose the permission for some topics of this filter.
    Publishing(String),
}

pub(crate) fn foresee(
    clients: &Clients,
    access: &Access,
    policy: &Policy,
    losers_max: usize,
) -> Foresight {
    let mut foresight = Foresight::default();
    let now = access.policy();
    let topics = PublishLosses::between(&now, policy);
    clients.registry.visit(|handle, _| {
        let (Some(client), false) = (handle.client(), handle.mailbox.is_evicted()) else {
            return;
        };
        foresight.connected += 1;
        let Some(loss) = loss(clients, access, policy, &topics, handle) else {
            return;
        };
        foresight.losing += 1;
        let is_persistent = handle.is_persistent();
        foresight.losing_stored +=
            usize::from(is_persistent && matches!(loss, Loss::Subscription(_)));
        if foresight.losers.len() < losers_max {
            let identity = handle.identity();
            let username = identity.and_then(|it| it.subject.username.clone());
            foresight.losers.push(Loser {
                client: client.clone(),
                username: username.map(|name| name.to_string()),
                is_persistent,
                loss,
            });
        }
    });
    foresight
}

fn loss(
    clients: &Clients,
    access: &Access,
    policy: &Policy,
    topics: &PublishLosses<'_>,
    handle: &Handle,
) -> Option<Loss> {
    let identity = handle.identity()?;
    let subject = &identity.subject;
    if access
        .eviction_reason(policy, &identity, &handle.peer)
        .is_some()
    {
        return Some(Loss::Connection);
    }
    let memberships = handle.memberships();
    let is_denied = |filter: &str, qos| {
        let granted = memberships
            .as_ref()
            .map(|it| it.modes(policy, subject, Action::Subscribe, filter));
        !policy.may_subscribe_at(subject, filter, qos)
            && granted.is_none_or(|it| !it.contains(qos, false))
    };
    if let Some(filter) = clients.subscribers.find_filter(handle, is_denied) {
        return Some(Loss::Subscription(filter));
    }
    // Most clients only subscribe. One that has never published loses nothing with the permission to publish.
    if handle.traffic.received.load(Ordering::Relaxed) == 0 {
        return None;
    }
    let groups = memberships.iter().flat_map(|it| it.writable_groups());
    topics.first(subject, groups).map(Loss::Publishing)
}
