//! Loads the TLS files of the listeners, at the start and at each reload.

use std::collections::BTreeSet;
use std::sync::Arc;

use magpie_audit::What;
use magpie_config::Problem;
use magpie_state::CertificateChain;
use magpie_transport::{CertificateFiles, Chain, ClientCaFiles, Tls};
use parking_lot::Mutex;
use tracing::{error, info, warn};

use crate::auth::access::audit_reason;
use crate::config::ListenerFiles;
use crate::connection::Shared;

/// Hands the content of each file to the listeners that use it.
pub(crate) struct TlsFiles {
    shared: Arc<Shared>,
    /// The files that have been loaded. The lock is held during a load, so that older content never replaces newer.
    loaded: Mutex<Vec<ListenerFiles>>,
}

impl TlsFiles {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            loaded: Mutex::default(),
        }
    }

    /// Loads the files that no earlier call or reload has loaded, and stops at the first problem.
    pub(crate) fn load_missing(&self) -> Result<(), Problem> {
        let mut loaded = self.loaded.lock();
        for files in self.shared.config.listener_files() {
            if loaded.contains(&files) {
                continue;
            }
            // A failed load reports at least one problem.
            let warnings = self.load(&files).map_err(|mut it| it.swap_remove(0))?;
            for warning in warnings {
                warn!(target: "magpie_broker::context", "{warning}");
            }
            loaded.push(files);
        }
        Ok(())
    }

    /// Returns warnings, or the problems, which it has logged. After an error, the previous content stays in use.
    pub(crate) fn reload(&self, files: &ListenerFiles) -> Result<Vec<Problem>, Vec<Problem>> {
        let metrics = &self.shared.metrics;
        let mut loaded = self.loaded.lock();
        let (failure, success) = match files {
            ListenerFiles::Certificate(_) => (
                "the certificate from before stays",
                "the certificate was read again",
            ),
            ListenerFiles::ClientCa(_) => (
                "the previous client CAs and revocation lists stay in use",
                "reloaded the client CAs and revocation lists",
            ),
        };
        let warnings = self.load(files).inspect_err(|problems| {
            metrics.failed_tls_reloads.increment(1);
            for Problem { key, what } in problems {
                error!(key, "{what}; {failure}");
            }
        })?;
        if !loaded.contains(files) {
            loaded.push(files.clone());
        }
        drop(loaded);
        metrics.tls_reloads.increment(1);
        let key = files.settings().into_iter().next().map(|(key, _)| key);
        info!(key, "{success}");
        if matches!(files, ListenerFiles::ClientCa(_)) {
            self.close_distrusted();
        }
        Ok(warnings)
    }

    /// Says for each client whether the lists of any listener revoke one of its certificates. It
    /// may block, because a node can lead a partition before it listens and has read the lists.
    pub(super) fn are_revoked(&self, clients: &[CertificateChain]) -> Result<Vec<bool>, Problem> {
        self.load_missing()?;
        let verifiers = Vec::from_iter(self.with_tls().filter_map(|(_, tls)| tls.verifier()));
        let is_revoked = |chain: &CertificateChain| {
            let chain = Chain::decode(chain);
            verifiers.iter().any(|it| it.cas().is_revoked(&chain))
        };
        Ok(clients.iter().map(is_revoked).collect())
    }

    fn load(&self, files: &ListenerFiles) -> Result<Vec<Problem>, Vec<Problem>> {
        match files {
            ListenerFiles::Certificate(files) => self.load_certificate(files).map(|()| Vec::new()),
            ListenerFiles::ClientCa(files) => self.load_client_ca(files).map_err(|it| vec![it]),
        }
    }

    fn load_certificate(&self, files: &CertificateFiles) -> Result<(), Vec<Problem>> {
        let certificate = files.load(&self.shared.cluster.clock)?;
        for warning in &certificate.validity.warnings {
            warn!(target: "magpie_broker::context", "{}", files.problem("tls_cert", warning));
        }
        let ends_s = certificate.validity.ends_s() as f64;
        let is_own = !files.section.is_empty();
        if !is_own {
            self.shared.metrics.certificate_ends.set(ends_s);
        }
        for (name, tls) in self
            .with_tls()
            .filter(|it| it.1.config().certificate == *files)
        {
            tls.set_certificate(certificate.clone());
            if is_own {
                magpie_metrics::LISTENER_CERTIFICATE_EXPIRES_SECONDS
                    .with(name)
                    .set(ends_s);
            }
        }
        Ok(())
    }

    fn load_client_ca(&self, files: &ClientCaFiles) -> Result<Vec<Problem>, Problem> {
        let verifier = Arc::new(files.load()?);
        let cas = verifier.cas();
        let update_s = cas.next_update_s().unwrap_or(0) as f64;
        let mut warnings = BTreeSet::from_iter(cas.warnings(self.shared.cluster.clock.now()));
        for (name, tls) in self.with_tls() {
            if tls.config().client_ca.as_ref() != Some(files) {
                continue;
            }
            if let Some(before) = tls.verifier() {
                warnings.extend(before.cas().lists_missing_in(cas).map(|issuer| {
                    format!("no longer has all revocations of {issuer:?}; unless those certificates have expired or were on hold, this is an older list")
                }));
            }
            tls.set_verifier(Arc::clone(&verifier));
            magpie_metrics::LISTENER_CLIENT_CA_DIGEST
                .with(name.clone())
                .set(verifier.digest());
            if files.crl.is_some() || update_s > 0.0 {
                magpie_metrics::LISTENER_CRL_NEXT_UPDATE_SECONDS
                    .with(name)
                    .set(update_s);
            }
        }
        let of_lists = warnings
            .into_iter()
            .map(|it| files.problem("tls_client_crl", it));
        let pinned = cas
            .warning_of_pinned()
            .map(|it| files.problem("tls_client_ca", it));
        Ok(of_lists.chain(pinned).collect())
    }

    /// A connection that this pass misses checks its chain itself, after it has entered the registry.
    fn close_distrusted(&self) {
        let access = &self.shared.access;
        self.shared.clients.registry.visit(|handle, wakes| {
            let distrusted = access.listeners.distrusts(&handle.peer);
            if let Some(why) = distrusted.filter(|_| !handle.mailbox.is_evicted()) {
                access.refused(What::Stay, audit_reason(why), handle, None);
                handle.mailbox.evict_among(wakes, why);
            }
        });
    }

    /// The listeners that use TLS, with their names.
    fn with_tls(&self) -> impl Iterator<Item = (String, &Tls)> {
        let listeners = self.shared.access.listeners.iter();
        listeners.filter_map(|it| Some((it.endpoint.name.clone(), it.tls.as_ref()?)))
    }
}
