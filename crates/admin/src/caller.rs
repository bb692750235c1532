//! The origin of a request.

use std::net::SocketAddr;

use magpie_audit::{Audit, Refusal, What};

/// The origin of a request, and the log that records it.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) remote: SocketAddr,
    pub(crate) audit: Audit,
}

impl Caller {
    pub(crate) fn refused(&self, why: &'static str, key: Option<&str>, path: &str) {
        self.audit.refused(&Refusal {
            what: What::Api,
            why,
            client: "",
            user: key,
            remote: Some(self.remote),
            topic: Some(path),
        });
    }
}
