//! Lists, finds and disconnects the clients of this node, for operators.
//!
//! A search scans all clients, which is slow, so `Node` runs it on a blocking thread. Run in steps between the connection tasks, it would take seconds on a busy
//! node.

use std::cmp::Ordering;
use std::collections::HashSet;
use std::sync::Arc;

use magpie_access::Network;
use magpie_codec::Text;
use magpie_session::Eviction;
use magpie_state::ClientId;

use crate::delivery::clients::Clients;
use crate::handle::{ClientInfo, Handle};
use crate::operator::search::Search;
use crate::registry::Registry;

/// Selects a page of clients and its sort order.
#[derive(Debug, Clone, Default)]
pub struct ClientQuery {
    /// The page size.
    pub limit: usize,
    /// The pagination cursor: only clients that sort after it are listed.
    pub after: Option<ClientPlace>,
    /// Only clients whose id starts with this.
    pub prefix: Option<String>,
    /// Only clients of this user.
    pub username: Option<String>,
    /// Only clients whose id or user name contains this.
    pub search: Option<Search>,
    /// Only clients whose address is in this network.
    pub network: Option<Network>,
    /// Sort by the number of queued messages, most first, instead of by client id.
    pub slowest_first: bool,
}

/// A position in the sort order of a [`ClientQuery`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientPlace {
    /// The number of queued messages; 0 when sorting by client id.
    pub waiting: usize,
    /// Client Identifier.
    pub client: String,
}

/// The result of a [`ClientQuery`].
#[derive(Debug, Clone, Default)]
pub struct ClientPage {
    /// The clients in the query's order, so that pages of several nodes can be merged.
    pub clients: Vec<ClientInfo>,
    /// The number of matching clients on all pages.
    pub total: usize,
    /// More clients follow this page.
    pub has_more: bool,
}

/// A candidate for the page.
struct Candidate {
    waiting: usize,
    client: Text,
    handle: Arc<Handle>,
}

pub(crate) fn find(clients: &Clients, query: &ClientQuery) -> ClientPage {
    let (registry, limit) = (&clients.registry, query.limit.max(1));
    if let Some(username) = &query.username {
        return page_of(clients, query, [registry.of_username(username)]);
    }
    let after = query
        .after
        .as_ref()
        .map(|it| Text::try_from(&*it.client).map(ClientId));
    let is_plain = query.prefix.as_deref().is_none_or(str::is_empty)
        && query.search.is_none()
        && query.network.is_none()
        && !query.slowest_first;
    let (true, Ok(after)) = (is_plain, after.transpose()) else {
        return page_of(clients, query, registry.shards());
    };
    let mut page = page_of(
        clients,
        query,
        registry.first_after(after.as_ref(), limit + 1, is_attached),
    );
    if page.has_more || after.is_some() {
        page.total = page.total.max(registry.attached_count());
    }
    page
}

fn page_of(
    clients: &Clients,
    query: &ClientQuery,
    candidates: impl IntoIterator<Item = Vec<Arc<Handle>>>,
) -> ClientPage {
    let limit = query.limit.max(1);
    let mut page = ClientPage::default();
    let mut found: Vec<Candidate> = Vec::new();
    for handles in candidates {
        for handle in handles.iter().filter(|handle| query.matches(handle)) {
            page.total += 1;
            found.extend(query.place(handle));
        }
        // Candidates are pruned only occasionally, so that a page costs little more than one pass over the clients.
        if found.len() >= 2 * limit {
            page.has_more |= keep_first(&mut found, limit);
        }
    }
    page.has_more |= keep_first(&mut found, limit);
    found.sort_unstable_by(Candidate::order);
    let infos = found.iter().map(|found| info(clients, &found.handle));
    page.clients.extend(infos.flatten());
    page
}

