//! `/acl/preview`: which clients would lose access through a change of the ACL rules.

pub mod offline;

use axum::Json;
use axum::extract::State;
use magpie_access::Scope::Admin;
use magpie_access::{Effect, Policy, Rule, RuleId};
use magpie_broker::{AnonymousAccess, Loser, Loss};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::api::target::{self, AMBIGUOUS, Targets, UNKNOWN};
use crate::catch_up::catch_up;
use crate::error::ApiError;
use crate::extract::{Body, LIST_BYTES_MAX, Query};
use crate::peer_query::{self, MissingNode, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

/// The most clients that a preview names.
pub(in crate::api) const CLIENTS_MAX: usize = 100;

pub(in crate::api) fn routes() -> Vec<Route> {
    vec![
        Route::post("/acl/preview", show)
            .scopes(&[Admin])
            .per_node()
            .body_bytes_max(LIST_BYTES_MAX)
            .doc("previewRules", "Show which clients would lose access through a change of the ACL rules. Nothing is changed.")
            .response(404, UNKNOWN)
            .response(409, AMBIGUOUS)
            .response(200, "The effect of the change."),
    ]
}

/// A change of the ACL rules.
#[derive(Serialize, Deserialize, Default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct RuleChange {
    /// The rules to add.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(with = "Vec<super::NewRule>"))]
    pub add: Vec<Value>,
    /// The ids of the rules to remove.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(with = "Vec<u64>"))]
    pub remove: Vec<RuleId>,
}

/// The effect of a change of the ACL rules.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct AclPreview {
    /// The change adds the first rule: afterwards, everything that no rule allows is denied.
    pub closes: bool,
    /// The change removes the last rule: afterwards, everything is allowed.
    pub opens: bool,
    /// Anonymous clients can connect now, but not afterwards, because `allow_anonymous` is not set.
    pub locks_out_anonymous: bool,
    /// The number of connected clients that were checked.
    pub connected: usize,
    /// How many of them would lose access.
    pub losing: usize,
    /// How many of those would lose a subscription of a persistent session, and so its queued messages.
    pub losing_stored: usize,
    /// Up to 100 of the clients that would lose access.
    pub clients: Vec<AffectedClient>,
    /// With `nodes=all`: the effect on offline sessions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub away: Option<offline::OfflinePreview>,
    /// With `nodes=all`: nodes that did not respond.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing: Option<Vec<MissingNode>>,
}

/// A connected client that would lose access.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct AffectedClient {
    /// With `nodes=all`: the name of the node that it is connected to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The client identifier.
    pub id: String,
    /// The user name.
    pub user: Option<String>,
    /// `connection`: it could no longer connect. `subscription`: it would lose the permission for one, which closes its connection. `publishing`: it has
    /// published, and would lose the permission for some topics. The node does not know whether it uses them.
    #[cfg_attr(test, schemars(extend("enum" = ["connection", "subscription", "publishing"])))]
    pub loses: String,
    /// The topic filter of the subscription, or of the topics, that it would lose.
    pub filter: Option<String>,
    /// Whether its session is persistent.
    pub persistent: bool,
}

/// Previews a change for the clients of one node.
#[derive(Serialize, Deserialize, Default, Clone)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct PreviewQuery {
    pub(in crate::api) add: Vec<Rule>,
    pub(in crate::api) remove: Vec<RuleId>,
}

impl PreviewQuery {
    /// The policy that would follow this one.
    pub(in crate::api) fn applied_to(self, now: &Policy) -> Result<Policy, ApiError> {
        let then = now.tables().with_rules(self.add, &self.remove);
        Ok(now.followed_by(then.map_err(|error| ApiError::bad_request(&error))?))
    }

    /// Whether it only adds allow rules to existing ones. This usual change cannot take access away.
    pub(in crate::api) fn only_allows(&self, now: &Policy) -> bool {
        let allows = self.add.iter().all(|rule| rule.effect == Effect::Allow);
        allows && self.remove.is_empty() && !now.is_open()
    }
}

impl PeerQuery for PreviewQuery {
    const KIND: &'static str = "acl.preview";
    type Answer = AclPreview;

    async fn answer(self, state: &state::State) -> Result<AclPreview, ApiError> {
        catch_up(state).await;
        let now = state.policy()?;
        let then = self.applied_to(&now)?;
        let node = state.node()?;
        let foresight = node.foresee(&then, CLIENTS_MAX);
        let refuses = |policy| node.anonymous_access(policy) == AnonymousAccess::Refused;
        Ok(AclPreview {
            closes: now.is_open() && !then.is_open(),
            opens: !now.is_open() && then.is_open(),
            locks_out_anonymous: !refuses(&now) && refuses(&then),
            connected: foresight.connected,
            losing: foresight.losing,
            losing_stored: foresight.losing_stored,
            clients: foresight
                .losers
                .into_iter()
                .map(AffectedClient::from)
                .collect(),
            away: None,
            missing: None,
        })
    }
}

async fn show(
    State(state): State<SharedState>,
    Query(targets): Query<Targets>,
    Body(RuleChange { add, remove }): Body<RuleChange>,
) -> Result<Json<AclPreview>, ApiError> {
    let add = super::rules_of(add)?;
    catch_up(&state).await;
    let changes = PreviewQuery { add, remove };
    if !targets.is_all() {
        // Checked here too, or an invalid change would look like a failure of the other node.
        changes.clone().applied_to(&*state.policy()?)?;
        return target::ask(&state, targets.node.as_deref(), changes)
            .await
            .map(Json);
    }
    Ok(Json(of_cluster(&state, changes).await?))
}

/// Previews a change for the clients of all nodes, and for the offline sessions.
pub(in crate::api) async fn of_cluster(
    state: &state::State,
    changes: PreviewQuery,
) -> Result<AclPreview, ApiError> {
    let (cluster, now) = (state.formed_cluster()?, state.policy()?);
    let (gathered, away) = tokio::join!(
        peer_query::all(cluster, &changes),
        offline::preview(cluster, &now, &changes, &[])
    );
    // If no node accepted the change, running it here returns the reason.
    let mut answers = gathered.answers.into_iter().map(|(node, mut preview)| {
        for client in &mut preview.clients {
            client.node = Some(node.clone());
        }
        preview
    });
    let mut all = match answers.next() {
        Some(first) => first,
        None => changes.answer(state).await?,
    };
    for preview in answers {
        all.locks_out_anonymous |= preview.locks_out_anonymous;
        all.connected += preview.connected;
        all.losing += preview.losing;
        all.losing_stored += preview.losing_stored;
        all.clients.extend(preview.clients);
    }
    all.clients.truncate(CLIENTS_MAX);
    all.away = Some(away);
    all.missing = Some(gathered.missing);
    Ok(all)
}

impl From<Loser> for AffectedClient {
    fn from(loser: Loser) -> Self {
        let (loses, filter) = match loser.loss {
            Loss::Connection => ("connection", None),
            Loss::Subscription(filter) => ("subscription", Some(filter)),
            Loss::Publishing(filter) => ("publishing", Some(filter)),
        };
        Self {
            node: None,
            id: loser.client.to_string(),
            user: loser.username,
            loses: loses.to_owned(),
            filter,
            persistent: loser.is_persistent,
        }
    }
}
