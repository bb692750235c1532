//! Validates a change of settings, and finds its consequences. It changes nothing.

use axum::http::StatusCode;
use magpie_cluster::{Cluster, SharedSettings};
use serde_json::json;

use super::{Changed, SettingsChange, SettingsChanged, Source, lockout};
use crate::alarms::of_files;
use crate::api::alarms::SettingsQuery;
use crate::error::ApiError;
use crate::{SettingDefinition, SettingsCatalog, peer_query};

/// A valid request.
pub(super) struct Plan {
    /// The changed copy of the stored settings.
    pub(super) next: SharedSettings,
    pub(super) result: SettingsChanged,
}

impl Plan {
    pub(super) async fn new(
        cluster: &Cluster,
        catalog: &dyn SettingsCatalog,
        request: &SettingsChange,
    ) -> Result<Self, ApiError> {
        let view = cluster.settings.view();
        let next = edited(&view.stored, catalog, request)?;
        let before = catalog.values(&view.stored);
        let after = catalog.values(&next);
        // Files that are each valid can combine to a problem, which must not block other changes.
        let known = catalog.problems(&before);
        if let Some((name, why)) = catalog
            .problems(&after)
            .iter()
            .find(|it| !known.contains(it))
        {
            return Err(invalid(name, why));
        }
        let mut changes = Vec::new();
        let mut warnings = Vec::new();
        for SettingDefinition { name, default, .. } in catalog.definitions() {
            let mut change = Changed {
                name: name.clone(),
                from: before[name].clone(),
                to: after[name].clone(),
                from_source: Source::of(&view.stored, name, before[name] == *default),
                source: Source::of(&next, name, after[name] == *default),
                risk: None,
                lockout: None,
            };
            if change.from != change.to {
                change.risk = risk(cluster, catalog, &change).await?;
                change.lockout = lockout::of(cluster, &change, &after).await;
                warnings.extend(change.lockout.clone());
            } else if change.from_source == change.source {
                continue;
            }
            warnings.extend(
                of_files(cluster, &next, name, &change.to)
                    .into_iter()
                    .map(|it| it.text),
            );
            changes.push(change);
        }
        if request.set.contains_key("cluster.chats")
            && after["cluster.chats"] == false
            && let Some(rule) = cluster.history.rules().iter().find(|it| it.has_chats)
        {
            let filter = rule.filter.as_str();
            warnings.push(format!(
                "chats stay on, because the history rule {filter:?} has the flag chats"
            ));
        }
        Ok(Self {
            next,
            result: SettingsChanged { changes, warnings },
        })
    }
}

fn edited(
    stored: &SharedSettings,
    catalog: &dyn SettingsCatalog,
    request: &SettingsChange,
) -> Result<SharedSettings, ApiError> {
    let mut next = stored.clone();
    for (name, value) in &request.set {
        let value = catalog
            .parse(name, value)
            .map_err(|why| invalid(name, &why))?;
        next.overrides.insert(name.clone(), value);
    }
    for name in &request.unset {
        catalog
            .check_name(name)
            .map_err(|why| invalid(name, &why))?;
        if request.set.contains_key(name) {
            return Err(invalid(name, "cannot be both set and unset"));
        }
        next.unset(name);
    }
    Ok(next)
}

/// Why a change needs a confirmation. Fails if it would take a node out of service.
async fn risk(
    cluster: &Cluster,
    catalog: &dyn SettingsCatalog,
    Changed { name, from, to, .. }: &Changed,
) -> Result<Option<String>, ApiError> {
    match name.as_str() {
        "auth.jwt_lifetime_max"
            if cluster.access.policy().borrow().tables().revocation_count() == 0 =>
        {
            Ok(None)
        }
        "publish_check.filters" if *to != json!([]) => {
            let nodes = peer_query::all(cluster, &SettingsQuery {}).await.answers;
            for (node, settings) in nodes {
                if settings
                    .get("publish_check.url")
                    .is_some_and(|it| it == "off")
                {
                    let why = format!(
                        "{name}: {node} has no publish_check.url: set it, and restart the node"
                    );
                    return Err(ApiError::new(StatusCode::CONFLICT, why).field(name));
                }
            }
            Ok(None)
        }
        _ => Ok(catalog.loss(name, from, to).map(str::to_owned)),
    }
}

fn invalid(name: &str, why: &str) -> ApiError {
    ApiError::bad_request(&format!("{name}: {why}")).field(name)
}