/// Describes a connection; `None` if it is not attached or is closing.
pub(crate) fn info(clients: &Clients, handle: &Handle) -> Option<ClientInfo> {
    match handle.mailbox.is_evicted() {
        // An evicted connection can no longer act for its client.
        true => None,
        false => handle.info(
            clients.subscribers.count_of(handle),
            clients.listeners.name_of(&handle.peer),
        ),
    }
}

/// The client's attached connection on this node.
pub(crate) fn attached(registry: &Registry, client: &ClientId) -> Option<Arc<Handle>> {
    let mut handles = registry.of(client).into_iter();
    handles.find(|handle| is_attached(handle))
}

/// The subset of `usernames` that have a client attached to this node.
pub(crate) fn online(registry: &Registry, usernames: HashSet<String>) -> Vec<String> {
    usernames
        .into_iter()
        .filter(|it| is_online(registry, it))
        .collect()
}

pub(crate) fn is_online(registry: &Registry, username: &str) -> bool {
    registry
        .of_username(username)
        .iter()
        .any(|it| is_attached(it))
}

/// Closes a user's connections, including those that are still attaching. Returns their client ids.
pub(crate) fn kick_user(registry: &Registry, username: &str) -> Vec<ClientId> {
    let mut kicked = Vec::new();
    for handle in registry.of_username(username) {
        if !handle.mailbox.is_evicted() {
            handle.mailbox.evict(Eviction::Kicked);
            kicked.extend(handle.client().cloned());
        }
    }
    kicked
}

pub(crate) fn is_attached(handle: &Handle) -> bool {
    handle.epoch().is_some() && !handle.mailbox.is_evicted()
}

pub(crate) fn is_of(handle: &Handle, username: &str) -> bool {
    let identity = handle.identity();
    identity.is_some_and(|it| it.subject.username.as_deref() == Some(username))
}

fn is_in(handle: &Handle, network: Network) -> bool {
    Network::of(handle.peer.remote.ip().to_canonical(), network.bits()) == Some(network)
}

fn is_found(handle: &Handle, search: &Search) -> bool {
    let identity = handle.identity();
    let username = identity
        .as_ref()
        .and_then(|it| it.subject.username.as_deref());
    handle.client().is_some_and(|it| search.is_in(&it.0))
        || username.is_some_and(|it| search.is_in(it))
}

impl ClientQuery {
    fn matches(&self, handle: &Handle) -> bool {
        let prefix = self.prefix.as_deref().unwrap_or_default();
        handle.client().is_some_and(|it| it.0.starts_with(prefix))
            && self.network.is_none_or(|network| is_in(handle, network))
            && self
                .search
                .as_ref()
                .is_none_or(|search| is_found(handle, search))
            && is_attached(handle)
    }

    /// The client as a candidate, if it sorts after the cursor.
    fn place(&self, handle: &Arc<Handle>) -> Option<Candidate> {
        let found = Candidate {
            waiting: match self.slowest_first {
                true => handle.mailbox.held().messages,
                false => 0,
            },
            client: handle.client()?.0.clone(),
            handle: Arc::clone(handle),
        };
        let after = self.after.as_ref();
        let is_after_cursor = after.is_none_or(|after| {
            let place = (found.waiting, &*found.client);
            order((after.waiting, &after.client), place) == Ordering::Less
        });
        is_after_cursor.then_some(found)
    }
}

impl Candidate {
    fn order(&self, other: &Self) -> Ordering {
        order((self.waiting, &self.client), (other.waiting, &other.client))
    }
}

/// Orders by queued messages, most first, and then by client id.
fn order(one: (usize, &str), other: (usize, &str)) -> Ordering {
    let by_waiting = other.0.cmp(&one.0);
    by_waiting.then_with(|| one.1.cmp(other.1))
}

/// Keeps the first `limit` candidates, unsorted. Returns whether any were dropped.
fn keep_first(found: &mut Vec<Candidate>, limit: usize) -> bool {
    if found.len() <= limit {
        return false;
    }
    found.select_nth_unstable_by(limit, Candidate::order);
    found.truncate(limit);
    true
}
