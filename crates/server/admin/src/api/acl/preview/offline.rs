//! The effect of a change of the ACL rules on offline sessions. A client that reconnects without the permission for a subscription loses the messages
//! queued for it.

use magpie_access::{Action, Modes, Policy, Subject};
use magpie_cluster::Cluster;
use magpie_state::partition::StoredSession;
use magpie_state::{ClientId, NodeId, PartitionId, StoredSubscription, any_covering};
use serde::{Deserialize, Serialize};

use super::{CLIENTS_MAX, PreviewQuery};
use crate::catch_up::catch_up;
use crate::error::ApiError;
use crate::peer_query::{self, PeerQuery};
use crate::state;

/// The most sessions that one node checks: it has to respond within seconds.
const SESSIONS_MAX: usize = 100_000;

/// Previews a change for the offline sessions in these partitions.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct OfflinePreviewQuery {
    changes: PreviewQuery,
    partitions: Vec<u16>,
    /// Selects the sessions that are connected to the nodes with these ids instead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    connected_to: Vec<u64>,
}

/// The effect on offline sessions. A client that reconnects without the permission for a subscription loses the messages queued for it. Rules that come
/// from a token or from the HTTP authenticator are not considered.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct OfflinePreview {
    /// The number of offline sessions that were checked: at most 100,000 per node, and none if the change only adds allow rules to existing ones.
    pub checked: usize,
    /// False if there may be more sessions.
    pub complete: bool,
    /// How many of them would lose the permission for a subscription.
    pub losing: usize,
    /// Up to 100 of those.
    pub clients: Vec<AffectedSession>,
}

/// An offline session that would lose a subscription.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct AffectedSession {
    /// The client identifier.
    pub id: String,
    /// The user name.
    pub user: Option<String>,
    /// The topic filter of the first subscription that it would lose.
    pub filter: String,
}

/// Previews a change for the offline sessions of the whole cluster, or for the stored sessions of the clients of the nodes `connected_to`.
pub(in crate::api) async fn preview(
    cluster: &Cluster,
    now: &Policy,
    changes: &PreviewQuery,
    connected_to: &[u64],
) -> OfflinePreview {
    let mut all = OfflinePreview {
        checked: 0,
        complete: true,
        losing: 0,
        clients: Vec::new(),
    };
    if changes.only_allows(now) {
        return all;
    }
    let query = |partitions| OfflinePreviewQuery {
        changes: changes.clone(),
        partitions,
        connected_to: connected_to.to_vec(),
    };
    let gathered = peer_query::of_sessions(cluster, query).await;
    all.complete = gathered.missing.is_empty();
    for (_, some) in gathered.answers {
        all.checked += some.checked;
        all.complete &= some.complete;
        all.losing += some.losing;
        all.clients.extend(some.clients);
    }
    all.clients.truncate(CLIENTS_MAX);
    all
}

impl PeerQuery for OfflinePreviewQuery {
    const KIND: &'static str = "acl.preview.away";
    type Answer = OfflinePreview;

    async fn answer(self, state: &state::State) -> Result<OfflinePreview, ApiError> {
        catch_up(state).await;
        let now = state.policy()?;
        let then = self.changes.applied_to(&now)?;
        let partitions: Vec<_> = self.partitions.into_iter().map(PartitionId).collect();
        let judge = move |client, session| affected(&now, &then, &client, &session);
        let nodes = self.connected_to.into_iter().map(NodeId).collect();
        let inspector = &state.formed_cluster()?.inspector;
        let judged = inspector.map_stored_sessions(&partitions, nodes, SESSIONS_MAX, judge);
        let (judged, complete) = judged.await?;
        Ok(OfflinePreview {
            checked: judged.len(),
            complete,
            losing: judged.iter().flatten().count(),
            clients: judged.into_iter().flatten().take(CLIENTS_MAX).collect(),
        })
    }
}

/// The first subscription that a session has under the policy `now`, and would lose under `then`.
pub(in crate::api) fn affected(
    now: &Policy,
    then: &Policy,
    client: &ClientId,
    session: &StoredSession,
) -> Option<AffectedSession> {
    let under = |policy: &Policy| {
        let user = session.owner.as_deref().and_then(|name| policy.user(name));
        Subject {
            is_superuser: user.is_some_and(|user| user.is_superuser),
            username: session.owner.clone(),
            ..Subject::anonymous(client.0.clone())
        }
    };
    let (before, after) = (under(now), under(then));
    // The rules of a token are not known before the client is back. The second condition finds a new deny, which wins over them.
    let is_membership = |it: &StoredSubscription| it.basis.is_membership();
    let is_lost = |filter| {
        if any_covering(
            &session.subscriptions,
            |it| it.filter.as_str(),
            filter,
            is_membership,
        ) {
            let is_denied = |policy: &Policy, subject| {
                policy.undenied(subject, Action::Subscribe, filter) == Modes::NONE
            };
            return !is_denied(now, &before) && is_denied(then, &after);
        }
        (now.may_subscribe(&before, filter) && !then.may_subscribe(&after, filter))
            || (!now.never_lets_subscribe(&before, filter)
                && then.never_lets_subscribe(&after, filter))
    };
    let mut filters = session.subscriptions.iter().map(|it| &it.filter);
    let lost = filters.find(|filter| is_lost(filter.filter()))?;
    Some(AffectedSession {
        id: client.to_string(),
        user: session.owner.as_deref().map(str::to_owned),
        filter: lost.to_string(),
    })
}
