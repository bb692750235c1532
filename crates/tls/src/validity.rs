//! From when to when certificates are valid.

use std::time::{Duration, SystemTime};

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// A certificate that ends sooner is worth a warning.
const ENDS_SOON: Duration = Duration::from_secs(14 * 24 * 3600);

/// What is to be said about the time of a certificate and its chain.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Validity {
    /// When the first of them ends.
    pub ends_at: Option<SystemTime>,
    /// What should be looked at, although it can be used.
    pub warnings: Vec<String>,
}

impl Validity {
    /// Of a certificate and its chain, that are shown to `others`.
    #[must_use]
    pub fn of(chain: &[CertificateDer<'_>], others: &str) -> Self {
        let now = magpie_failpoint::wall_clock();
        let mut found = Self::default();
        for (number, certificate) in chain.iter().enumerate() {
            let which = if number == 0 {
                "the certificate"
            } else {
                "a certificate of its chain"
            };
            let mut warn = |what: &str| found.warnings.push(format!("{which} {what}"));
            let Some((begins_at, ends_at)) = times(certificate) else {
                warn("cannot be read");
                continue;
            };
            if begins_at > now {
                warn("is not valid yet");
            }
            match ends_at.duration_since(now) {
                Err(_) => warn(&format!("has expired: {others} will refuse it")),
                Ok(left) if left < ENDS_SOON => {
                    let days = left.as_secs() / (24 * 3600);
                    warn(&format!("expires in {days} days"));
                }
                Ok(_) => {}
            }
            let first = found.ends_at.map_or(ends_at, |first| ends_at.min(first));
            found.ends_at = Some(first);
        }
        found
    }

    /// When the first of them ends, in seconds since 1970; 0 if nobody knows.
    #[must_use]
    pub fn ends_s(&self) -> u64 {
        let ends_at = self.ends_at.unwrap_or(SystemTime::UNIX_EPOCH);
        let since = ends_at.duration_since(SystemTime::UNIX_EPOCH);
        since.map_or(0, |since| since.as_secs())
    }
}

fn times(der: &[u8]) -> Option<(SystemTime, SystemTime)> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let at = |seconds: i64| {
        // One from before 1970 is as old as one of 1970.
        let seconds = u64::try_from(seconds).unwrap_or(0);
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))
    };
    let validity = certificate.validity();
    let begins_at = at(validity.not_before.timestamp())?;
    let ends_at = at(validity.not_after.timestamp())?;
    Some((begins_at, ends_at))
}
