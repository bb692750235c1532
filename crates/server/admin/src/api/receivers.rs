//! `/receivers`: the subscriptions that match a topic.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use magpie_access::Scope::Read;
use magpie_broker::ReceiverPlace;
use magpie_codec::{Text, TopicName};
use magpie_state::{ClientId, PartitionId};
use serde::{Deserialize, Serialize};

use super::page::limit;
use crate::error::ApiError;
use crate::extract::Query;
use crate::peer_query::{self, MissingNode, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

/// The most entries on one page.
pub const LIMIT_MAX: usize = 1000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/receivers", list)
            .scopes(&[Read])
            .with_query()
            .doc("listReceivers", "List the subscriptions that match a topic, of connected and offline clients")
            .response(200, "One page. A client with several matching subscriptions is listed for each, but gets a message once."),
    ]
}

/// The query of `GET /receivers`.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Params {
    /// The topic name.
    pub topic: String,
    /// The most entries to return.
    #[cfg_attr(test, schemars(description = format!("The most entries to return: 1 to {LIMIT_MAX}, by default 100.")))]
    pub limit: Option<usize>,
    /// The `next` of the previous page.
    pub after: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct ReceiverList {
    /// Ordered by client identifier, then by filter.
    receivers: Vec<Receiver>,
    /// The `after` for the next page; null on the last page.
    next: Option<String>,
    /// Nodes that did not respond.
    missing: Vec<MissingNode>,
}

/// A subscription that matches a topic.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Receiver {
    /// The client identifier.
    pub client: String,
    /// The name of the node that the client is connected to; null if it is offline, and QoS 1 and 2 messages are queued for it.
    pub node: Option<String>,
    /// The topic filter. Of the members of a shared subscription (`$share/NAME/...`), one gets each message.
    pub filter: String,
    /// The maximum QoS of the subscription: 0, 1 or 2.
    pub qos: u8,
}

/// Subscriptions of connected clients.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ConnectedReceiversQuery {
    topic: String,
    limit: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    after: Option<ClientAndFilter>,
}

/// Subscriptions of offline clients whose sessions are in these partitions.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct OfflineReceiversQuery {
    topic: String,
    partitions: Vec<u16>,
    limit: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    after: Option<ClientAndFilter>,
}

/// The sort key of a receiver; a page begins after one.
type ClientAndFilter = (String, String);

/// Ordered by client, then by filter.
type Found = Vec<(ClientAndFilter, u8)>;

impl PeerQuery for ConnectedReceiversQuery {
    const KIND: &'static str = "receivers";
    type Answer = Found;

    async fn answer(self, state: &state::State) -> Result<Found, ApiError> {
        let after = self.after.map(|(client, filter)| {
            let client = text(&client)?;
            Ok::<_, ApiError>(ReceiverPlace { client, filter })
        });
        let (topic, after) = (topic_name(&self.topic)?, after.transpose()?);
        let page = state
            .node()?
            .receivers(topic, after, self.limit.min(LIMIT_MAX + 1));
        let found = page.await.receivers.into_iter();
        let found = found.map(|it| ((it.place.client.to_string(), it.place.filter), it.qos as u8));
        Ok(found.collect())
    }
}

impl PeerQuery for OfflineReceiversQuery {
    const KIND: &'static str = "away-receivers";
    type Answer = Found;

    async fn answer(self, state: &state::State) -> Result<Found, ApiError> {
        let after = self.after.map(|(client, filter)| {
            let client = ClientId(text(&client)?);
            Ok::<_, ApiError>((client, filter))
        });
        let (topic, after) = (topic_name(&self.topic)?, after.transpose()?);
        let partitions: Vec<_> = self.partitions.into_iter().map(PartitionId).collect();
        let limit = self.limit.min(LIMIT_MAX + 1);
        let away =
            state
                .formed_cluster()?
                .inspector
                .away_receivers(&partitions, &topic, after, limit);
        let away = away.await?.into_iter();
        let found = away.map(|it| ((it.client.to_string(), it.filter), it.qos as u8));
        Ok(found.collect())
    }
}

async fn list(
    State(state): State<SharedState>,
    Query(page): Query<Params>,
) -> Result<Json<ReceiverList>, ApiError> {
    let cluster = state.formed_cluster()?;
    let topic = topic_name(&page.topic)?.to_string();
    let limit = limit(page.limit, LIMIT_MAX);
    let after = page.after.as_deref().map(place).transpose()?;
    // One more each, to know whether there are more.
    let connected = ConnectedReceiversQuery {
        topic: topic.clone(),
        limit: limit + 1,
        after: after.clone(),
    };
    let away = |partitions| OfflineReceiversQuery {
        topic: topic.clone(),
        partitions,
        limit: limit + 1,
        after: after.clone(),
    };
    let (connected, away) = tokio::join!(
        peer_query::all(cluster, &connected),
        peer_query::of_sessions(cluster, away)
    );
    let mut missing = connected.missing;
    peer_query::add_missing(&mut missing, away.missing);
    let mut all: BTreeMap<ClientAndFilter, (Option<String>, u8)> = BTreeMap::new();
    for (node, found) in connected.answers {
        let found = found.into_iter();
        all.extend(found.map(|(place, qos)| (place, (Some(node.clone()), qos))));
    }
    for (place, qos) in away.answers.into_iter().flat_map(|(_, found)| found) {
        // A client that has just connected is in both lists.
        all.entry(place).or_insert((None, qos));
    }
    let has_more = all.len() > limit;
    let rows = all.into_iter().take(limit);
    let receivers: Vec<Receiver> = rows
        .map(|((client, filter), (node, qos))| Receiver {
            client,
            node,
            filter,
            qos,
        })
        .collect();
    let last = receivers.last().filter(|_| has_more);
    Ok(Json(ReceiverList {
        next: last.map(cursor),
        receivers,
        missing,
    }))
}

/// Both can have any character: the length of the first says where it ends.
fn cursor(last: &Receiver) -> String {
    format!("{} {}{}", last.client.len(), last.client, last.filter)
}

fn place(after: &str) -> Result<ClientAndFilter, ApiError> {
    let place = after.split_once(' ').and_then(|(length, rest)| {
        let (client, filter) = rest.split_at_checked(length.parse().ok()?)?;
        Some((client.to_owned(), filter.to_owned()))
    });
    place.ok_or_else(|| {
        ApiError::bad_request(&"\"after\" is not the \"next\" of a page").field("after")
    })
}

fn topic_name(text: &str) -> Result<TopicName, ApiError> {
    TopicName::try_from(text).map_err(|error| ApiError::bad_request(&error).field("topic"))
}

fn text(client: &str) -> Result<Text, ApiError> {
    Text::try_from(client).map_err(|error| ApiError::bad_request(&error).field("after"))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_page_goes_on_where_the_one_before_ended() {
        for client in ["", "phone 7", "7 ü"] {
            let receiver = Receiver {
                client: client.to_owned(),
                node: None,
                filter: String::from("chat/ +/#"),
                qos: 1,
            };
            let expected = (client.to_owned(), receiver.filter.clone());
            assert_eq!(place(&cursor(&receiver)).unwrap(), expected);
        }
        for wrong in ["", "phone", "9 phone", "x phone", "1 ü"] {
            assert!(place(wrong).is_err(), "{wrong}");
        }
    }
}
