//! Certificate revocation lists (CRLs), and the CAs of client certificates to which they belong.
//!
//! The lists are checked once, when they are read, and become sets of [`CertificateId`]s. A lookup
//! is therefore cheap enough for every open connection at a reload (ADR 72). A certificate is
//! revoked only if a list names it: a missing or outdated list locks no client out.

mod file;
mod id;

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::time::SystemTime;

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use x509_parser::oid_registry::OID_X509_EXT_ISSUER;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, ReasonCode, X509Certificate};

use crate::files::{Error, certificates, trust_anchors};
pub use id::CertificateId;

/// The CAs that a listener trusts to issue client certificates, and what they have revoked.
#[derive(Debug)]
pub struct ClientCas {
    certificates: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    /// By the issuer's name in DER.
    lists: BTreeMap<Vec<u8>, List>,
    /// Stands for all that the revoked CAs of the file have issued. Their clients need not present them.
    of_revoked_cas: HashSet<CertificateId>,
}

/// The union of all lists of one issuer.
#[derive(Debug, Default)]
struct List {
    issuer: String,
    signer: Signer,
    revoked: HashSet<CertificateId>,
    /// The latest announced update, in Unix seconds.
    next_update_s: Option<u64>,
}

#[derive(Debug, Default)]
enum Signer {
    /// A root CA of the file, with this public key.
    Root(Vec<u8>),
    /// An intermediate CA of the file.
    Intermediate,
    /// A CA that is not in the file, such as an intermediate CA that the clients send.
    #[default]
    Unknown,
}

impl ClientCas {
    /// Reads the CA certificates of a file.
    ///
    /// # Errors
    /// As [`authorities`](crate::authorities).
    pub fn read(path: &Path) -> Result<Self, Error> {
        let certificates = certificates(path)?;
        Ok(Self {
            roots: trust_anchors(path, &certificates)?,
            certificates,
            lists: BTreeMap::new(),
            of_revoked_cas: HashSet::new(),
        })
    }

    /// Adds the revocation lists of a file, which may be in PEM or DER. A CA that they revoke is no
    /// longer trusted.
    ///
    /// # Errors
    /// The file cannot be read, has no list, or has one that is damaged or wrongly signed.
    pub fn with_lists(mut self, path: &Path) -> Result<Self, Error> {
        let unusable = |why| Error::RevocationList {
            path: path.to_owned(),
            why,
        };
        for der in file::split(crate::files::content(path)?).map_err(unusable)? {
            self.add(&der).map_err(unusable)?;
        }
        while self.remove_revoked_ca() {}
        if self.certificates.is_empty() {
            return Err(unusable("revokes every trusted CA".to_owned()));
        }
        self.roots = trust_anchors(path, &self.certificates)?;
        Ok(self)
    }

    /// The trust anchors for the handshake.
    #[must_use]
    pub const fn roots(&self) -> &RootCertStore {
        &self.roots
    }

    /// Whether there is any list.
    #[must_use]
    pub fn has_lists(&self) -> bool {
        !self.lists.is_empty()
    }

    /// Whether a list revokes the certificates that have this id.
    #[must_use]
    pub fn is_revoked(&self, id: &CertificateId) -> bool {
        self.of_revoked_cas.contains(id)
            || self.lists.values().any(|list| list.revoked.contains(id))
    }

    /// When the first list becomes outdated, in Unix seconds; `None` if no list announces an update.
    #[must_use]
    pub fn next_update_s(&self) -> Option<u64> {
        self.lists.values().filter_map(|it| it.next_update_s).min()
    }

    /// Problems of the lists that do not prevent their use.
    #[must_use]
    pub fn warnings(&self, now: SystemTime) -> Vec<String> {
        let now_s = now.duration_since(SystemTime::UNIX_EPOCH);
        let now_s = now_s.unwrap_or_default().as_secs();
        let mut warnings = Vec::new();
        for list in self.lists.values() {
            let issuer = &list.issuer;
            if list.next_update_s.is_some_and(|it| it < now_s) {
                warnings.push(format!(
                    "the list of {issuer:?} is outdated; it still applies, but get a new one from that CA"
                ));
            }
            if matches!(list.signer, Signer::Unknown) {
                warnings.push(format!(
                    "the list of {issuer:?} belongs to no CA in tls_client_ca, so its signature is not checked; \
                     if that is an intermediate CA of your clients, add its certificate there"
                ));
            }
        }
        warnings
    }

