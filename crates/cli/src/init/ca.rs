//! The cluster's private CA, and the certificates that it issues.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use magpie_tls::Validity;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PublicKeyData as _, SanType,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::server::ParsedCertificate;

use super::files::{self, Files, Mode};
use super::host::Host;

const DAY_S: u64 = 24 * 3600;
const CA_LIFETIME: Duration = Duration::from_secs(3650 * DAY_S);
const LIFETIME: Duration = Duration::from_secs(730 * DAY_S);
/// Allows for clients whose clocks are behind. Apple's systems refuse a server certificate that
/// is valid for more than 825 days in all.
const SERVER_BACKDATED: Duration = Duration::from_secs(30 * DAY_S);
/// The CA and the certificates between nodes are valid from the year 2000, so that a node whose
/// clock is behind can still ask the others for the time.
const LONG_AGO: Duration = Duration::from_secs(946_684_800);
/// A clock outside the years 2025 to 2199 is certainly wrong.
const PLAUSIBLE_S: std::ops::Range<u64> = 1_735_689_600..7_258_118_400;

pub(super) struct Ca {
    name: String,
    key: KeyPair,
    pem: String,
}

/// The use of a certificate.
#[derive(Clone, Copy)]
pub(super) enum Purpose {
    /// Both sides of TLS between nodes.
    Cluster,
    /// The listeners for MQTT and HTTPS.
    Server,
}

impl Ca {
    pub(super) fn generate(id: &str, now: SystemTime) -> anyhow::Result<Self> {
        let mut ca = Self {
            name: format!("MagpieMQ CA {id}"),
            key: KeyPair::generate()?,
            pem: String::new(),
        };
        ca.pem = ca.params(now)?.self_signed(&ca.key)?.pem();
        Ok(ca)
    }

    pub(super) fn read(directory: &Path) -> anyhow::Result<Self> {
        let key_path = directory.join("ca.key");
        let key = files::read(&key_path).context("the CA's key is needed")?;
        let key = KeyPair::from_pem(&key)
            .with_context(|| format!("{} is damaged", key_path.display()))?;
        let path = directory.join("ca.pem");
        let certificate = magpie_tls::certificates(&path)?.remove(0);
        let parsed = ParsedCertificate::try_from(&certificate);
        ensure!(
            parsed.is_ok_and(|it| *it.subject_public_key_info() == *key.subject_public_key_info()),
            "{} is not the key of {}",
            key_path.display(),
            path.display()
        );
        let name = magpie_tls::names(&certificate).common_name;
        let name = name.filter(|it| it.starts_with("MagpieMQ CA "));
        Ok(Self {
            name: name.with_context(|| format!("{} is not a CA of magpie init", path.display()))?,
            key,
            pem: files::read(&path)?,
        })
    }

    /// Gives the CA a new certificate if the present one ends within two lifetimes of the nodes'
    /// certificates, and returns the end of the replaced one. The key and the name stay, so both
    /// verify the same certificates, and clients have years to replace their copies.
    pub(super) fn extend_if_old(&mut self, now: SystemTime) -> anyhow::Result<Option<SystemTime>> {
        let (_, end) = validity(&self.pem)?;
        if end > now + 2 * LIFETIME {
            return Ok(None);
        }
        self.pem = self.params(now)?.self_signed(&self.key)?.pem();
        Ok(Some(end))
    }

    /// Returns a new certificate and its key as PEM. The certificate does not outlast the CA, so
    /// the alarm about its expiry also covers the CA.
    pub(super) fn issue(
        &self,
        purpose: Purpose,
        hosts: &[Host],
        now: SystemTime,
    ) -> anyhow::Result<(String, String)> {
        let (_, ca_end) = validity(&self.pem)?;
        ensure!(
            ca_end > now,
            "the CA expired on {}, and this machine's date is {}. Correct the clock, or add --renew",
            date(ca_end),
            date(now)
        );
        let (name, usages, begin) = match purpose {
            Purpose::Cluster => (
                "MagpieMQ node",
                vec![ServerAuth, ClientAuth],
                UNIX_EPOCH + LONG_AGO,
            ),
            Purpose::Server => ("MagpieMQ server", vec![ServerAuth], now - SERVER_BACKDATED),
        };
        let mut params = params(name, hosts, begin, ca_end.min(now + LIFETIME))?;
        if matches!(purpose, Purpose::Server) {
            // Mbed TLS 2 compares an IP address only with the DNS names, as text.
            for host in hosts.iter().filter(|it| it.is_address()) {
                let name = SanType::DnsName(host.as_str().try_into()?);
                params.subject_alt_names.push(name);
            }
        }
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages;
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &Issuer::new(self.params(now)?, &self.key))?;
        Ok((certificate.pem(), key.serialize_pem()))
    }

    pub(super) fn add_to(&self, files: &mut Files) {
        files.add("ca.pem", Mode::Public, &self.pem);
        files.add("ca.key", Mode::Secret, self.key.serialize_pem());
    }

    fn params(&self, now: SystemTime) -> anyhow::Result<CertificateParams> {
        let mut params = params(&self.name, &[], UNIX_EPOCH + LONG_AGO, now + CA_LIFETIME)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(params)
    }
}

