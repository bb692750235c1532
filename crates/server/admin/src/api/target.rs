//! The parameters `node` and `nodes`, which select the nodes that a request is about.
//!
//! A load balancer does not let its caller choose a node, and never reaches one that is not ready.
//! So the responding node queries the selected ones.

use serde::{Deserialize, Serialize};

use super::nodes;
use crate::error::ApiError;
use crate::peer_query::{self, PeerQuery};
use crate::state::State;

/// Describes the 404 of [`ask`].
pub(super) const UNKNOWN: &str = "There is no such node.";
/// Describes the 409 of [`ask`].
pub(super) const AMBIGUOUS: &str = "The name is ambiguous.";

/// The query of a request about one node.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Target {
    /// The name or id of the node; by default the responding one.
    pub node: Option<String>,
}

/// The query of a request about one node, or about all.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Targets {
    /// The name or id of the node; by default the responding one. It overrides `nodes`.
    pub node: Option<String>,
    /// `all`: every node of the cluster.
    pub nodes: Option<Nodes>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(inline))]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "comments would make the schema a oneOf")]
pub enum Nodes {
    All,
}

impl Targets {
    /// Selects every node of the cluster.
    pub const ALL: Self = Self {
        node: None,
        nodes: Some(Nodes::All),
    };

    /// Selects the node with this name or id.
    pub fn named(node: &str) -> Self {
        Self {
            node: Some(node.to_owned()),
            nodes: None,
        }
    }

    /// Whether the request is about the responding node.
    pub const fn is_default(&self) -> bool {
        self.node.is_none() && self.nodes.is_none()
    }

    pub(super) const fn is_all(&self) -> bool {
        self.node.is_none() && self.nodes.is_some()
    }

    /// Runs a query about a client, and returns the answer of the node that has it, with the node's
    /// name. `rank` is `None` for a node without the client. The highest wins, because two nodes
    /// have a client during its takeover.
    ///
    /// # Errors
    /// 404 only if all selected nodes have answered, and otherwise 503.
    pub(super) async fn find_client<Q: PeerQuery>(
        &self,
        state: &State,
        client: &str,
        query: Q,
        rank: fn(&Q::Answer) -> Option<u64>,
    ) -> Result<(String, Q::Answer), ApiError> {
        let cluster = state.formed_cluster()?;
        let (gathered, place) = match &self.node {
            Some(node) => (peer_query::named(cluster, node, &query).await?, &**node),
            None if self.is_all() => (peer_query::all(cluster, &query).await, "any node"),
            None => {
                let name = cluster.name_of(cluster.node_id());
                let own = [(name, Ok(query.answer(state).await?))];
                (
                    own.into_iter().collect(),
                    "this node; nodes=all searches the cluster",
                )
            }
        };
        let found = gathered
            .answers
            .into_iter()
            .filter(|(_, it)| rank(it).is_some());
        let found = found.max_by_key(|(_, it)| rank(it));
        found.ok_or_else(|| match gathered.missing.first() {
            None => ApiError::not_found(format!("client \"{client}\" is not connected to {place}")),
            Some(missing) => ApiError::unavailable(&format!(
                "client \"{client}\" is not on the nodes that answered, and {} {}",
                missing.node, missing.error
            )),
        })
    }
}

/// Runs a query on the node with this name or id, or else on this one.
///
/// # Errors
/// [`UNKNOWN`], [`AMBIGUOUS`], or 503 if the query fails on another node.
pub(super) async fn ask<Q: PeerQuery>(
    state: &State,
    node: Option<&str>,
    query: Q,
) -> Result<Q::Answer, ApiError> {
    let Some(node) = node else {
        return query.answer(state).await;
    };
    let cluster = if Q::IS_ABOUT_NODE {
        state.member_cluster()?
    } else {
        state.formed_cluster()?
    };
    let member = nodes::find(cluster, node).map_err(|error| error.field("node"))?;
    if member.this {
        return query.answer(state).await;
    }
    let answer = peer_query::one(cluster, nodes::id_of(&member)?, &query).await;
    answer.map_err(|error| ApiError::unavailable(&format!("{} {error}", member.name)))
}
