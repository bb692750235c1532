//! The table of a node's MQTT listeners: the policy, the TLS state and the connections of each.
//!
//! It is fixed at the start, and outlives the sockets, which a drain closes. A connection refers to
//! its listener by number, because that takes no memory.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use magpie_access::Policy;
use magpie_auth::{AnonymousAccess, Authenticator, Kinds};
use magpie_cluster::Clock;
use magpie_metrics::{Counter, Gauge};
use magpie_session::Eviction;
use magpie_transport::{Distrust, Endpoint, Listening, Peer, TicketKeys, Tls, Transport};

/// A listener's settings, after those of the top level have been applied.
pub(crate) struct ListenerPolicy {
    pub(crate) endpoint: Endpoint,
    pub(crate) auth: ListenerAuth,
    pub(crate) connections_max: usize,
}

/// How the clients of a listener may authenticate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ListenerAuth {
    pub(crate) authenticators: Kinds,
    /// With `None`, anonymous clients are accepted on loopback only, while no authentication is set up.
    pub(crate) allow_anonymous: Option<bool>,
    /// The listener is reachable from this machine only.
    pub(crate) is_loopback: bool,
}

/// The MQTT listeners of this node, in the order in which they are bound.
pub(crate) struct Listeners {
    all: Vec<Arc<Listener>>,
    /// The policy for connections within this process.
    in_process: ListenerAuth,
    /// The keys of the session tickets, which outlive a reload.
    pub(crate) ticket_keys: Arc<TicketKeys>,
}

/// One MQTT listener.
pub(crate) struct Listener {
    pub(crate) endpoint: Endpoint,
    pub(crate) tls: Option<Tls>,
    auth: ListenerAuth,
    connections: AtomicUsize,
    connections_max: usize,
    open: Gauge,
    connects: Counter,
    pub(crate) refused: Counter,
}

/// Counts a connection against its listener's `max_connections` until dropped.
pub(crate) struct ListenerSlot(Arc<Listener>);

impl Listeners {
    /// `allow_anonymous` applies to the clients within this process. The TLS files are not loaded yet.
    pub(crate) fn new(
        policies: Vec<ListenerPolicy>,
        allow_anonymous: Option<bool>,
        clock: &Clock,
    ) -> Self {
        let ticket_keys = Arc::<TicketKeys>::default();
        let listener = |policy: ListenerPolicy| {
            let name = || policy.endpoint.name.clone();
            let tls = policy.endpoint.tls.clone();
            Arc::new(Listener {
                tls: tls.map(|it| Tls::new(it, Arc::clone(&ticket_keys), clock.clone())),
                auth: policy.auth,
                connections: AtomicUsize::new(0),
                connections_max: policy.connections_max,
                open: magpie_metrics::LISTENER_CONNECTIONS.with(name()),
                connects: magpie_metrics::LISTENER_CONNECTS_TOTAL.with(name()),
                refused: magpie_metrics::LISTENER_REFUSALS_TOTAL.with(name()),
                endpoint: policy.endpoint,
            })
        };
        Self {
            all: policies.into_iter().map(listener).collect(),
            in_process: ListenerAuth {
                authenticators: Kinds::ALL,
                allow_anonymous,
                is_loopback: true,
            },
            ticket_keys,
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Listener> {
        self.all.iter().map(|it| &**it)
    }

    /// The listener with the number that [`magpie_transport::bind`] gave it.
    pub(crate) fn get(&self, number: u8) -> &Arc<Listener> {
        &self.all[usize::from(number)]
    }

    /// The name of the peer's listener.
    pub(crate) fn name_of(&self, peer: &Peer) -> Option<&str> {
        peer.listener.map(|it| self.get(it).endpoint.name.as_str())
    }

    /// How the peer may authenticate.
    pub(crate) fn auth_of(&self, peer: &Peer) -> ListenerAuth {
        peer.listener
            .map_or(self.in_process, |it| self.get(it).auth)
    }

    /// Why the current CAs and revocation lists of the peer's listener do not let it stay.
    pub(crate) fn distrusts(&self, peer: &Peer) -> Option<Eviction> {
        let chain = &peer.certificate.as_ref()?.chain;
        let verifier = self.get(peer.listener?).tls.as_ref()?.verifier()?;
        Some(match verifier.cas().distrusts(chain)? {
            Distrust::Revoked => Eviction::CertificateRevoked,
            Distrust::CaRemoved => Eviction::CaRemoved,
        })
    }

    /// The anonymous access of the most open listener.
    pub(crate) fn anonymous_access(
        &self,
        authenticator: &Authenticator,
        policy: &Policy,
    ) -> AnonymousAccess {
        let of = |Listener { auth, .. }: &Listener| {
            authenticator.anonymous_access(policy, auth.allow_anonymous, auth.is_loopback)
        };
        let most_open = self.iter().map(of).min();
        most_open.unwrap_or(AnonymousAccess::Refused)
    }

    /// Whether the clients of any listener must log in. Its users must be kept apart, even if another
    /// listener trusts its own clients.
    pub(crate) fn requires_login(&self, authenticator: &Authenticator, policy: &Policy) -> bool {
        self.iter().any(|Listener { auth, .. }| {
            authenticator.anonymous_access(policy, auth.allow_anonymous, auth.is_loopback)
                == AnonymousAccess::Refused
        })
    }

    /// Whether a listener that other machines can reach has no decision about anonymous clients.
    pub(crate) fn is_public_by_default(&self) -> bool {
        self.iter()
            .any(|it| it.auth.allow_anonymous.is_none() && !it.endpoint.address.ip().is_loopback())
    }

    /// The address at which a browser should connect over this transport: that of the top level, or
    /// else that of a named listener that needs neither a PROXY header nor a client certificate.
    pub(crate) fn for_browsers(
        &self,
        transport: Transport,
        bound: &Listening,
    ) -> Option<SocketAddr> {
        let is_suitable = |it: &&Endpoint| {
            let has_client_ca = it.tls.as_ref().is_some_and(|it| it.client_ca.is_some());
            it.transport == transport && !it.has_proxy_header && !has_client_ca
        };
        let mut named = self.iter().map(|it| &it.endpoint).filter(is_suitable);
        let top = if transport.has_tls() {
            bound.wss
        } else {
            bound.ws
        };
        top.or_else(|| named.find_map(|it| bound.named.get(&it.name).copied()))
    }
}

impl Listener {
    /// Counts a new connection; `None` at the listener's `max_connections`.
    pub(crate) fn take_slot(self: &Arc<Self>) -> Option<ListenerSlot> {
        let before = self.connections.fetch_add(1, Ordering::Relaxed);
        self.connects.increment(1);
        self.open.increment(1);
        let slot = ListenerSlot(Arc::clone(self));
        (before < self.connections_max).then_some(slot)
    }
}

impl Drop for ListenerSlot {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::Relaxed);
        self.0.open.decrement(1);
    }
}
