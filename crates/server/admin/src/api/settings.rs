//! `/settings`: lists and changes the cluster-wide settings.

pub(crate) mod lockout;
mod plan;

use std::collections::BTreeMap;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use magpie_access::Scope::{Admin, Read};
use magpie_cluster::{Error, SharedSettings};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::plan::Plan;
use crate::audit::{Details, DryRun, Target};
use crate::error::ApiError;
use crate::extract::Body;
use crate::peer_query::{self, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

/// A change is planned again if another one has committed first.
const ATTEMPTS_MAX: usize = 16;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/settings", list)
            .scopes(&[Read])
            .doc(
                "listSettings",
                "List the cluster-wide settings, and their sources",
            )
            .response(200, "All of them."),
        Route::post("/settings", post)
            .scopes(&[Admin])
            .audited("settings.change")
            .doc(
                "changeSettings",
                "Set or unset cluster-wide settings, all or none",
            )
            .response_of::<SettingsChanged>(
                200,
                "All serving nodes use the values, unless a warning names them.",
            )
            .response(409, "A change needs `confirm`, or a URL that a node lacks."),
    ]
}

/// The cluster-wide settings.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SettingList {
    /// Ordered by name.
    pub settings: Vec<Setting>,
}

/// A cluster-wide setting.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Setting {
    /// Its name in the configuration file, such as `cluster.chats`.
    pub name: String,
    /// The value in effect, as a file would have it.
    pub value: Value,
    /// Where that value comes from.
    pub source: Source,
    /// The value if nothing sets it.
    pub default: Value,
    /// The nodes that set it in their file, variables or flags, including those that are down.
    pub files: Vec<FileValue>,
    /// Its meaning.
    pub description: String,
}

/// The source of a setting's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "SettingSource"))]
#[serde(rename_all = "lowercase")]
pub enum Source {
    /// Nothing sets it.
    Default,
    /// It is the last value on which the nodes' files agreed.
    File,
    /// It was set through this API, which overrides the files.
    Set,
}

/// The value in one node's configuration.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FileValue {
    /// The name of the node.
    pub node: String,
    /// The value at its last start or reload.
    pub value: Value,
}

/// Changes to cluster-wide settings.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct SettingsChange {
    /// New values by name, as in a file, or as the text of an environment variable.
    pub set: BTreeMap<String, Value>,
    /// The settings that return to the value of the files, or to their default.
    pub unset: Vec<String>,
    /// Only validates the request, and reports its effect.
    pub dry_run: bool,
    /// Accepts the `risk` of each change.
    pub confirm: bool,
}

/// The effect of a request.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SettingsChanged {
    /// The settings whose value or source changes.
    pub changes: Vec<Changed>,
    /// The clients that are locked out, the files whose values are hidden, and the nodes that have not confirmed the change.
    pub warnings: Vec<String>,
}

/// The change of one setting.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(
    test,
    derive(schemars::JsonSchema),
    schemars(rename = "ChangedSetting")
)]
pub struct Changed {
    /// The name of the setting.
    pub name: String,
    /// The previous value.
    pub from: Value,
    /// The new value.
    pub to: Value,
    /// The source of the previous value.
    pub from_source: Source,
    /// The source of the new value.
    pub source: Source,
    /// Why it needs `confirm`: it deletes data, or reserves topics that are in use.
    pub risk: Option<String>,
    /// The clients that the new value refuses when they connect. It is also among the warnings, and needs no `confirm`.
    #[serde(default)]
    pub lockout: Option<String>,
}

/// Waits until a node uses a revision of the settings.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct InstalledQuery {
    revision: u64,
}

impl PeerQuery for InstalledQuery {
    const KIND: &'static str = "settings_installed";
    type Answer = ();

    async fn answer(self, state: &state::State) -> Result<(), ApiError> {
        // The transport bounds the wait.
        state.cluster()?.settings.installed(self.revision).await;
        Ok(())
    }
}

async fn list(State(state): State<SharedState>) -> Result<Json<SettingList>, ApiError> {
    Ok(Json(current(&state).await?))
}

async fn post(State(state): State<SharedState>, Body(request): Body<SettingsChange>) -> Response {
    let names = request.set.keys().chain(&request.unset).map(String::as_str);
    let target = Extension(Target(Vec::from_iter(names).join(" ")));
    let dry_run = request.dry_run.then_some(Extension(DryRun));
    let result = change(&state, request).await.map(|changed| {
        let details = Details(json!({ "changes": changed.changes }));
        (Extension(details), Json(changed))
    });
    (target, dry_run, result).into_response()
}

pub(super) async fn current(state: &SharedState) -> Result<SettingList, ApiError> {
    let cluster = state.current_cluster().await?;
    let catalog = state.catalog()?;
    let stored = cluster.settings.view().stored;
    let values = catalog.values(&stored);
    let settings = catalog.definitions().iter().map(|it| {
        let votes = stored.votes(&it.name).filter(|(_, value)| !value.is_null());
        let mut files = Vec::from_iter(votes.map(|(node, value)| FileValue {
            node: cluster.name_of(node),
            value: value.clone(),
        }));
        files.sort_by(|one, other| one.node.cmp(&other.node));
        Setting {
            name: it.name.clone(),
            value: values[&it.name].clone(),
            source: Source::of(&stored, &it.name, values[&it.name] == it.default),
            default: it.default.clone(),
            files,
            description: it.description.to_owned(),
        }
    });
    Ok(SettingList {
        settings: settings.collect(),
    })
}

pub(super) async fn change(
    state: &SharedState,
    request: SettingsChange,
) -> Result<SettingsChanged, ApiError> {
    for _ in 0..ATTEMPTS_MAX {
        let cluster = state.current_cluster().await?;
        let Plan { next, mut result } = Plan::new(cluster, state.catalog()?, &request).await?;
        if request.dry_run {
            return Ok(result);
        }
        for change in &result.changes {
            if let Some(risk) = change.risk.as_ref().filter(|_| !request.confirm) {
                let why = format!("{}: {risk}; repeat the request with confirm", change.name);
                return Err(ApiError::new(StatusCode::CONFLICT, why).field("confirm"));
            }
        }
        // A request that changes nothing may be a retry, so it waits for the nodes too.
        let mut revision = next.revision;
        if !result.changes.is_empty() {
            revision = match cluster.settings.replace(next).await {
                Err(Error::Refused(_)) => continue,
                committed => committed?,
            };
        }
        for missing in peer_query::all(cluster, &InstalledQuery { revision })
            .await
            .missing
        {
            let warning = format!(
                "{} will follow when it has caught up: {}",
                missing.node, missing.error
            );
            result.warnings.push(warning);
        }
        return Ok(result);
    }
    Err(ApiError::unavailable(
        &"other requests keep changing the settings: try again",
    ))
}

impl Source {
    fn of(stored: &SharedSettings, name: &str, is_default: bool) -> Self {
        if stored.overrides.contains_key(name) {
            Self::Set
        } else if stored
            .agreed
            .as_ref()
            .map_or(!is_default, |it| it.contains_key(name))
        {
            Self::File
        } else {
            Self::Default
        }
    }
}