fn params(
    name: &str,
    hosts: &[Host],
    begin: SystemTime,
    end: SystemTime,
) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::new(Vec::from_iter(hosts.iter().map(Host::to_string)))?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = begin.into();
    params.not_after = end.into();
    // The default is a hash of the key, which the CA's next certificate would repeat.
    params.serial_number = Some(getrandom::u64()?.max(1).into());
    Ok(params)
}

/// The time for new certificates.
pub(super) fn now() -> anyhow::Result<SystemTime> {
    let now = magpie_failpoint::wall_clock();
    ensure!(
        PLAUSIBLE_S.contains(&unix_s(now)),
        "this machine's date is {}; correct its clock, because the certificates take their dates from it",
        date(now)
    );
    Ok(now)
}

/// The begin and the end of the time in which all certificates in a PEM text are valid.
pub(super) fn validity(pem: &str) -> anyhow::Result<(SystemTime, SystemTime)> {
    let pem = magpie_tls::clean_pem(pem.as_bytes())?;
    let chain: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>()?;
    let validity = Validity::of(&chain, "", UNIX_EPOCH);
    validity
        .begins_at
        .zip(validity.ends_at)
        .context("it has no readable certificate")
}

pub(super) fn unix_s(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |it| it.as_secs())
}

/// The day in UTC, as in 2027-01-04.
pub(super) fn date(time: SystemTime) -> String {
    let timestamp = jiff::Timestamp::try_from(time).unwrap_or(jiff::Timestamp::MAX);
    timestamp.strftime("%F").to_string()
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use rustls::RootCertStore;
    use rustls::client::verify_server_cert_signed_by_trust_anchor;
    use rustls::pki_types::UnixTime;

    use super::*;

    fn day(number: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(PLAUSIBLE_S.start + number * DAY_S)
    }

    fn issue(ca: &Ca, purpose: Purpose, now: SystemTime) -> anyhow::Result<String> {
        Ok(ca.issue(purpose, &["node1".parse().unwrap()], now)?.0)
    }

    fn verifies(ca: &str, certificate: &str, now: SystemTime) -> bool {
        let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(der(ca)).unwrap();
        let certificate = der(certificate);
        let parsed = ParsedCertificate::try_from(&certificate).unwrap();
        let time = UnixTime::since_unix_epoch(Duration::from_secs(unix_s(now)));
        let algorithms = magpie_tls::provider().signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], time, algorithms).is_ok()
    }

    #[test]
    fn timely_renewals_give_clients_two_years_to_replace_the_ca() {
        for interval_days in [90, 365, 716, 729] {
            let mut ca = Ca::generate("1", day(0)).unwrap();
            let first = ca.pem.clone();
            let mut extensions = 0;
            for now in (0..25 * 365).step_by(interval_days).map(day) {
                if let Some(old_end) = ca.extend_if_old(now).unwrap() {
                    assert!(old_end >= now + LIFETIME);
                    extensions += 1;
                }
                let certificate = issue(&ca, Purpose::Server, now).unwrap();
                assert_eq!(validity(&certificate).unwrap().1, now + LIFETIME);
                assert!(
                    verifies(&first, &certificate, now) && verifies(&ca.pem, &certificate, now)
                );
            }
            assert!((3..=4).contains(&extensions), "{extensions}");
        }
    }

    #[test]
    fn no_certificate_outlasts_the_ca_and_an_expired_ca_can_be_renewed() {
        let mut ca = Ca::generate("1", day(0)).unwrap();
        let late = issue(&ca, Purpose::Cluster, day(3600)).unwrap();
        assert_eq!(validity(&late).unwrap().1, day(3650));
        let error = issue(&ca, Purpose::Cluster, day(4000)).unwrap_err();
        assert!(error.to_string().contains("add --renew"), "{error}");
        assert_eq!(ca.extend_if_old(day(4000)).unwrap(), Some(day(3650)));
        let renewed = issue(&ca, Purpose::Cluster, day(4000)).unwrap();
        assert!(verifies(&ca.pem, &renewed, day(4000)));
    }

    #[test]
    fn a_clock_that_was_ahead_spoils_neither_the_ca_nor_tls_between_nodes() {
        let ca = Ca::generate("1", day(400)).unwrap();
        assert!(validity(&ca.pem).unwrap().0 < day(0));
        let between_nodes = issue(&ca, Purpose::Cluster, day(400)).unwrap();
        assert!(verifies(&ca.pem, &between_nodes, day(0)));
        let server = issue(&ca, Purpose::Server, day(400)).unwrap();
        assert!(verifies(&ca.pem, &server, day(371)) && !verifies(&ca.pem, &server, day(0)));
    }
}
