//! Previews of a ban and of the removal of a user: which clients of the cluster they would disconnect.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::State;
use magpie_access::Scope::Read;
use magpie_access::{Ban, BanTarget, Change, Policy};
use magpie_broker::AnonymousAccess;
use serde::{Deserialize, Serialize};

use super::acl::preview::{AffectedClient, CLIENTS_MAX};
use super::bans;
use crate::catch_up::catch_up;
use crate::error::ApiError;
use crate::extract::Path;
use crate::peer_query::{self, MissingNode, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/bans/{target}/preview", ban)
            .scopes(&[Read])
            .doc(
                "previewBan",
                "Show which clients a ban would disconnect. Nothing is changed.",
            )
            .parameter("target", bans::TARGET)
            .response(200, "The effect of the ban.")
            .response(409, "There are too many bans."),
        Route::get("/users/{name}/removal/preview", removal)
            .scopes(&[Read])
            .doc(
                "previewUserRemoval",
                "Show which clients the removal of a user would disconnect. Nothing is changed.",
            )
            .parameter("name", "The user name.")
            .response(200, "The effect of the removal.")
            .response(404, "There is no such user."),
    ]
}

/// The effect of a ban, or of the removal of a user, on all nodes.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DisconnectPreview {
    /// The target as it would be stored: a network has its host bits cleared. `user:NAME` for a removal.
    pub target: String,
    /// The ban that the target has already, and that a new one would replace. Absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub existing: Option<bans::Ban>,
    /// The number of connected clients that were checked.
    pub connected: usize,
    /// How many of them would be disconnected.
    pub losing: usize,
    /// Up to 100 of those.
    pub clients: Vec<AffectedClient>,
    /// Anonymous clients cannot connect now, but can afterwards on loopback, because no user and no ACL rule is left.
    pub admits_anonymous: bool,
    /// For a ban of a key: the listeners that take certificate names from a proxy. They see no keys, so the ban does not apply there. Absent if there is none.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub proxied_listeners: BTreeSet<String>,
    /// Nodes that did not respond.
    pub missing: Vec<MissingNode>,
}

/// Previews a change for the clients of one node.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DisconnectsQuery {
    Ban(BanTarget),
    RemoveUser(String),
}

impl DisconnectsQuery {
    fn change(&self) -> Change {
        match self {
            Self::Ban(target) => Change::AddBan {
                target: target.clone(),
                ban: Ban {
                    reason: String::new(),
                    until_ms: None,
                },
                // The preview need not remove the bans that have ended.
                now_ms: 0,
            },
            Self::RemoveUser(name) => Change::RemoveUser { name: name.clone() },
        }
    }

    /// The policy that would follow this one.
    fn applied_to(&self, now: &Policy) -> Result<Policy, ApiError> {
        match now.tables().with_change(self.change()) {
            Ok(Some(tables)) => Ok(now.followed_by(tables)),
            Ok(None) => Err(ApiError::not_found("there is no such user")),
            Err(error) => Err(magpie_cluster::Error::Refused(error.to_string()).into()),
        }
    }
}

impl PeerQuery for DisconnectsQuery {
    const KIND: &'static str = "disconnects.preview";
    type Answer = DisconnectPreview;

    async fn answer(self, state: &state::State) -> Result<DisconnectPreview, ApiError> {
        catch_up(state).await;
        let (node, now) = (state.node()?, state.policy()?);
        let then = self.applied_to(&now)?;
        let foresight = node.foresee(&then, CLIENTS_MAX);
        let refuses = |policy| node.anonymous_access(policy) == AnonymousAccess::Refused;
        let mut proxied_listeners = BTreeSet::new();
        if matches!(self, Self::Ban(BanTarget::Key(_))) {
            let listeners = node.config().listeners.iter();
            let proxied = listeners.filter(|(_, it)| it.takes_names_from_proxies());
            proxied_listeners.extend(proxied.map(|(name, _)| name.clone()));
        }
        Ok(DisconnectPreview {
            proxied_listeners,
            connected: foresight.connected,
            losing: foresight.losing,
            clients: foresight.losers.into_iter().map(Into::into).collect(),
            admits_anonymous: refuses(&now) && !refuses(&then),
            ..DisconnectPreview::default()
        })
    }
}

async fn ban(
    State(state): State<SharedState>,
    Path(text): Path<String>,
) -> Result<Json<DisconnectPreview>, ApiError> {
    let target = bans::target(&text)?;
    let query = DisconnectsQuery::Ban(target.clone());
    let mut effect = preview(&state, target.to_string(), &query).await?;
    let policy = state.policy()?;
    let now_ms = state.clock().earlier().ms();
    let existing = policy.tables().ban(&target).filter(|it| it.holds(now_ms));
    effect.existing = existing.map(|it| bans::Ban::new(&target, it));
    Ok(effect)
}

async fn removal(
    State(state): State<SharedState>,
    Path(name): Path<String>,
) -> Result<Json<DisconnectPreview>, ApiError> {
    preview(
        &state,
        format!("user:{name}"),
        &DisconnectsQuery::RemoveUser(name),
    )
    .await
}

async fn preview(
    state: &state::State,
    target: String,
    query: &DisconnectsQuery,
) -> Result<Json<DisconnectPreview>, ApiError> {
    let cluster = state.formed_cluster()?;
    // A change that would be refused is an error, and not a list of missing nodes.
    query.applied_to(&*state.policy()?)?;
    let gathered = peer_query::all(cluster, query).await;
    let mut all = DisconnectPreview {
        target,
        missing: gathered.missing,
        ..DisconnectPreview::default()
    };
    for (node, preview) in gathered.answers {
        all.connected += preview.connected;
        all.losing += preview.losing;
        all.admits_anonymous |= preview.admits_anonymous;
        all.proxied_listeners.extend(preview.proxied_listeners);
        let clients = preview.clients.into_iter();
        all.clients.extend(clients.map(|client| AffectedClient {
            node: Some(node.clone()),
            ..client
        }));
    }
    all.clients.truncate(CLIENTS_MAX);
    Ok(Json(all))
}
