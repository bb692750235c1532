//! Queries to other nodes, for what only each node knows itself, such as its clients.
//!
//! A [`PeerQuery`] names its response and says how a node computes it. [`all`] sends it to the members and lists those that did not respond. A new
//! query also needs a line in `peer_service`.
//!
//! Nodes of different releases query each other. A node rejects a query with a field that it does not know, because ignoring a condition would give a
//! wrong result. It ignores unknown fields of a response.

use std::time::Duration;

use magpie_cluster::{Cluster, NodeQueries, QueryError};
use magpie_state::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::state::State;

/// A query from one node to another. It has `#[serde(deny_unknown_fields)]`, and omits unset options.
pub(crate) trait PeerQuery: Serialize + DeserializeOwned + Send + Sync {
    /// The name on the wire. A query whose meaning changes needs a new one.
    const KIND: &'static str;
    /// Whether it concerns the node itself, so that it is also sent to and from nodes that serve no clients.
    const IS_ABOUT_NODE: bool = false;
    /// How long [`one`] waits for a reachable node.
    const WITHIN: Duration = NodeQueries::ANSWER_WITHIN;
    /// The response of one node.
    type Answer: Serialize + DeserializeOwned + Send;

    /// Runs the query on this node.
    fn answer(self, state: &State) -> impl Future<Output = Result<Self::Answer, ApiError>> + Send;
}

/// The answers of all nodes.
pub(crate) struct Gathered<A> {
    /// Each with the name of its node. This node's comes first.
    pub(crate) answers: Vec<(String, A)>,
    pub(crate) missing: Vec<MissingNode>,
}

impl<A> FromIterator<(String, Result<A, QueryError>)> for Gathered<A> {
    fn from_iter<I: IntoIterator<Item = (String, Result<A, QueryError>)>>(results: I) -> Self {
        let (mut answers, mut missing) = (Vec::new(), Vec::new());
        for (node, result) in results {
            match result.map_err(|error| error.to_string()) {
                Ok(answer) => answers.push((node, answer)),
                Err(error) => missing.push(MissingNode { node, error }),
            }
        }
        Self { answers, missing }
    }
}

/// A node that did not respond. Its part is not in the response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MissingNode {
    /// The name of the node.
    pub node: String,
    /// The reason, phrased to follow the name of the node.
    pub error: String,
}

/// Queries every member that the query concerns. Takes some seconds if one is unresponsive.
pub(crate) async fn all<Q: PeerQuery>(cluster: &Cluster, query: &Q) -> Gathered<Q::Answer> {
    let question = encode(query).into();
    let asked = if Q::IS_ABOUT_NODE {
        cluster.queries.ask_all(Q::KIND, question).await
    } else {
        cluster.queries.ask_serving(Q::KIND, question).await
    };
    asked
        .into_iter()
        .map(|it| (it.name, it.answer.and_then(|answer| decode::<Q>(&answer))))
        .collect()
}

/// Queries the members with this name or id, as [`all`] does.
///
/// # Errors
/// There is no such member. The error names the parameter `node`.
pub(crate) async fn named<Q: PeerQuery>(
    cluster: &Cluster,
    name: &str,
    query: &Q,
) -> Result<Gathered<Q::Answer>, ApiError> {
    let mut members = cluster.status().members;
    members.retain(|member| member.name == name || member.id == name);
    if members.is_empty() {
        let why = format!("the cluster has no node \"{name}\"");
        return Err(ApiError::bad_request(&why).field("node"));
    }
    let mut results = Vec::new();
    for member in members {
        if let ("up", Ok(id)) = (&*member.state, u64::from_str_radix(&member.id, 16)) {
            results.push((member.name, one(cluster, NodeId(id), query).await));
        }
    }
    Ok(Gathered::from_iter(results))
}

/// Queries one node.
///
/// # Errors
/// [`QueryError`].
pub(crate) async fn one<Q: PeerQuery>(
    cluster: &Cluster,
    node: NodeId,
    query: &Q,
) -> Result<Q::Answer, QueryError> {
    let answer = cluster
        .queries
        .ask_within(node, Q::KIND, encode(query).into(), Q::WITHIN)
        .await?;
    decode::<Q>(&answer)
}

/// Queries every partition once: at this node if it has a replica, else at the leader.
pub(crate) async fn of_sessions<Q: PeerQuery>(
    cluster: &Cluster,
    query: impl Fn(Vec<u16>) -> Q,
) -> Gathered<Q::Answer> {
    let holders = cluster.inspector.session_holders().into_iter();
    let asked = holders.map(|(holder, partitions)| {
        let partitions: Vec<u16> = partitions.into_iter().map(|it| it.0).collect();
        let query = query(partitions.clone());
        async move {
            match holder {
                Some(holder) => (cluster.name_of(holder), one(cluster, holder, &query).await),
                None => {
                    let ids = partitions.iter().copied().map(magpie_state::PartitionId);
                    let why = match cluster.outages.check(ids) {
                        Err(outage) => outage.to_string(),
                        Ok(()) => format!("partitions {partitions:?} have no known leader"),
                    };
                    (String::from("the cluster"), Err(QueryError::Failed(why)))
                }
            }
        }
    });
    Gathered::from_iter(futures::future::join_all(asked).await)
}

/// Adds the missing nodes of another query, keeping the first reason for each node.
pub(crate) fn add_missing(missing: &mut Vec<MissingNode>, more: Vec<MissingNode>) {
    for one in more {
        if missing.iter().all(|it| it.node != one.node) {
            missing.push(one);
        }
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("queries and responses have only string keys")
}

fn decode<Q: PeerQuery>(answer: &[u8]) -> Result<Q::Answer, QueryError> {
    serde_json::from_slice(answer).map_err(|error| {
        tracing::warn!(kind = Q::KIND, %error, "the answer of another node cannot be read");
        QueryError::Failed(String::from("its response is of an incompatible version"))
    })
}
