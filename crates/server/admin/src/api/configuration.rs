//! `/configuration`: settings, ACL rules, history rules, sinks, service users and API keys as one
//! document (ADR 57).
//!
//! Each section has a module that exports it, and that checks it and adds its differences to a
//! plan. Nothing is committed until the whole plan stands.

mod acl;
mod api_keys;
mod document;
mod forbidden;
mod history;
mod plan;
mod settings;
mod sinks;
mod users;

use std::time::Duration;

use axum::extract::State;
use axum::{Extension, Json};
use magpie_access::Scope::Admin;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

pub use self::document::{HIDDEN, SECRET_FIELDS};
use self::plan::Plan;
use crate::access::Identity;
use crate::audit::Details;
use crate::error::{ApiError, CLUSTER_REFUSES};
use crate::extract::{LIST_BYTES_MAX, Query, RawBody};
use crate::route::Route;
use crate::state::SharedState;

/// The time limit of a request, which may hash a thousand passwords.
pub const APPLY_TIMEOUT: Duration = Duration::from_secs(600);

const INVALID: &str = "The configuration is invalid, and nothing was changed. `field` is a path such as `sinks.push.url`.";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/configuration", export)
            .scopes(&[Admin])
            .doc("exportConfiguration", "Get the settings, ACL rules, history rules, sinks, service users and API keys, without secrets")
            .response(200, "The configuration."),
        Route::post("/configuration/preview", preview)
            .scopes(&[Admin])
            .with_query()
            .body_bytes_max(LIST_BYTES_MAX)
            .request_of::<Configuration>()
            .doc("previewConfiguration", "Compare the cluster with a configuration. Nothing is changed.")
            .response(200, "The differences.")
            .response(400, INVALID)
            .response(409, CLUSTER_REFUSES),
        Route::post("/configuration", apply)
            .scopes(&[Admin])
            .audited("configuration.apply")
            .with_query()
            .body_bytes_max(LIST_BYTES_MAX)
            .request_of::<Configuration>()
            .doc("applyConfiguration", "Make the cluster match a configuration. If the request is interrupted, repeat it.")
            .response(200, "The differences that there were.")
            .response(400, INVALID)
            .response(409, "A change needs `confirm`, or an ACL rule that the configuration narrows needs `prune`.")
            .response(422, "The destination of a sink cannot be reached. Nothing was changed."),
    ]
}

/// The entries of a section by name. They are parsed apart, after their secrets are filled in.
type Section = Map<String, Value>;

/// The schema of a [`Section`].
#[cfg(test)]
type Of<T> = Option<std::collections::BTreeMap<String, T>>;

/// The configuration of a cluster. A section that is left out is left alone, and a field that is
/// left out has its default. The text `<hidden>` stands for the secret that the cluster has.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, schemars(rename = "ClusterConfiguration"))]
#[serde(deny_unknown_fields)]
struct Configuration {
    /// Cluster-wide settings by name.
    settings: Option<Section>,
    /// The ACL rules.
    #[cfg_attr(test, schemars(with = "Option<Vec<acl::DeclaredRule>>"))]
    acl: Option<Vec<Value>>,
    /// History rules by topic filter.
    #[cfg_attr(test, schemars(with = "Of<super::history_rules::HistoryLimits>"))]
    history: Option<Section>,
    /// Sinks by name. Here, `probe` is true by default only for an MQTT broker.
    #[cfg_attr(test, schemars(with = "Of<super::sinks::settings::SinkSettings>"))]
    sinks: Option<Section>,
    /// Up to 1,000 users by name.
    #[cfg_attr(test, schemars(with = "Of<users::DeclaredUser>"))]
    users: Option<Section>,
    /// API keys by name.
    #[cfg_attr(test, schemars(with = "Of<api_keys::DeclaredKey>"))]
    api_keys: Option<Section>,
}

/// The query that compares or applies a configuration.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Params {
    /// Removes what the given sections lack, except users that were created in another way.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(test, schemars(!skip_serializing_if))]
    pub prune: bool,
    /// Permits the changes that have a `risk`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(test, schemars(!skip_serializing_if))]
    pub confirm: bool,
}

/// The configuration that the cluster has.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Export {
    /// A body for `POST /configuration`, with `<hidden>` in place of each secret.
    #[cfg_attr(test, schemars(with = "Section"))]
    pub configuration: Value,
    /// The number of users that are left out, because they are not service users.
    pub other_users: usize,
}

