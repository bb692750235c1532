//! The node's shared access control state: the authenticators, the current policy, and the audit log of refusals.
//!
//! The policy is compiled from the users, ACL rules and bans in the control group. This module keeps no state per connection; that is in
//! `permissions`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use magpie_access::Policy;
use magpie_audit::{Audit, Refusal, What};
use magpie_auth::{Authenticator, Identity};
use magpie_cluster::Clock;
use magpie_cluster::Cluster;
use magpie_session::Eviction;
use magpie_transport::Peer;
use tokio::sync::{Semaphore, watch};

use crate::auth::credentials::client_key;
use crate::auth::revocation::RevokedConnections;
use crate::handle::Handle;
use crate::listener_table::Listeners;
use crate::packet_trace::Traces;

/// Access control state that all connections share.
pub(crate) struct Access {
    pub(crate) authenticator: Authenticator,
    pub(crate) listeners: Arc<Listeners>,
    pub(crate) audit: Audit,
    pub(crate) traces: Traces,
    pub(super) revoked: RevokedConnections,
    /// Allows one [rehash](super::rehash) of a password at a time.
    pub(crate) rehashing: Arc<Semaphore>,
    pub(super) cluster: Cluster,
    policy: watch::Receiver<Arc<Policy>>,
    /// The ACL revision of the policy, readable without a lock. It may briefly lag behind the policy.
    rules_revision: AtomicU64,
}

impl Access {
    pub(crate) fn new(
        authenticator: Authenticator,
        listeners: Listeners,
        audit: Audit,
        cluster: &Cluster,
    ) -> Self {
        Self {
            authenticator,
            listeners: Arc::new(listeners),
            audit,
            traces: Traces::new(cluster.clock.clone()),
            revoked: RevokedConnections::default(),
            rehashing: Arc::new(Semaphore::new(1)),
            rules_revision: AtomicU64::new(0),
            cluster: cluster.clone(),
            policy: cluster.access.policy(),
        }
    }

    /// Cluster time, by which credentials expire.
    pub(crate) fn clock(&self) -> &Clock {
        &self.cluster.clock
    }

    /// The time by which bans end, in Unix milliseconds.
    pub(crate) fn ban_time_ms(&self) -> u64 {
        self.cluster.access.ban_time_ms()
    }

    /// The current policy.
    pub(crate) fn policy(&self) -> Arc<Policy> {
        Arc::clone(&self.policy.borrow())
    }

    /// Publishes a new ACL revision, which invalidates the decisions that connections have cached.
    pub(crate) fn note_rules(&self, revision: u64) {
        self.rules_revision.fetch_max(revision, Ordering::Relaxed);
    }

    /// Whether decisions made under ACL revision `revision` are stale.
    pub(crate) fn has_newer_rules_than(&self, revision: u64) -> bool {
        self.rules_revision.load(Ordering::Relaxed) > revision
    }

    /// Records a refusal of this connection in the audit log and in matching packet traces.
    pub(crate) fn refused(
        &self,
        what: What,
        why: &'static str,
        handle: &Handle,
        topic: Option<&str>,
    ) {
        let identity = handle.identity();
        let user = identity
            .as_ref()
            .and_then(|it| it.subject.username.as_deref());
        let client = handle.client().map_or("", |client| &client.0);
        self.audit_refusal(what, why, client, user, &handle.peer, topic);
    }

    /// Like [`refused`](Self::refused), for a client whose identity is not in its handle yet.
    pub(crate) fn audit_refusal(
        &self,
        what: What,
        why: &'static str,
        client: &str,
        user: Option<&str>,
        peer: &Peer,
        topic: Option<&str>,
    ) {
        if self.traces.is_on() {
            self.traces.refused(client, user, peer.remote, why, topic);
        }
        let certificate = peer.certificate.as_ref();
        let certificate = certificate.filter(|_| matches!(what, What::Connect | What::Stay));
        self.audit.refused(&Refusal {
            what,
            why,
            client,
            user,
            remote: Some(peer.remote),
            listener: self.listeners.name_of(peer),
            topic,
            certificate: certificate.and_then(|it| it.describe()).as_deref(),
        });
    }

    /// Whether a ban names the client id, the authenticated user, the address or the key of a client.
    pub(crate) fn is_banned(
        &self,
        policy: &Policy,
        client_id: &str,
        username: Option<&str>,
        peer: &Peer,
    ) -> bool {
        let now_ms = self.ban_time_ms();
        let ban = policy.ban_of(client_id, username, peer.remote.ip(), now_ms);
        ban.or_else(|| policy.key_ban(client_key(peer)?, now_ms))
            .is_some()
    }

    /// The reason to disconnect an authenticated client under `policy`: it is banned, its
    /// certificate or token is no longer valid, or its user was deleted or changed.
    pub(crate) fn eviction_reason(
        &self,
        policy: &Policy,
        identity: &Identity,
        peer: &Peer,
    ) -> Option<Eviction> {
        let subject = &identity.subject;
        let username = subject.username.as_deref();
        if self.is_banned(policy, &subject.client_id, username, peer) {
            Some(Eviction::Banned)
        } else if let Some(why) = self.listeners.distrusts(peer) {
            Some(why)
        } else if identity.is_revoked(policy, self.ban_time_ms()) {
            Some(Eviction::TokenRevoked)
        } else if !identity.holds(policy) {
            Some(Eviction::NotAuthorized)
        } else {
            None
        }
    }
}

/// The text for the audit log of an [eviction reason](Access::eviction_reason).
pub(crate) const fn audit_reason(why: Eviction) -> &'static str {
    match why {
        Eviction::Banned => "banned",
        Eviction::CertificateRevoked => "the client certificate is revoked",
        Eviction::CaRemoved => "the CA of the client certificate is no longer trusted",
        Eviction::TokenRevoked => "the token is revoked",
        _ => "the user was deleted or changed",
    }
}
