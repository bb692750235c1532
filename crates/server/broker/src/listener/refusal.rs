//! Refusals before MQTT begins: the checks of a client's address, and the metric and log line of each refusal.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use magpie_audit::{Refusal, What};
use magpie_auth::CertificateNames;
use magpie_metrics::Counter;
use magpie_task::Live;
use magpie_transport::{Kind, OpeningError, Peer, UpgradeRefusal};

use crate::auth::access::Access;
use crate::limits::connect_rate::{ConnectRates, Exceeded};
use crate::limits::slots::HalfOpen;
use crate::metrics::Metrics;

/// Why an address is not admitted.
#[derive(Debug, Clone, Copy)]
pub(super) enum Denied {
    Banned,
    HalfOpen,
    Rate(Exceeded),
}

impl From<Denied> for UpgradeRefusal {
    fn from(denied: Denied) -> Self {
        match denied {
            Denied::Banned => Self::Banned,
            Denied::HalfOpen | Denied::Rate(_) => Self::Limit,
        }
    }
}

/// Checks the addresses of new connections, and reports each refusal.
pub(super) struct Gate {
    pub(super) rates: Live<ConnectRates>,
    pub(super) access: Arc<Access>,
    pub(super) metrics: Arc<Metrics>,
}

impl Gate {
    /// Applies the bans and limits to a client's address, once per connection. Counts and logs a refusal.
    pub(super) fn admit(
        &self,
        half_open: &mut HalfOpen,
        kind: Kind,
        remote: SocketAddr,
    ) -> Result<(), Denied> {
        self.check(half_open, remote).inspect_err(|denied| {
            let metrics = &self.metrics;
            let (counter, why) = match denied {
                Denied::Banned => (
                    &metrics.refused_banned,
                    "connection refused: the address is banned",
                ),
                Denied::HalfOpen => (
                    &metrics.refused_half_open_limit,
                    "connection refused: max_half_open_per_address reached",
                ),
                Denied::Rate(Exceeded::Address) => (
                    &metrics.refused_connect_rate_per_address,
                    "connection refused: max_connect_rate_per_address exceeded",
                ),
                Denied::Rate(Exceeded::Node) => (
                    &metrics.refused_connect_rate,
                    "connection refused: max_connect_rate exceeded",
                ),
            };
            self.refuse(counter, kind, remote, why);
        })
    }

    fn check(&self, half_open: &mut HalfOpen, remote: SocketAddr) -> Result<(), Denied> {
        let address = remote.ip();
        let policy = self.access.policy();
        if policy
            .address_ban(address, self.access.ban_time_ms())
            .is_some()
        {
            return Err(Denied::Banned);
        }
        if !half_open.is_admitted(address) {
            return Err(Denied::HalfOpen);
        }
        // The address limit is first, so that one host cannot use up the node's budget.
        let now = Instant::now();
        let rates = self.rates.get();
        let admitted = rates.admit_address(address, now);
        let admitted = admitted.and_then(|()| rates.admit(now));
        admitted.map_err(Denied::Rate)
    }

    /// The client certificate with the Common Name that a PROXY header reports, if the listener trusts that proxy.
    pub(super) fn certificate_of_proxy(
        &self,
        kind: Kind,
        proxy: SocketAddr,
        name: String,
    ) -> Option<Arc<CertificateNames>> {
        let listener = &self.access.listeners.get(kind.listener).endpoint;
        if listener.takes_certificates_from(proxy.ip()) {
            return Some(Arc::new(CertificateNames {
                common_name: Some(name),
                ..CertificateNames::default()
            }));
        }
        if !listener.proxy_certificates_from.is_empty() {
            let why = "certificate name ignored: the proxy is not in the listener's proxy_certificates_from";
            self.log(kind, proxy, why, None);
        }
        None
    }

    /// Counts and logs a failed handshake. A peer that merely closes the connection is not logged: TCP health checks do that.
    pub(super) fn handshake_failed(&self, kind: Kind, remote: SocketAddr, error: &OpeningError) {
        match error {
            OpeningError::ProxyHeader => {
                let why = "connection refused: proxy_protocol is set, but the PROXY header is missing or invalid";
                self.log(kind, remote, why, None);
            }
            OpeningError::Tls(error, presented) => {
                self.tls_failed(kind, remote, error, presented.clone());
            }
            OpeningError::Upgrade(refusal, detail) => {
                self.metrics.refused_upgrade.increment(1);
                self.log(kind, remote, refusal.reason(), detail.as_deref());
            }
            OpeningError::NotAdmitted | OpeningError::Ended => {}
        }
    }

    fn tls_failed(
        &self,
        kind: Kind,
        remote: SocketAddr,
        error: &io::Error,
        certificate: Option<Arc<CertificateNames>>,
    ) {
        self.metrics.refused_tls.increment(1);
        let refused = magpie_transport::why_certificate_refused(error);
        if let Some(why) = refused {
            let peer = Peer {
                transport: kind.transport,
                listener: Some(kind.listener),
                certificate,
                ..Peer::tcp(remote)
            };
            self.access
                .audit_refusal(What::Connect, why, "", None, &peer, None);
        }
        if let Some(why) = magpie_transport::why_unsupported(error) {
            self.log(kind, remote, why, None);
        } else if magpie_transport::is_alpn_refused(error) {
            let why = "connection refused: the client offers no ALPN name that the listener accepts; see tls_alpn";
            let tls = self.access.listeners.get(kind.listener).tls.as_ref();
            let accepted = tls.map(|it| format!("accepted: {}", it.config().alpn.join(", ")));
            self.log(kind, remote, why, accepted.as_deref());
        } else if refused.is_none() && error.kind() == io::ErrorKind::InvalidData {
            let why = "connection refused: the TLS handshake failed";
            self.log(kind, remote, why, Some(&error.to_string()));
        }
    }

    /// Counts and logs a refusal.
    pub(super) fn refuse(
        &self,
        counter: &Counter,
        kind: Kind,
        remote: SocketAddr,
        why: &'static str,
    ) {
        counter.increment(1);
        self.log(kind, remote, why, None);
    }

    /// Logs a refusal at the default level, rate limited.
    pub(super) fn log(
        &self,
        kind: Kind,
        remote: SocketAddr,
        why: &'static str,
        detail: Option<&str>,
    ) {
        self.access.audit.notice(&Refusal {
            what: What::Connect,
            why,
            client: "",
            user: None,
            remote: Some(remote),
            listener: Some(&self.access.listeners.get(kind.listener).endpoint.name),
            topic: detail,
            certificate: None,
        });
    }
}
