//! `/alarms`: the alarms of all nodes.

mod heavy_users;

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use magpie_access::Scope::Read;
use serde::{Deserialize, Serialize};

pub use crate::alarms::{Alarm, Severity};
use crate::alarms::{
    Counts, Kind, of_access_limits, of_api_key, of_client_cas, of_conflicts, of_dead_letters,
    of_files, of_history, of_lowered_offer, of_memory, of_node, of_resenders, of_routes,
    of_settings, of_sinks, of_slow_node, of_stalled_members, of_time, of_unfit_replicas,
};
use crate::error::ApiError;
use crate::metrics::memory::MemoryUse;
use crate::peer_query::{self, MissingNode, PeerQuery};
use crate::protection;
use crate::route::Route;
use crate::state::{self, SharedState};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/alarms", show)
            .scopes(&[Read])
            .doc("listAlarms", "List what is wrong now, with what to do")
            .response(200, "Nothing is wrong if both lists are empty."),
    ]
}

/// The alarms of all nodes.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct AlarmList {
    /// The most severe first.
    pub alarms: Vec<Alarm>,
    /// Nodes that did not respond.
    pub missing: Vec<MissingNode>,
}

/// Requests the alarms of one node.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct AlarmsQuery {}

impl PeerQuery for AlarmsQuery {
    const KIND: &'static str = "alarms";
    const IS_ABOUT_NODE: bool = true;
    type Answer = Vec<Alarm>;

    async fn answer(self, state: &state::State) -> Result<Vec<Alarm>, ApiError> {
        let status = state.cluster()?.status();
        let now_ms = state.clock().now_ms();
        let mut alarms = of_node(
            &status,
            &state.cluster()?.members.healing(),
            &state.fitness(),
            state.is_draining(),
            &state.watched,
            &Counts::of(&state.metrics, &status.groups),
            now_ms / 1000,
        );
        if state.cluster()?.formats.is_beside_older_release() {
            alarms.retain(|it| it.kind == Kind::NodeNotReady);
        }
        let policy = state.cluster()?.access.policy().borrow().clone();
        alarms.extend(
            policy
                .tables()
                .api_keys()
                .filter_map(|key| of_api_key(key, now_ms)),
        );
        alarms.extend(of_access_limits(policy.tables()));
        alarms.extend(state.full_users.alarms());
        alarms.extend(protection::alarm(state, state.cluster()?));
        alarms.extend(MemoryUse::of(state).and_then(|it| of_memory(&status.node_name, &it)));
        let unfit = state.cluster()?.budget.unfit_replicas();
        alarms.extend(of_unfit_replicas(&status.node_name, unfit));
        let lowered = state.cluster()?.budget.lowered_offers();
        alarms.extend(lowered.iter().map(|it| of_lowered_offer(it)));
        let time = &state.cluster()?.health.time;
        if let Some(standing) = time.standing() {
            alarms.extend(of_time(&status.node_name, standing, time.hold()));
        }
        if let Some(text) = state.cluster()?.disk.disk_shortfall() {
            alarms.push(Alarm::about_node(
                &status.node_name,
                Kind::LimitsExceedDisk,
                Severity::Warning,
                text,
            ));
        }
        if let Ok(node) = state.node() {
            alarms.extend(of_sinks(node.cluster(), &status).await);
            alarms.extend(of_dead_letters(node.cluster()));
            alarms.extend(of_history(node.cluster()));
            let cover = node.cluster().subscriptions.suggested_cover();
            alarms.extend(cover.map(|it| of_routes(&status.node_name, it.as_str())));
            alarms.extend(of_stalled_members(
                &status.node_name,
                &node.stalled_members(),
            ));
            alarms.extend(of_conflicts(&status.node_name, &node.conflicting_clients()));
            alarms.extend(of_resenders(&status.node_name, &node.resenders()));
        }
        Ok(alarms)
    }
}

/// Requests one node's values of the settings that must be equal on all.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SettingsQuery {}

impl PeerQuery for SettingsQuery {
    const KIND: &'static str = "settings";
    const IS_ABOUT_NODE: bool = true;
    type Answer = BTreeMap<String, String>;

    async fn answer(self, state: &state::State) -> Result<Self::Answer, ApiError> {
        Ok(state.shared_settings.clone())
    }
}

/// Requests the digest of the client CAs and revocation lists of each of one node's listeners.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ClientCasQuery {}

impl PeerQuery for ClientCasQuery {
    const KIND: &'static str = "client_cas";
    const IS_ABOUT_NODE: bool = true;
    type Answer = BTreeMap<String, String>;

    async fn answer(self, state: &state::State) -> Result<Self::Answer, ApiError> {
        let digests = state.node()?.client_ca_digests();
        Ok(digests.map(|(name, it)| (name, it.to_string())).collect())
    }
}

async fn show(State(state): State<SharedState>) -> Result<Json<AlarmList>, ApiError> {
    // A node that waits for a cluster, or for the floor, reports only its own alarms.
    let (mut alarms, missing) = match state.node() {
        Err(_) => (AlarmsQuery {}.answer(&state).await?, Vec::new()),
        Ok(_) => {
            let cluster = state.cluster()?;
            let (mut gathered, mut settings, client_cas) = tokio::join!(
                peer_query::all(cluster, &AlarmsQuery {}),
                peer_query::all(cluster, &SettingsQuery {}),
                peer_query::all(cluster, &ClientCasQuery {})
            );
            let mut alarms = Vec::new();
            let stored = cluster.settings.view().stored;
            if stored.agreed.is_some() {
                for (key, value) in state.catalog()?.values(&stored) {
                    alarms.extend(of_files(cluster, &stored, &key, &value));
                    for (_, at_start) in &mut settings.answers {
                        at_start.remove(&key);
                    }
                }
            }
            alarms.extend(of_settings(&settings.answers));
            alarms.extend(of_client_cas(&client_cas.answers));
            for member in cluster.status().members {
                // The query leaves out the members that are down.
                if member.this && member.state == "down" {
                    alarms.extend(AlarmsQuery {}.answer(&state).await?);
                }
                alarms.extend(of_slow_node(&member, &mut gathered));
            }
            alarms.extend(gathered.answers.into_iter().flat_map(|(_, alarms)| alarms));
            (alarms, gathered.missing)
        }
    };
    // Every node reports the alarms of the cluster.
    alarms.sort();
    alarms.dedup();
    if let Ok(cluster) = state.formed_cluster() {
        heavy_users::name_heavy_users(cluster, &mut alarms).await;
    }
    Ok(Json(AlarmList { alarms, missing }))
}
