//! `/top`: the users who take most of each shared limit.
//!
//! Every node reports on all its replicas, and the most recent replica of each partition counts.
//! The result thus survives a node that is silent, or too old to know the query.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::State;
use futures::future::join_all;
use magpie_access::Scope::Read;
use magpie_cluster::{Cluster, ReplicaUsage, SharedResource};
use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::peer_query::{self, MissingNode, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

const LISTED_MAX: usize = 10;
/// A user can be among the heaviest of the cluster without being so in any partition.
const REPLICA_USERS_MAX: usize = 3 * LISTED_MAX;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/top", show)
            .scopes(&[Read])
            .doc(
                "listTopUsers",
                "List the users who take most of each shared limit",
            )
            .response(200, "The heaviest users of the whole cluster."),
    ]
}

/// The heaviest users of the cluster.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TopList {
    /// One entry for each shared limit.
    pub limits: Vec<TopLimit>,
    /// Nodes that did not respond. Other replicas stand in for theirs.
    pub missing: Vec<MissingNode>,
}

/// The heaviest users of one shared limit.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TopLimit {
    /// The name of the limit, such as `history_bytes`, `keys`, `sessions` or `queued_bytes`.
    pub name: String,
    /// Whether the amounts are bytes.
    pub in_bytes: bool,
    /// Up to ten users, the heaviest first.
    pub users: Vec<TopUser>,
    /// The partitions that are not counted, because no node reported on them.
    pub missing_partitions: Vec<u16>,
}

/// One user's part of a shared limit.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TopUser {
    /// The user name; null for all clients without one, and for the queues of share groups.
    pub user: Option<String>,
    /// The user has at least this much, summed over the partitions.
    pub amount: u64,
}

/// Requests the heaviest users of one node's replicas.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TopQuery {
    /// A node leaves out the names that it does not know.
    limits: BTreeSet<String>,
}

impl PeerQuery for TopQuery {
    const KIND: &'static str = "top";
    const IS_ABOUT_NODE: bool = true;
    type Answer = BTreeMap<String, Vec<ReplicaUsage>>;

    async fn answer(self, state: &state::State) -> Result<Self::Answer, ApiError> {
        let inspector = &state.formed_cluster()?.inspector;
        let mut resources = Vec::from_iter(SharedResource::all());
        resources.retain(|it| self.limits.contains(it.name()));
        let reading = resources.into_iter().map(|resource| async move {
            let replicas = inspector.heavy_users(resource, REPLICA_USERS_MAX).await;
            (resource.name().to_owned(), replicas)
        });
        Ok(join_all(reading).await.into_iter().collect())
    }
}

async fn show(State(state): State<SharedState>) -> Result<Json<TopList>, ApiError> {
    let resources = Vec::from_iter(SharedResource::all());
    Ok(Json(gather(state.formed_cluster()?, &resources).await))
}

/// Queries all nodes. The result has one entry for each of `resources`, in their order.
pub(crate) async fn gather(cluster: &Cluster, resources: &[SharedResource]) -> TopList {
    let limits = resources.iter().map(|it| it.name().to_owned()).collect();
    let gathered = peer_query::all(cluster, &TopQuery { limits }).await;
    let limits = resources.iter().map(|resource| {
        let answers = gathered.answers.iter();
        let replicas = answers.filter_map(|(_, answer)| answer.get(resource.name()));
        sum(
            *resource,
            replicas.flatten().collect(),
            cluster.partitions(),
        )
    });
    TopList {
        limits: limits.collect(),
        missing: gathered.missing,
    }
}

fn sum(resource: SharedResource, mut replicas: Vec<&ReplicaUsage>, partitions: u16) -> TopLimit {
    replicas.sort_by_key(|it| Reverse(it.applied));
    let mut missing = BTreeSet::from_iter(0..partitions);
    replicas.retain(|it| missing.remove(&it.partition));
    let mut totals = BTreeMap::<&str, u64>::new();
    for (user, amount) in replicas.iter().flat_map(|it| &it.users) {
        let total = totals.entry(user).or_default();
        *total = total.saturating_add(*amount);
    }
    let mut users = Vec::from_iter(totals.into_iter().map(|(user, amount)| TopUser {
        user: (!user.is_empty()).then(|| user.to_owned()),
        amount,
    }));
    users.sort_by_key(|it| Reverse(it.amount));
    users.truncate(LISTED_MAX);
    TopLimit {
        name: resource.name().to_owned(),
        in_bytes: resource.counts_bytes(),
        users,
        missing_partitions: missing.into_iter().collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_recent_replica_of_each_partition_counts_once() {
        let replica = |partition, applied, users: &[(&str, u64)]| ReplicaUsage {
            partition,
            applied,
            users: users.iter().map(|it| (it.0.to_owned(), it.1)).collect(),
        };
        let replicas = [
            replica(0, 7, &[("stale", 90)]),
            replica(0, 8, &[("ann", 5), ("ben", 4)]),
            replica(0, 8, &[("ann", 5), ("ben", 4)]),
            replica(2, 1, &[("ben", 3), ("", 1)]),
        ];
        let top = sum(SharedResource::QueuedBytes, replicas.iter().collect(), 3);
        let users = Vec::from_iter(top.users.iter().map(|it| (it.user.as_deref(), it.amount)));
        assert_eq!(users, [(Some("ben"), 7), (Some("ann"), 5), (None, 1)]);
        assert_eq!(top.missing_partitions, [1]);
    }
}
