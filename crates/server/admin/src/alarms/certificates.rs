//! The alarms for certificates that expire, for revocation lists that are outdated, and for nodes that trust different clients.

use std::collections::BTreeMap;

use magpie_metrics as metrics;

use super::nodes::list;
use super::settings::outliers;
use super::{Alarm, DAY_S, Kind, Severity};
use crate::Metrics;

/// A certificate raises a warning this many days before it expires.
const CERTIFICATE_DAYS: u64 = 14;
/// A CA of clients does so earlier, because every device needs a new certificate.
const CLIENT_CA_DAYS: u64 = 90;

/// A file whose content is valid until some time.
#[derive(Debug, Clone)]
pub(super) enum Dated {
    ServerCertificate,
    ClusterCertificate,
    /// The own certificate of the listener with this name.
    ListenerCertificate(String),
    /// The revocation lists of the listener with this name.
    RevocationList(String),
    /// The CAs of the clients of the listener with this name.
    ClientCa(String),
}

impl Dated {
    /// The files whose ends the gauges report, each with its end in Unix seconds.
    pub(super) fn all(metrics: &Metrics) -> Vec<(Self, u64)> {
        let mut files = Vec::new();
        let mut add = |gauge: &str, file_of: fn(String) -> Self| {
            for (listener, ends_s) in metrics.recorded.positive(gauge) {
                files.push((file_of(listener), ends_s));
            }
        };
        add(metrics::TLS_CERTIFICATE_EXPIRES_SECONDS.name(), |_| {
            Self::ServerCertificate
        });
        add(
            metrics::CLUSTER_TLS_CERTIFICATE_EXPIRES_SECONDS.name(),
            |_| Self::ClusterCertificate,
        );
        add(
            metrics::LISTENER_CERTIFICATE_EXPIRES_SECONDS.name(),
            Self::ListenerCertificate,
        );
        add(
            metrics::LISTENER_CRL_NEXT_UPDATE_SECONDS.name(),
            Self::RevocationList,
        );
        add(
            metrics::LISTENER_CLIENT_CA_EXPIRES_SECONDS.name(),
            Self::ClientCa,
        );
        files
    }

    /// The alarm about this file, whose validity ends at the Unix time `ends_s`. Its subject is the listener.
    pub(super) fn alarm(&self, node: &str, ends_s: u64, now_s: u64) -> Option<Alarm> {
        let left_s = ends_s.checked_sub(now_s);
        let expiry = |name: &str, others: &str, key: &str| {
            let remedy = format!("renew the file of {key}");
            let Some(left_s) = left_s else {
                let what = format!("{name} has expired, and {others} refuse it: {remedy}");
                return Some(Alarm::about_node(
                    node,
                    Kind::CertificateExpired,
                    Severity::Critical,
                    what,
                ));
            };
            let days = left_s / DAY_S;
            let what = format!("{name} expires in {days} days: {remedy}");
            (days < CERTIFICATE_DAYS)
                .then(|| Alarm::about_node(node, Kind::CertificateExpires, Severity::Warning, what))
        };
        match self {
            Self::ServerCertificate => expiry("The certificate", "clients", "tls_cert"),
            Self::ClusterCertificate => {
                expiry("The certificate between nodes", "other nodes", "cluster_tls_cert")
            }
            Self::ListenerCertificate(listener) => {
                let name = format!("The certificate of the listener {listener}");
                let key = format!("listeners.{listener}.tls_cert");
                expiry(&name, "clients", &key).map(|it| it.with_subject(listener))
            }
            Self::ClientCa(listener) => {
                let (severity, when) = match left_s.map(|it| it / DAY_S) {
                    Some(CLIENT_CA_DAYS..) => return None,
                    Some(days) if days < CERTIFICATE_DAYS => (Severity::Critical, format!("expires in {days} days")),
                    Some(days) => (Severity::Warning, format!("expires in {days} days")),
                    None => (Severity::Critical, "has expired".to_owned()),
                };
                let what = format!(
                    "A CA of the clients of the listener {listener} {when}. It is in tls_client_ca, or its clients present it: \
                     renew it as docs/guides/device-certificates.md describes, or remove it if no device needs it"
                );
                Some(Alarm::about_node(node, Kind::ClientCaExpires, severity, what).with_subject(listener))
            }
            Self::RevocationList(listener) => left_s.is_none().then(|| {
                let what = format!(
                    "A revocation list of the listener {listener} is outdated, so certificates that were revoked since are still accepted: \
                     get a new list from the CA, and replace the file of tls_client_crl"
                );
                Alarm::about_node(node, Kind::RevocationListOutdated, Severity::Warning, what)
                    .with_subject(listener)
            }),
        }
    }
}

/// One alarm for each listener and group of nodes whose digest of CAs and revocation lists differs from that of most nodes.
pub(crate) fn of_client_cas(nodes: &[(String, BTreeMap<String, String>)]) -> Vec<Alarm> {
    outliers(nodes, |listener, (_, odd), (_, most)| {
        let text = format!(
            "The listener {listener} trusts other CAs or revokes other certificates on {} than on {}, so it depends on the node whether a device is admitted: \
             give all nodes the same files of tls_client_ca and tls_client_crl",
            list(odd),
            list(most)
        );
        Alarm::about_cluster(Kind::ClientCasDiffer, Severity::Warning, text).with_subject(listener)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_listener_has_its_own_alarms() {
        let metrics = Metrics::of(|| {
            let certificate = &metrics::LISTENER_CERTIFICATE_EXPIRES_SECONDS;
            certificate.with("expired").set(99);
            certificate.with("soon").set(101);
            certificate.with("valid").set(9_000_000);
            let list = &metrics::LISTENER_CRL_NEXT_UPDATE_SECONDS;
            list.with("outdated").set(99);
            list.with("current").set(101);
            list.with("undated").set(0);
            let ca = &metrics::LISTENER_CLIENT_CA_EXPIRES_SECONDS;
            ca.with("in-89-days").set(7_776_000);
            ca.with("in-90-days").set(7_776_100);
        });
        let dated = Dated::all(&metrics).into_iter();
        let alarms = dated.filter_map(|(file, ends_s)| file.alarm("node1", ends_s, 100));
        let expected = [
            (Kind::CertificateExpired, "expired"),
            (Kind::CertificateExpires, "soon"),
            (Kind::RevocationListOutdated, "outdated"),
            (Kind::ClientCaExpires, "in-89-days"),
        ];
        assert_eq!(
            Vec::from_iter(alarms.map(|it| (it.kind, it.subject))),
            expected.map(|(kind, listener)| (kind, Some(listener.to_owned())))
        );
    }
}
