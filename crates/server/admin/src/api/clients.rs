//! `/clients`: the clients that are connected to this node, or to any node.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use axum::Json;
use axum::extract::State;
use magpie_access::Scope::{Backend, Read};
use magpie_access::{BanTarget, KeyHash, Network};
use magpie_broker::{CertificateDetails, ClientInfo, ClientPlace, ClientQuery, Search};
use magpie_codec::Text;
use magpie_state::ClientId;
use serde::{Deserialize, Serialize};

use super::page::limit;
use super::target::{Nodes, Targets};
use crate::error::ApiError;
use crate::extract::{Path, Query};
use crate::peer_query::{self, MissingNode, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

const LIMIT_MAX: usize = 10_000;
/// The limit with `nodes=all`, where each node may send this many.
const LIMIT_MAX_OF_ALL: usize = 1000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/clients", list)
            .scopes(&[Read])
            .per_node()
            .doc(
                "listClients",
                "List the clients connected to this node, or to any",
            )
            .response(200, "One page."),
        Route::get("/clients/{id}", show)
            .scopes(&[Read, Backend])
            .per_node()
            .doc(
                "getClient",
                "Get a client connected to this node, or to any",
            )
            .parameter("id", "The client identifier.")
            .response(200, "The client.")
            .response(404, "The client is not connected to a selected node.")
            .response(503, "The client may be on a node that does not respond."),
    ]
}

/// The query of `GET /clients`.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Params {
    /// The most entries to return: 1 to 10000, or to 1000 with `nodes=all` or `node`; by default 100.
    pub limit: Option<usize>,
    /// The `next` of the previous page.
    pub after: Option<String>,
    /// Only client identifiers that begin with this.
    pub prefix: Option<String>,
    /// Only the clients of this user.
    pub user: Option<String>,
    /// Only clients whose identifier or user name contains this, in any letter case.
    pub search: Option<String>,
    /// Only clients with this IP address, or in this network, such as `192.0.2.0/24`.
    pub address: Option<String>,
    /// Only the clients of the node with this name or id, which may be any member. The response is as with `nodes=all`.
    pub node: Option<String>,
    /// The sort order.
    #[serde(default, skip_serializing_if = "Order::is_default")]
    #[cfg_attr(test, schemars(!skip_serializing_if))]
    pub order: Order,
    /// `all`: the clients of the whole cluster. By default, those of this node.
    pub nodes: Option<Nodes>,
}

/// The sort order.
#[derive(Deserialize, Serialize, Clone, Copy, Default, PartialEq, Eq)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(inline))]
#[serde(rename_all = "lowercase")]
pub enum Order {
    /// By client identifier.
    #[default]
    Id,
    /// The most queued messages first. The numbers change between pages, so a client may appear twice or not at all.
    Waiting,
}

impl Order {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// A page of connected clients.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ClientList {
    /// The clients, in the requested order.
    pub clients: Vec<Client>,
    /// The number of matching clients on all pages, on the nodes that responded.
    pub total: usize,
    /// The `after` for the next page; null on the last page.
    pub next: Option<String>,
    /// With `nodes=all`: nodes that did not respond.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing: Option<Vec<MissingNode>>,
}

/// A connected client.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "ClientInfo"))]
pub struct Client {
    /// The client identifier.
    pub id: String,
    /// With `node` or `nodes=all`: the name of the node that it is connected to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The authenticated user name.
    pub user: Option<String>,
    /// The authentication method: `anonymous`, `users`, `scram`, `jwt`, `http` or `certificate`.
    pub authenticated_by: String,
    /// The client certificate; null without one, or if a proxy has ended TLS.
    pub certificate: Option<Certificate>,
    /// The client's address and port.
    pub remote: String,
    /// The name of the listener that accepted it, such as `mqtts` for `mqtts_listen`.
    pub listener: Option<String>,
    /// The MQTT version: `3.1`, `3.1.1` or `5.0`.
    pub version: String,
    /// When it connected, as Unix time in milliseconds.
    pub connected_at_ms: u64,
    /// When its last packet arrived, as Unix time in milliseconds.
    pub last_seen_ms: u64,
    /// The Keep Alive in seconds; 0 is off.
    pub keep_alive_s: u16,
    /// Orders the connections of one client: the newer one has the higher epoch.
    pub epoch: u64,
    /// The number of subscriptions, shared ones included.
    pub subscriptions: usize,
    /// PUBLISH packets from the client.
    pub messages_received: u64,
    /// Payload bytes from the client.
    pub bytes_received: u64,
    /// PUBLISH packets to the client.
    pub messages_sent: u64,
    /// Payload bytes to the client.
    pub bytes_sent: u64,
    /// Messages queued for it in the memory of its node.
    pub waiting: usize,
    /// The bytes of those messages.
    pub waiting_bytes: u64,
    /// QoS 1 and 2 messages that it has not acknowledged; null on a node of an earlier release.
    pub inflight: Option<u16>,
}

