//! The validity period of a certificate chain.

use std::time::{Duration, SystemTime};

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// A certificate that expires within this time causes a warning.
const EXPIRES_SOON: Duration = Duration::from_secs(14 * 24 * 3600);

/// When a certificate chain expires, and warnings about its validity.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Validity {
    /// The latest beginning in the chain.
    pub begins_at: Option<SystemTime>,
    /// The earliest expiry in the chain.
    pub ends_at: Option<SystemTime>,
    /// Problems that do not prevent loading the chain.
    pub warnings: Vec<String>,
}

impl Validity {
    /// Checks a chain against the time `now`. `others` names the peers that will see it, for the warnings.
    pub fn of(chain: &[CertificateDer<'_>], others: &str, now: SystemTime) -> Self {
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
                Ok(left) if left < EXPIRES_SOON => {
                    let days = left.as_secs() / (24 * 3600);
                    warn(&format!("expires in {days} days"));
                }
                Ok(_) => {}
            }
            let first = found.ends_at.map_or(ends_at, |first| ends_at.min(first));
            found.ends_at = Some(first);
            found.begins_at = found.begins_at.max(Some(begins_at));
        }
        found
    }

    /// Whether no certificate of the chain is known to be invalid at this time.
    pub fn contains(&self, time: SystemTime) -> bool {
        self.begins_at.is_none_or(|it| it <= time) && self.ends_at.is_none_or(|it| time <= it)
    }

    /// The earliest expiry as a Unix time; 0 if it is unknown.
    pub fn ends_s(&self) -> u64 {
        let ends_at = self.ends_at.unwrap_or(SystemTime::UNIX_EPOCH);
        let since = ends_at.duration_since(SystemTime::UNIX_EPOCH);
        since.map_or(0, |since| since.as_secs())
    }
}

fn times(der: &[u8]) -> Option<(SystemTime, SystemTime)> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let at = |seconds: i64| {
        // A time before 1970 counts as 1970.
        let seconds = u64::try_from(seconds).unwrap_or(0);
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))
    };
    let validity = certificate.validity();
    let begins_at = at(validity.not_before.timestamp())?;
    let ends_at = at(validity.not_after.timestamp())?;
    Some((begins_at, ends_at))
}