    /// The issuers whose certificates `other` trusts too, although it lacks their list or a part of it.
    pub fn lists_missing_in<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a str> {
        let keys = other.public_keys();
        let shares_ca = !self.public_keys().is_disjoint(&keys);
        let missing = self.lists.iter().filter(move |(name, list)| {
            let applies = match &list.signer {
                Signer::Root(key) => keys.contains(key),
                Signer::Intermediate | Signer::Unknown => shares_ca,
            };
            let theirs = other.lists.get(*name);
            applies && theirs.is_none_or(|it| !it.revoked.is_superset(&list.revoked))
        });
        missing.map(|(_, list)| list.issuer.as_str())
    }

    fn add(&mut self, der: &[u8]) -> Result<(), String> {
        let parsed = CertificateRevocationList::from_der(der);
        let (_, crl) = parsed.map_err(|_| file::DAMAGED.to_owned())?;
        let (issuer, signer) = (crl.issuer(), self.signer_of(&crl)?);
        let list = self.lists.entry(issuer.as_raw().to_vec()).or_default();
        list.issuer = issuer.to_string();
        list.signer = signer;
        // A time before 1970 counts as just after it, because 0 means "never" in a metric.
        let next_update_s = crl.next_update().map(|it| it.timestamp().max(1));
        list.next_update_s = list.next_update_s.max(next_update_s.map(i64::unsigned_abs));
        for entry in crl.iter_revoked_certificates() {
            if entry.find_extension(&OID_X509_EXT_ISSUER).is_some() {
                return Err(
                    "has an indirect list, which is not supported; use the list of each CA"
                        .to_owned(),
                );
            }
            if entry.reason_code().map(|it| it.1) != Some(ReasonCode::RemoveFromCRL) {
                let id = CertificateId::of_serial(issuer, entry.raw_serial());
                list.revoked.insert(id);
            }
        }
        Ok(())
    }

    /// Returns whether there was a revoked CA. Removing it may revoke others, which it has issued.
    fn remove_revoked_ca(&mut self) -> bool {
        let is_revoked = |der: &CertificateDer<'_>| {
            let mut ids = CertificateId::of(der).into_iter().flatten();
            ids.any(|id| self.is_revoked(&id))
        };
        let Some(at) = self.certificates.iter().position(is_revoked) else {
            return false;
        };
        let der = self.certificates.remove(at);
        if let Ok((_, ca)) = X509Certificate::from_der(&der) {
            // The CA may have a second certificate, or a successor of the same name.
            let namesakes = self.parsed().filter(|it| it.subject() == ca.subject());
            let trusted =
                HashSet::<_>::from_iter(namesakes.flat_map(|it| CertificateId::issued_by(&it)));
            let ids = CertificateId::issued_by(&ca).into_iter();
            self.of_revoked_cas
                .extend(ids.filter(|it| !trusted.contains(it)));
        }
        true
    }

    /// Fails if the file has CAs with the name of the list's issuer, and none of them has signed it.
    fn signer_of(&self, crl: &CertificateRevocationList<'_>) -> Result<Signer, String> {
        let issuer = crl.issuer();
        let named = self
            .parsed()
            .filter(|it| it.subject().as_raw() == issuer.as_raw());
        let named = Vec::from_iter(named);
        match named.iter().find(|ca| has_signed(ca, crl)) {
            Some(ca) if ca.subject() == ca.issuer() => {
                Ok(Signer::Root(ca.public_key().raw.to_vec()))
            }
            Some(_) => Ok(Signer::Intermediate),
            None if named.is_empty() => Ok(Signer::Unknown),
            None => Err(format!(
                "has a list of {:?} whose signature does not match the trusted CA of that name; \
                 get the list from that CA again, signed with SHA-256",
                issuer.to_string()
            )),
        }
    }

    fn public_keys(&self) -> HashSet<Vec<u8>> {
        self.parsed()
            .map(|it| it.public_key().raw.to_vec())
            .collect()
    }

    fn parsed(&self) -> impl Iterator<Item = X509Certificate<'_>> {
        let certificates = self.certificates.iter();
        certificates.filter_map(|der| Some(X509Certificate::from_der(der).ok()?.1))
    }
}

fn has_signed(ca: &X509Certificate<'_>, crl: &CertificateRevocationList<'_>) -> bool {
    let key = &ca.public_key().subject_public_key.data;
    let (message, signature) = (crl.tbs_cert_list.as_ref(), &crl.signature_value.data);
    let algorithms = crate::provider().signature_verification_algorithms.all;
    let mut algorithms = algorithms.iter();
    algorithms.any(|it| it.verify_signature(key, message, signature).is_ok())
}

#[cfg(test)]
mod tests;