/// The certificate of a connected client.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(
    test,
    derive(schemars::JsonSchema),
    schemars(rename = "ClientCertificate")
)]
pub struct Certificate {
    /// The serial number, in upper-case hexadecimal.
    pub serial: String,
    /// The distinguished name of the CA.
    pub issuer: String,
    /// The SHA-256 of the public key in hexadecimal, which a ban names as `key:SHA256`.
    pub key_sha256: String,
    /// When the certificate expires, as Unix time in milliseconds.
    pub expires_ms: u64,
}

/// Requests a page of the clients of one node.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ClientsQuery {
    limit: usize,
    /// Queued messages (0 unless that is the order), and id.
    #[serde(skip_serializing_if = "Option::is_none")]
    after: Option<(usize, String)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    search: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<String>,
    order: Order,
}

/// One node's part of a page.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Part {
    clients: Vec<Client>,
    total: usize,
    has_more: bool,
}

impl ClientsQuery {
    /// The clients of a user, by id.
    pub(super) fn of_user(user: &str, after: Option<String>, limit: usize) -> Self {
        Self {
            limit,
            after: after.map(|after| (0, after)),
            prefix: None,
            user: Some(user.to_owned()),
            search: None,
            address: None,
            order: Order::Id,
        }
    }
}

impl PeerQuery for ClientsQuery {
    const KIND: &'static str = "clients";
    type Answer = Part;

    async fn answer(self, state: &state::State) -> Result<Part, ApiError> {
        let query = ClientQuery {
            limit: self.limit.min(LIMIT_MAX),
            after: self
                .after
                .map(|(waiting, client)| ClientPlace { waiting, client }),
            prefix: self.prefix,
            username: self.user,
            search: self.search.as_deref().map(Search::new),
            network: self.address.as_deref().map(network).transpose()?,
            slowest_first: self.order == Order::Waiting,
        };
        let page = state.node()?.find_clients(query).await;
        Ok(Part {
            clients: page.clients.iter().map(Client::from).collect(),
            total: page.total,
            has_more: page.has_more,
        })
    }
}

async fn list(
    State(state): State<SharedState>,
    Query(page): Query<Params>,
) -> Result<Json<ClientList>, ApiError> {
    let order = page.order;
    let is_local = page.nodes.is_none() && page.node.is_none();
    let limit_max = if is_local {
        LIMIT_MAX
    } else {
        LIMIT_MAX_OF_ALL
    };
    // Checked here too, or each node would be reported as missing.
    page.address.as_deref().map(network).transpose()?;
    let limit = limit(page.limit, limit_max);
    let wanted = ClientsQuery {
        limit,
        after: page.after.map(|after| order.place(after)).transpose()?,
        prefix: page.prefix,
        user: page.user,
        search: page.search,
        address: page.address,
        order,
    };
    let (part, missing) = match is_local {
        true => (wanted.answer(&state).await?, None),
        false => {
            let cluster = state.formed_cluster()?;
            let gathered = match &page.node {
                Some(node) => peer_query::named(cluster, node, &wanted).await?,
                None => peer_query::all(cluster, &wanted).await,
            };
            let part = merge(gathered.answers, order, limit);
            (part, Some(gathered.missing))
        }
    };
    let last = part.clients.last().filter(|_| part.has_more);
    Ok(Json(ClientList {
        next: last.map(|last| order.cursor(last)),
        clients: part.clients,
        total: part.total,
        missing,
    }))
}