/// How a configuration differs from the cluster.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, schemars(rename = "ConfigurationComparison"))]
pub struct Comparison {
    /// The entries that differ, by section.
    pub differences: Vec<Difference>,
    /// Reasons why the changes may not have the intended effect.
    pub warnings: Vec<String>,
}

/// An entry that differs.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Difference {
    /// The section, such as `sinks`.
    pub section: String,
    /// The name of the entry, or the text of an ACL rule.
    pub name: String,
    /// The effect of applying the configuration.
    pub action: DifferenceAction,
    /// The fields that are added or changed. That of a setting is `value`, or else `source`.
    pub fields: Vec<FieldChange>,
    /// Why the change needs `confirm`; null if it does not.
    pub risk: Option<String>,
}

/// The effect of a configuration on an entry.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum DifferenceAction {
    /// Only the configuration has it.
    Add,
    /// Some of its fields differ.
    Change,
    /// Only the cluster has it, and `prune` is set.
    Remove,
    /// Only the cluster has it, and `prune` is not set.
    Keep,
}

/// A field that differs, with `<hidden>` in place of a secret.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FieldChange {
    /// The name of the field.
    pub field: String,
    /// Its value in the cluster; null if it has none.
    pub from: Value,
    /// Its value in the configuration; null if it has none.
    pub to: Value,
}

async fn export(State(state): State<SharedState>) -> Result<Json<Export>, ApiError> {
    let cluster = state.current_cluster().await?;
    let policy = state.policy()?;
    let tables = policy.tables();
    let settings = settings::export(&state).await?;
    let users = users::export(tables).await?;
    Ok(Json(Export {
        other_users: tables.user_count() - users.len(),
        configuration: json!({
            "settings": settings,
            "acl": acl::export(tables),
            "history": history::export(cluster),
            "sinks": sinks::export(cluster),
            "users": users,
            "api_keys": api_keys::export(tables, &cluster.clock),
        }),
    }))
}

async fn preview(
    State(state): State<SharedState>,
    Extension(identity): Extension<Identity>,
    Query(params): Query<Params>,
    body: RawBody,
) -> Result<Json<Comparison>, ApiError> {
    let plan = compare(&state, &identity, params, &body).await?;
    Ok(Json(plan.comparison))
}

async fn apply(
    State(state): State<SharedState>,
    Extension(identity): Extension<Identity>,
    Query(params): Query<Params>,
    body: RawBody,
) -> Result<(Extension<Details>, Json<Comparison>), ApiError> {
    let plan = compare(&state, &identity, params, &body).await?;
    let comparison = Box::pin(plan.commit()).await?;
    let details = json!({ "differences": comparison.differences });
    Ok((Extension(Details(details)), Json(comparison)))
}

/// The changes are committed in this order: a user gets no access before the ACL restricts it, and
/// a sink finds the history rule that it reads.
async fn compare<'a>(
    state: &'a SharedState,
    identity: &Identity,
    params: Params,
    body: &RawBody,
) -> Result<Plan<'a>, ApiError> {
    let wanted: Configuration = document::parse(&body.parse()?)?;
    let mut plan = Plan::new(state, params).await?;
    if let Some(section) = &wanted.settings {
        settings::compare(&mut plan, section).await?;
    }
    let declares_chats = wanted
        .history
        .iter()
        .flatten()
        .any(|(_, it)| it["chats"] == true);
    // Chats are only for their members, so they close an open cluster.
    let closing = (declares_chats && plan.policy.is_open()).then_some(&[][..]);
    if let Some(rules) = wanted.acl.as_deref().or(closing) {
        let has_chats = declares_chats || history::keeps_chats(&plan, wanted.history.as_ref());
        acl::compare(&mut plan, rules, has_chats).await?;
    }
    if let Some(section) = &wanted.history {
        history::compare(&mut plan, section).await?;
    }
    if let Some(section) = &wanted.sinks {
        sinks::compare(&mut plan, section).await?;
    }
    if let Some(section) = &wanted.users {
        users::compare(&mut plan, section).await?;
    }
    if let Some(section) = &wanted.api_keys {
        api_keys::compare(&mut plan, section, identity)?;
    }
    plan.warn_of_lockout()?;
    Ok(plan)
}
