//! `/topics`: the topic filters that connected clients subscribe to.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use magpie_access::Scope::Read;
use magpie_broker::{FilterQuery, Search};
use serde::{Deserialize, Serialize};

use super::page::limit;
use crate::error::ApiError;
use crate::extract::Query;
use crate::peer_query::{self, MissingNode, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

const LIMIT_MAX: usize = 1000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/topics", list)
            .scopes(&[Read])
            .with_query()
            .doc(
                "listTopics",
                "List the topic filters that connected clients subscribe to",
            )
            .response(200, "One page."),
    ]
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
struct Params {
    #[cfg_attr(test, schemars(description = format!("The most entries to return: 1 to {LIMIT_MAX}, by default 100.")))]
    limit: Option<usize>,
    /// The `next` of the previous page.
    after: Option<String>,
    /// Only filters that begin with this.
    prefix: Option<String>,
    /// Only filters that contain this, in any letter case.
    search: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct TopicList {
    /// Ordered by filter.
    topics: Vec<Topic>,
    /// The `after` for the next page; null on the last page.
    next: Option<String>,
    /// Nodes that did not respond.
    missing: Vec<MissingNode>,
}

#[derive(Serialize, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct Topic {
    /// The topic filter, with `$share/NAME/` if it is shared.
    filter: String,
    /// The number of subscribed clients.
    subscribers: usize,
    /// The names of the nodes that they are connected to.
    nodes: Vec<String>,
}

/// A page of the filters of a node.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FiltersQuery {
    limit: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    after: Option<String>,
    prefix: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    search: Option<String>,
}

/// One node's part of a page.
#[derive(Serialize, Deserialize)]
pub(crate) struct Part {
    /// With the number of subscribers.
    filters: BTreeMap<String, usize>,
    has_more: bool,
}

impl PeerQuery for FiltersQuery {
    const KIND: &'static str = "topics";
    type Answer = Part;

    async fn answer(self, state: &state::State) -> Result<Part, ApiError> {
        let query = FilterQuery {
            limit: self.limit.min(LIMIT_MAX),
            after: self.after,
            prefix: self.prefix,
            search: self.search.as_deref().map(Search::new),
        };
        let page = state.node()?.find_filters(query).await;
        Ok(Part {
            filters: page.filters,
            has_more: page.has_more,
        })
    }
}

async fn list(
    State(state): State<SharedState>,
    Query(page): Query<Params>,
) -> Result<Json<TopicList>, ApiError> {
    let limit = limit(page.limit, LIMIT_MAX);
    let wanted = FiltersQuery {
        limit,
        after: page.after,
        prefix: page.prefix.unwrap_or_default(),
        search: page.search,
    };
    let gathered = peer_query::all(state.formed_cluster()?, &wanted).await;
    let (topics, has_more) = merge(gathered.answers, limit);
    let last = topics.last().filter(|_| has_more);
    Ok(Json(TopicList {
        next: last.map(|last| last.filter.clone()),
        topics,
        missing: gathered.missing,
    }))
}

/// One page out of the same page of each node. Whether there is more behind it.
fn merge(parts: Vec<(String, Part)>, limit: usize) -> (Vec<Topic>, bool) {
    let mut has_more = false;
    let mut merged: BTreeMap<String, Topic> = BTreeMap::new();
    for (node, part) in parts {
        has_more |= part.has_more;
        for (filter, subscribers) in part.filters {
            let topic = merged.entry(filter.clone()).or_insert_with(|| Topic {
                filter,
                subscribers: 0,
                nodes: Vec::new(),
            });
            topic.subscribers += subscribers;
            topic.nodes.push(node.clone());
        }
    }
    has_more |= merged.len() > limit;
    (merged.into_values().take(limit).collect(), has_more)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_nodes_become_one() {
        let part = |filters: &[(&str, usize)]| Part {
            filters: filters
                .iter()
                .map(|(filter, count)| ((*filter).to_owned(), *count))
                .collect(),
            has_more: false,
        };
        let topic = |filter: &str, subscribers, nodes: &[&str]| Topic {
            filter: filter.to_owned(),
            subscribers,
            nodes: nodes.iter().map(|&node| node.to_owned()).collect(),
        };
        let parts = || {
            vec![
                ("n1".to_owned(), part(&[("a", 1), ("c", 5)])),
                ("n2".to_owned(), part(&[("a", 2), ("b", 1)])),
            ]
        };
        let first = vec![topic("a", 3, &["n1", "n2"]), topic("b", 1, &["n2"])];
        assert_eq!(merge(parts(), 2), (first, true));
        let (all, has_more) = merge(parts(), 3);
        assert_eq!((all.len(), has_more), (3, false));
    }
}