/// Requests one client of a node.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct OneClientQuery {
    client: String,
}

impl PeerQuery for OneClientQuery {
    const KIND: &'static str = "clients.one";
    type Answer = Option<Client>;

    async fn answer(self, state: &state::State) -> Result<Option<Client>, ApiError> {
        let info = state.node()?.client(&client_id(&self.client)?);
        Ok(info.as_ref().map(Client::from))
    }
}

async fn show(
    State(state): State<SharedState>,
    Path(id): Path<String>,
    Query(targets): Query<Targets>,
) -> Result<Json<Client>, ApiError> {
    let query = OneClientQuery {
        client: client_id(&id)?.to_string(),
    };
    let found = targets.find_client(&state, &id, query, |it| Some(it.as_ref()?.epoch));
    let (node, client) = found.await?;
    Ok(Json(Client {
        node: (!targets.is_default()).then_some(node),
        ..client.ok_or_else(|| absent(&id))?
    }))
}

/// The first of all nodes' clients, by id, out of the first of each.
pub(super) fn merge_by_id(parts: Vec<(String, Part)>, limit: usize) -> Vec<Client> {
    merge(parts, Order::Id, limit).clients
}

/// One page out of the same page of each node.
fn merge(parts: Vec<(String, Part)>, order: Order, limit: usize) -> Part {
    let mut merged = Part::default();
    for (node, part) in parts {
        merged.total += part.total;
        merged.has_more |= part.has_more;
        merged
            .clients
            .extend(part.clients.into_iter().map(|client| Client {
                node: Some(node.clone()),
                ..client
            }));
    }
    // A client that moved between nodes during the query is on the newer one.
    let mut newest: HashMap<String, u64> = HashMap::new();
    for client in &merged.clients {
        let epoch = newest.entry(client.id.clone()).or_default();
        *epoch = client.epoch.max(*epoch);
    }
    merged
        .clients
        .retain(|client| newest.get(&client.id) == Some(&client.epoch));
    merged.clients.sort_by(|a, b| {
        let by_waiting = match order {
            Order::Id => std::cmp::Ordering::Equal,
            Order::Waiting => b.waiting.cmp(&a.waiting),
        };
        by_waiting.then_with(|| a.id.cmp(&b.id))
    });
    merged.has_more |= merged.clients.len() > limit;
    merged.clients.truncate(limit);
    merged
}

impl Order {
    /// Parses `after`.
    fn place(self, after: String) -> Result<(usize, String), ApiError> {
        if self == Self::Id {
            return Ok((0, after));
        }
        let place = after.split_once(' ').and_then(|(waiting, id)| {
            let waiting = waiting.parse().ok()?;
            Some((waiting, id.to_owned()))
        });
        let why = "\"after\" is not the \"next\" of a page in this order";
        place.ok_or_else(|| ApiError::bad_request(&why).field("after"))
    }

    /// The `after` of what follows this one.
    fn cursor(self, last: &Client) -> String {
        match self {
            Self::Id => last.id.clone(),
            Self::Waiting => format!("{} {}", last.waiting, last.id),
        }
    }
}

/// Parses a network as a ban does. An address is a network of one.
fn network(text: &str) -> Result<Network, ApiError> {
    let target = match text.parse() {
        Ok(IpAddr::V4(_)) => format!("network:{text}/32"),
        Ok(IpAddr::V6(_)) => format!("network:{text}/128"),
        Err(_) => format!("network:{text}"),
    };
    let Ok(BanTarget::Network(network)) = target.parse() else {
        let why = format!(
            "\"{text}\" is not an IP address such as 192.0.2.7, or a network such as 192.0.2.0/24"
        );
        return Err(ApiError::bad_request(&why).field("address"));
    };
    Ok(network)
}

pub(super) fn client_id(id: &str) -> Result<ClientId, ApiError> {
    Text::try_from(id).map(ClientId).map_err(|_| absent(id))
}

fn absent(id: &str) -> ApiError {
    ApiError::not_found(format!("client \"{id}\" is not connected to this node"))
}

