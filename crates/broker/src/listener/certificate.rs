//! The TLS configuration of the listeners, which an operator can reload.

use std::sync::{Arc, OnceLock};

use magpie_cluster::Clock;
use magpie_config::Problem;
use magpie_transport::{ListenerConfig, TicketKeys, Tls};
use tracing::warn;

use crate::metrics::Metrics;

/// The server certificate, and the keys of the session tickets, which outlive a reload.
#[derive(Default)]
pub(crate) struct Certificate {
    /// Set by the first successful load.
    pub(crate) tls: OnceLock<Tls>,
    pub(crate) ticket_keys: Arc<TicketKeys>,
}

impl Certificate {
    /// Reads the files, and uses them for new connections. After an error, the previous certificate stays in use.
    #[expect(
        clippy::cast_precision_loss,
        reason = "a gauge needs no more than 52 bits"
    )]
    pub(crate) fn load(
        &self,
        config: &ListenerConfig,
        metrics: &Metrics,
        clock: &Clock,
    ) -> Result<(), Vec<Problem>> {
        let loaded = magpie_transport::load_tls(config, &self.ticket_keys, clock)?;
        for warning in &loaded.validity.warnings {
            warn!(target: "magpie_broker::context", "tls_cert: {warning}");
        }
        let ends_s = loaded.validity.ends_s();
        metrics.certificate_ends.set(ends_s as f64);
        match self.tls.get() {
            Some(tls) => tls.replace(loaded),
            None => _ = self.tls.set(Tls::new(loaded)),
        }
        Ok(())
    }
}
