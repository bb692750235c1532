//! The metrics of the clients' CAs: when the first expires, and how much each is still used.

use std::collections::BTreeMap;

use crate::listener_table::Listeners;

/// A series lasts as long as the process, so later CAs get none.
const CAS_MAX: usize = 256;

/// The connections of each CA that has a series, by its name and its key.
#[derive(Default)]
pub(super) struct ClientCaMetrics(BTreeMap<(String, String), u32>);

impl ClientCaMetrics {
    pub(super) fn update(&mut self, listeners: &Listeners) {
        self.0.values_mut().for_each(|it| *it = 0);
        for listener in listeners.iter() {
            let tls = listener.tls.as_ref();
            let Some((tls, verifier)) = tls.zip(tls.and_then(|it| it.verifier())) else {
                continue;
            };
            let used = tls.issuers().take_use();
            let presented = used.iter().filter_map(|it| it.expires_s);
            let expires_s = presented.fold(verifier.cas().expires_s(), u64::min);
            magpie_metrics::LISTENER_CLIENT_CA_EXPIRES_SECONDS
                .with(listener.endpoint.name.clone())
                .set(expires_s as f64);
            for it in used {
                let ca = (it.name, it.key);
                if self.0.len() < CAS_MAX || self.0.contains_key(&ca) {
                    let handshakes =
                        magpie_metrics::CLIENT_CA_HANDSHAKES_TOTAL.with(ca.0.clone(), ca.1.clone());
                    handshakes.increment(it.handshakes);
                    *self.0.entry(ca).or_default() += it.connections as u32;
                }
            }
        }
        for ((name, key), connections) in &self.0 {
            let gauge = magpie_metrics::CLIENT_CA_CONNECTIONS.with(name.clone(), key.clone());
            gauge.set(*connections);
        }
    }
}