impl From<&ClientInfo> for Client {
    fn from(info: &ClientInfo) -> Self {
        let unix_ms = |time: SystemTime| {
            let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
            u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
        };
        let details = info.certificate.as_ref().and_then(|it| it.details.as_ref());
        Self {
            id: info.client.to_string(),
            node: None,
            user: info.username.clone(),
            authenticated_by: info.authenticated_by.to_owned(),
            certificate: details.map(Certificate::from),
            remote: info.remote.to_string(),
            listener: info.listener.clone(),
            version: info.version.to_string(),
            connected_at_ms: unix_ms(info.connected_at),
            last_seen_ms: info.heard_ms,
            keep_alive_s: info.keep_alive_s,
            epoch: info.epoch.0,
            subscriptions: info.subscriptions,
            messages_received: info.messages_received,
            bytes_received: info.bytes_received,
            messages_sent: info.messages_sent,
            bytes_sent: info.bytes_sent,
            waiting: info.waiting,
            waiting_bytes: info.waiting_bytes as u64,
            inflight: Some(info.inflight),
        }
    }
}

impl From<&CertificateDetails> for Certificate {
    fn from(details: &CertificateDetails) -> Self {
        Self {
            serial: details.serial.clone(),
            issuer: details.issuer.clone(),
            key_sha256: KeyHash(details.key_sha256).to_string(),
            expires_ms: details.expires_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn client(id: &str, epoch: u64, waiting: usize) -> Client {
        Client {
            id: id.to_owned(),
            node: None,
            user: None,
            authenticated_by: String::from("anonymous"),
            certificate: None,
            remote: String::from("127.0.0.1:1"),
            listener: None,
            version: String::from("5.0"),
            connected_at_ms: 1,
            last_seen_ms: 0,
            keep_alive_s: 0,
            epoch,
            subscriptions: 0,
            messages_received: 0,
            bytes_received: 0,
            messages_sent: 0,
            bytes_sent: 0,
            waiting,
            waiting_bytes: 0,
            inflight: None,
        }
    }

    fn check(order: Order, limit: usize, expected: &[&str], has_more: bool) {
        let part = |clients: &[Client], has_more| Part {
            clients: clients.to_vec(),
            total: clients.len(),
            has_more,
        };
        let one = part(&[client("a", 1, 5), client("moved", 7, 9)], false);
        let other = part(&[client("b", 2, 7), client("moved", 8, 0)], false);
        let parts = vec![(String::from("n1"), one), (String::from("n2"), other)];
        let merged = merge(parts, order, limit);
        let seen = merged.clients.iter();
        let seen = seen.map(|client| format!("{} {}", client.id, client.node.as_deref().unwrap()));
        assert_eq!(seen.collect::<Vec<_>>(), expected);
        assert_eq!(merged.has_more, has_more);
    }

    #[test]
    fn merged_pages_list_a_client_that_moved_once() {
        check(Order::Id, 3, &["a n1", "b n2", "moved n2"], false);
        check(Order::Id, 2, &["a n1", "b n2"], true);
        check(Order::Waiting, 3, &["b n2", "a n1", "moved n2"], false);
        check(Order::Waiting, 1, &["b n2"], true);
    }

    #[test]
    fn an_address_is_a_network_of_one() {
        for (text, expected) in [
            ("192.0.2.7", Some("192.0.2.7/32")),
            ("192.0.2.7/24", Some("192.0.2.0/24")),
            ("::ffff:192.0.2.7", Some("192.0.2.7/32")),
            ("2001:db8::1", Some("2001:db8::1/128")),
            ("192.0.2", None),
            ("192.0.2.0/33", None),
            ("", None),
        ] {
            let parsed = network(text).ok().map(|it| it.to_string());
            assert_eq!(parsed.as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn a_page_goes_on_where_the_one_before_ended() {
        let last = client("a b", 1, 5);
        for (order, place) in [(Order::Id, 0), (Order::Waiting, 5)] {
            let after = order.place(order.cursor(&last)).unwrap();
            assert_eq!(after, (place, String::from("a b")));
        }
        assert!(Order::Waiting.place(String::from("phone 7")).is_err());
    }
}
