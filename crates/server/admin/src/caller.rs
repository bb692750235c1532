//! The origin of a request.

use std::net::SocketAddr;

use axum::http::{HeaderMap, HeaderValue};
use magpie_audit::{Audit, Refusal, What};
use magpie_transport::{TrustedNetwork, forwarded_client};

/// The origin of a request, and the log that records it.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) remote: SocketAddr,
    /// This node's end of the connection.
    pub(crate) local: Option<SocketAddr>,
    pub(crate) audit: Audit,
}

impl Caller {
    /// The origin of one request on this connection, which a proxy may share between its clients.
    pub(crate) fn of_request(&self, headers: &HeaderMap, proxies: &[TrustedNetwork]) -> Self {
        let values = headers.get_all("x-forwarded-for").into_iter();
        Self {
            remote: forwarded_client(self.remote, values.map(HeaderValue::as_bytes), proxies),
            ..self.clone()
        }
    }

    pub(crate) fn refused(&self, why: &'static str, key: Option<&str>, path: &str) {
        self.audit.refused(&self.refusal(why, key, path));
    }

    /// Logs what an operator needs to correct the cause of a refusal.
    pub(crate) fn explain(&self, why: &'static str, user: &str, details: &str) {
        self.audit.notice(&self.refusal(why, Some(user), details));
    }

    const fn refusal<'a>(
        &self,
        why: &'static str,
        key: Option<&'a str>,
        path: &'a str,
    ) -> Refusal<'a> {
        Refusal {
            what: What::Api,
            why,
            client: "",
            user: key,
            remote: Some(self.remote),
            listener: None,
            topic: Some(path),
            certificate: None,
        }
    }
}
