//! Counts the clients that a change of a setting would refuse when they connect.

use std::collections::BTreeMap;

use magpie_broker::Census;
use magpie_cluster::{Cluster, SettingValues};
use serde::{Deserialize, Serialize};

use super::Changed;
use crate::error::ApiError;
use crate::peer_query::{self, PeerQuery};
use crate::state::State;

const BIND: &str = "auth.bind_client_ids";
const CERTIFICATE_ID: &str = "auth.certificate_client_id";
const LIFETIME: &str = "auth.jwt_lifetime_max";

/// Counts the clients of one node.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct CensusQuery {}

/// The counts of one node.
#[derive(Serialize, Deserialize)]
pub(crate) struct Counts {
    clients: Census,
    /// The offline sessions of the partitions that the node leads.
    offline: usize,
}

impl PeerQuery for CensusQuery {
    const KIND: &'static str = "census";
    type Answer = Counts;

    async fn answer(self, state: &State) -> Result<Counts, ApiError> {
        let groups = state.formed_cluster()?.status().groups.into_iter();
        let led = groups.filter(|it| it.leading).filter_map(|it| it.holds);
        Ok(Counts {
            offline: led.map(|it| it.sessions_detached).sum(),
            clients: state.node()?.census().await,
        })
    }
}

/// Describes the clients that a change locks out, if there may be any. `after` has all settings,
/// as they are with the change.
pub(super) async fn of(
    cluster: &Cluster,
    change: &Changed,
    after: &SettingValues,
) -> Option<String> {
    let Changed { name, from, to, .. } = change;
    let seconds = || Some(humantime::parse_duration(to.as_str()?).ok()?.as_secs());
    let limit = to.as_u64().or_else(seconds).map_or(0, |it| it as usize);
    let is_lowered = to.as_u64() < from.as_u64();
    let is_on = |setting: &str| after.get(setting).is_some_and(|it| *it == true);
    let describe: fn(&[Counts], usize) -> Option<String> = match name.as_str() {
        BIND if is_on(BIND) && is_on(CERTIFICATE_ID) => |nodes, _| {
            refused(
                nodes,
                |it| it.unbound.saturating_sub(it.unbound_certified),
                "USER-DEVICE",
            )
        },
        BIND if is_on(BIND) => |nodes, _| refused(nodes, |it| it.unbound, "USER-DEVICE"),
        CERTIFICATE_ID if is_on(CERTIFICATE_ID) => {
            |nodes, _| refused(nodes, |it| it.misnamed, "the names in their certificates")
        }
        // The clients with certificates lose their exemption.
        CERTIFICATE_ID if is_on(BIND) => {
            |nodes, _| refused(nodes, |it| it.unbound_certified, "USER-DEVICE")
        }
        LIFETIME if limit > 0 => beyond_lifetime,
        "cluster.sessions_max" if is_lowered => beyond_sessions_max,
        // Here, 0 means no limit.
        "cluster.user_sessions_max" if limit > 0 && (is_lowered || *from == 0) => beyond_user_max,
        _ => return None,
    };
    let gathered = peer_query::all(cluster, &CensusQuery {}).await;
    let counts = Vec::from_iter(gathered.answers.into_iter().map(|it| it.1));
    let mut parts = Vec::from_iter(describe(&counts, limit));
    if !gathered.missing.is_empty() {
        let nodes = Vec::from_iter(gathered.missing.into_iter().map(|it| it.node));
        let nodes = nodes.join(", ");
        parts.push(format!(
            "may lock out clients on {nodes}, which were not counted"
        ));
    }
    (!parts.is_empty()).then(|| format!("{name} = {to} {}", parts.join(". It also ")))
}

/// Describes the clients that `count` selects, whose client ids lack the `required` form.
fn refused(nodes: &[Counts], count: fn(&Census) -> usize, required: &str) -> Option<String> {
    let connected: usize = nodes.iter().map(|it| it.clients.connected).sum();
    let refused: usize = nodes.iter().map(|it| count(&it.clients)).sum();
    (refused > 0).then(|| {
        format!(
            "locks out {refused} of {connected} connected clients when they reconnect, because their client ids are not {required}"
        )
    })
}

fn beyond_lifetime(nodes: &[Counts], limit_s: usize) -> Option<String> {
    let longest_s = nodes.iter().map(|it| it.clients.token_lifetime_s).max()?;
    let tokens = match longest_s {
        u64::MAX => "have no valid iat or exp".to_owned(),
        _ => format!("are valid for up to {longest_s} s"),
    };
    (longest_s > limit_s as u64).then(|| {
        format!("locks out connected clients when they reconnect, because their tokens {tokens}")
    })
}

fn beyond_sessions_max(nodes: &[Counts], limit: usize) -> Option<String> {
    let sessions: usize = nodes
        .iter()
        .map(|it| it.clients.persistent + it.offline)
        .sum();
    let excess = sessions.checked_sub(limit)?;
    let zero = if limit == 0 {
        " (0 does not mean unlimited)"
    } else {
        ""
    };
    Some(format!(
        "locks out clients that need a new persistent session{zero}, and {excess} of the {sessions} clients that have one when their sessions end"
    ))
}

fn beyond_user_max(nodes: &[Counts], limit: usize) -> Option<String> {
    let mut users = BTreeMap::<&str, usize>::new();
    for (user, clients) in nodes.iter().flat_map(|it| &it.clients.users) {
        *users.entry(user).or_default() += clients;
    }
    let excess: usize = users.values().map(|it| it.saturating_sub(limit)).sum();
    let (heaviest, most) = users.into_iter().max_by_key(|it| it.1)?;
    (excess > 0).then(|| {
        format!(
            "locks out at least {excess} connected clients when they need a new session; the user {heaviest:?} has {most} clients"
        )
    })
}
