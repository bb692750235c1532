//! The alarms for certificates that expire, for revocation lists that are outdated, and for nodes that trust different clients.

use std::collections::BTreeMap;

use super::nodes::list;
use super::settings::outliers;
use super::{Alarm, DAY_S, Kind, Severity};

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
    /// The file whose end is the value of this row of `/metrics`, if there is one.
    pub(super) fn of_metric(metric: &str, labels: &str) -> Option<Self> {
        let listener = || labels.split('"').nth(1).map(str::to_owned);
        if metric == magpie_metrics::TLS_CERTIFICATE_EXPIRES_SECONDS.name() {
            Some(Self::ServerCertificate)
        } else if metric == magpie_metrics::CLUSTER_TLS_CERTIFICATE_EXPIRES_SECONDS.name() {
            Some(Self::ClusterCertificate)
        } else if metric == magpie_metrics::LISTENER_CERTIFICATE_EXPIRES_SECONDS.name() {
            listener().map(Self::ListenerCertificate)
        } else if metric == magpie_metrics::LISTENER_CRL_NEXT_UPDATE_SECONDS.name() {
            listener().map(Self::RevocationList)
        } else if metric == magpie_metrics::LISTENER_CLIENT_CA_EXPIRES_SECONDS.name() {
            listener().map(Self::ClientCa)
        } else {
            None
        }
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
    use super::super::Counts;
    use super::*;

    #[test]
    fn each_listener_has_its_own_alarms() {
        let metrics = r#"
magpie_listener_certificate_expires_seconds{listener="expired"} 99
magpie_listener_certificate_expires_seconds{listener="soon"} 101
magpie_listener_certificate_expires_seconds{listener="valid"} 9000000
magpie_listener_crl_next_update_seconds{listener="outdated"} 99
magpie_listener_crl_next_update_seconds{listener="current"} 101
magpie_listener_crl_next_update_seconds{listener="undated"} 0
magpie_listener_client_ca_expires_seconds{listener="in-89-days"} 7776000
magpie_listener_client_ca_expires_seconds{listener="in-90-days"} 7776100
"#;
        let dated = Counts::of(metrics, &[]).dated.into_iter();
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
