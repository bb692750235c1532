//! All MQTT listeners of a configuration: those of the top level, which have fixed names, and the
//! named ones. It lists and checks their TLS files, which several listeners may share.

use std::path::PathBuf;

use magpie_auth::Kinds;
use magpie_cluster::Clock;
use magpie_config::Problem;
use magpie_transport::{CertificateFiles, ClientCaFiles, ClientVerifier, Endpoint, Transport};

use super::Config;
use crate::listener_table::{ListenerAuth, ListenerPolicy};

/// A connection stores the number of its listener in one byte.
const NAMED_LISTENERS_MAX: usize = 64;

/// TLS files of listeners that are loaded together or not at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListenerFiles {
    /// A server certificate and its key.
    Certificate(CertificateFiles),
    /// The CAs of client certificates and their revocation lists.
    ClientCa(ClientCaFiles),
}

impl ListenerFiles {
    /// Each file, with the key of the setting that names it.
    pub fn settings(&self) -> Vec<(String, PathBuf)> {
        let (section, files) = match self {
            Self::Certificate(it) => (
                &it.section,
                [
                    ("tls_cert", it.chain.as_ref()),
                    ("tls_key", it.key.as_ref()),
                ],
            ),
            Self::ClientCa(it) => (
                &it.section,
                [
                    ("tls_client_ca", Some(&it.ca)),
                    ("tls_client_crl", it.crl.as_ref()),
                ],
            ),
        };
        let files = files.into_iter();
        let files =
            files.filter_map(|(name, path)| Some((format!("{section}{name}"), path?.clone())));
        files.collect()
    }

    /// Whether these are the certificate and the key of the top level, which HTTPS uses too.
    pub fn is_server_certificate(&self) -> bool {
        matches!(self, Self::Certificate(it) if it.section.is_empty())
    }
}

impl Config {
    /// All MQTT listeners, beginning with those of the top level.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let named = self.listeners.iter();
        let mut endpoints = self.listener.endpoints();
        endpoints.extend(named.filter_map(|(name, it)| it.endpoint(name, &self.listener)));
        endpoints
    }

    /// The policy of each of the [`endpoints`](Self::endpoints).
    pub(crate) fn listener_policies(&self) -> Vec<ListenerPolicy> {
        let top = &self.listener;
        let policy = |endpoint: Endpoint| {
            let named = self.listeners.get(&endpoint.name);
            let listed = named.and_then(|it| it.auth.as_deref());
            let connections_max = named.and_then(|it| it.max_connections);
            ListenerPolicy {
                auth: ListenerAuth {
                    authenticators: listed.map_or(Kinds::ALL, Kinds::of),
                    allow_anonymous: named
                        .map_or(top.allow_anonymous, |it| it.allows_anonymous(top)),
                    is_loopback: endpoint.is_loopback(&self.websocket),
                },
                connections_max: connections_max.unwrap_or(usize::MAX),
                endpoint,
            }
        };
        self.endpoints().into_iter().map(policy).collect()
    }

    /// The TLS files of all listeners, each once.
    pub fn listener_files(&self) -> Vec<ListenerFiles> {
        let mut all = Vec::new();
        let mut add = |files| {
            if !all.contains(&files) {
                all.push(files);
            }
        };
        if self.listener.https_listen.is_some() {
            add(ListenerFiles::Certificate(self.listener.certificate()));
        }
        for tls in self.endpoints().into_iter().filter_map(|it| it.tls) {
            add(ListenerFiles::Certificate(tls.certificate));
            if let Some(files) = tls.client_ca {
                add(ListenerFiles::ClientCa(files));
            }
        }
        all
    }

    pub(super) fn check_listeners(&self, problems: &mut Vec<Problem>) {
        self.listener.check(problems);
        for (name, listener) in &self.listeners {
            listener.check(name, &self.auth, problems);
        }
        if self.listeners.len() > NAMED_LISTENERS_MAX {
            let what = format!("may have at most {NAMED_LISTENERS_MAX} sections");
            problems.push(Problem::new("listeners", what));
        }
        for files in self.listener_files() {
            match files {
                ListenerFiles::Certificate(files) => {
                    problems.extend(files.load(&Clock::default()).err().unwrap_or_default());
                }
                ListenerFiles::ClientCa(files) => problems.extend(files.load().err()),
            }
        }
    }

    pub(super) fn listener_warnings(&self) -> Vec<Problem> {
        let clock = Clock::default();
        let mut warnings = self.setting_warnings();
        let mut verifiers = Vec::new();
        for files in self.listener_files() {
            match files {
                ListenerFiles::Certificate(files) => {
                    let loaded = files.load(&clock).into_iter();
                    let found = loaded.flat_map(|it| it.validity.warnings);
                    warnings.extend(found.map(|what| files.problem("tls_cert", what)));
                }
                ListenerFiles::ClientCa(files) => {
                    let Ok(verifier) = files.load() else { continue };
                    let found = verifier.cas().warnings(clock.now()).into_iter();
                    warnings.extend(found.map(|what| files.problem("tls_client_crl", what)));
                    let pinned = verifier.cas().warning_of_pinned();
                    warnings.extend(pinned.map(|what| files.problem("tls_client_ca", what)));
                    verifiers.push((files, verifier));
                }
            }
        }
        warnings.extend(unshared_lists(&verifiers));
        warnings
    }

    /// The warnings about listeners that need no file.
    pub(crate) fn setting_warnings(&self) -> Vec<Problem> {
        let named = self.listeners.iter();
        let mut warnings =
            Vec::from_iter(named.flat_map(|(name, it)| it.warnings(name, &self.auth)));
        let top = &self.listener;
        let only_named_have_tls = top.endpoints().iter().all(|it| it.tls.is_none())
            && self.listeners.values().any(|it| it.transport.has_tls());
        for (key, is_set) in [
            ("tls_client_ca", top.tls_client_ca.is_some()),
            ("tls_alpn", top.tls_alpn != Transport::Tls.default_alpn()),
            ("tls_record_size", top.tls_record_size.is_some()),
        ] {
            if is_set && only_named_have_tls {
                let what = "has no effect, because named listeners do not inherit it; move it into their sections";
                warnings.push(Problem::new(key, what));
            }
        }
        warnings
    }
}

/// Warns of each listener through which a client could evade the revocation list of another.
fn unshared_lists(verifiers: &[(ClientCaFiles, ClientVerifier)]) -> Vec<Problem> {
    let warning = |(files, verifier): &(ClientCaFiles, ClientVerifier)| {
        verifiers.iter().find_map(|(stricter, other)| {
            let mut missing = other.cas().lists_missing_in(verifier.cas());
            let what = format!(
                "trusts certificates of {:?} that {}tls_client_crl revokes, now or later; set {}tls_client_crl to the same lists",
                missing.next()?,
                stricter.section,
                files.section
            );
            Some(files.problem("tls_client_ca", what))
        })
    };
    verifiers.iter().filter_map(warning).collect()
}
