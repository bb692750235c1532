//! The CAs of client certificates, and their certificate revocation lists (CRLs).
//!
//! A list belongs to the CA whose key verifies it. That is found out once for each CA, so a lookup
//! is cheap enough for every open connection at a reload (ADR 72). A certificate is revoked only if
//! a list names it: a missing or outdated list locks no client out.

mod file;
mod list;
mod name;
mod signature;

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::RwLock;
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use sha2::{Digest as _, Sha256};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};
use x509_parser::prelude::{FromDer as _, ParsedExtension, X509Certificate, X509Version};

use crate::files::{Error, certificates, trust_anchors};
use crate::issuers::{Ca, Chain, Issuer, Link, Serial, first_u32};
use list::{List, revoke};
use signature::Signed;

/// The lists of this many CAs are remembered. Only a trusted CA can create another.
const KNOWN_CAS_MAX: usize = 4096;

/// The CAs that a listener trusts to issue client certificates, and what they have revoked.
#[derive(Debug)]
pub struct ClientCas {
    trusted: Vec<Trusted>,
    /// In the order of `trusted`.
    roots: RootCertStore,
    algorithms: &'static [&'static dyn SignatureVerificationAlgorithm],
    /// The CAs of the file that a list revokes. Their clients need not present them.
    revoked: Vec<Trusted>,
    /// The oldest first.
    lists: Vec<List>,
    /// For each CA that was asked about, the indexes of its lists.
    known: RwLock<HashMap<Ca, Arc<[usize]>>>,
}

/// A certificate of `tls_client_ca`.
#[derive(Debug)]
struct Trusted {
    der: CertificateDer<'static>,
    ca: Ca,
    expires_s: u64,
    key_id: Option<Box<[u8]>>,
    is_root: bool,
    /// Otherwise it verifies only itself.
    may_sign: bool,
}

/// Why a client's certificate has no valid path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unverified {
    /// A trusted certificate has signed it, but that is not a CA.
    SignerIsNoCa,
    /// It is invalid or revoked.
    Other,
}

/// Why a client whose chain was once verified may not stay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Distrust {
    /// A list revokes a certificate of the chain.
    Revoked,
    /// No CA of the chain is trusted any longer.
    CaRemoved,
}

impl ClientCas {
    /// Reads the CA certificates of a file.
    ///
    /// # Errors
    /// As [`authorities`](crate::authorities).
    pub fn read(path: &Path) -> Result<Self, Error> {
        let certificates = certificates(path)?;
        let roots = trust_anchors(path, &certificates)?;
        let trusted: Option<_> = certificates.into_iter().map(Trusted::of).collect();
        Ok(Self {
            trusted: trusted.ok_or_else(|| Error::NoAuthority {
                path: path.to_owned(),
                error: rustls::CertificateError::BadEncoding.into(),
            })?,
            roots,
            algorithms: crate::provider().signature_verification_algorithms.all,
            revoked: Vec::new(),
            lists: Vec::new(),
            known: RwLock::default(),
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
            let mut list = List::parse(&der).map_err(unusable)?;
            list.signers = self.signers_of(&list).map_err(unusable)?;
            self.lists.push(list);
        }
        (self.lists).sort_by_cached_key(|it| (it.edition.clone(), it.is_delta, it.next_update_s));
        self.known.get_mut().clear();
        // Removing a CA revokes those that it has issued.
        while let Some(at) = self.trusted.iter().position(|it| self.is_revoked_ca(it)) {
            self.revoked.push(self.trusted.remove(at));
            self.roots.roots.remove(at);
        }
        Ok(self)
    }

    /// Adds the revocation lists that a file of CAs has beside its certificates, as OpenSSL does.
    ///
    /// # Errors
    /// As [`with_lists`](Self::with_lists), except that the file needs no list.
    pub fn with_any_lists(self, path: &Path) -> Result<Self, Error> {
        if file::has_pem(crate::files::content(path)?) {
            return self.with_lists(path);
        }
        Ok(self)
    }

    /// The trust anchors that are not revoked.
    pub const fn roots(&self) -> &RootCertStore {
        &self.roots
    }

    /// Finds a valid path from a client's certificate to a trusted CA, on which nothing is revoked.
    ///
    /// # Errors
    /// There is no such path.
    pub fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Chain, Unverified> {
        let found = std::cell::Cell::new(Err(Unverified::Other));
        let accept = |path: &VerifiedPath<'_>| {
            // The library takes every anchor for a CA.
            let mut anchors = self.roots.roots.iter().zip(&self.trusted);
            if !anchors.any(|(anchor, it)| {
                anchor == path.anchor() && (it.may_sign || it.der == *certificate)
            }) {
                found.set(Err(Unverified::SignerIsNoCa));
                return Err(webpki::Error::EndEntityUsedAsCa);
            }
            let chain = self.chain_of(path).filter(|it| !self.is_revoked(it));
            found.set(Ok(chain.ok_or(webpki::Error::CertRevoked)?));
            Ok(())
        };
        let certificate = EndEntityCert::try_from(certificate).map_err(|_| Unverified::Other)?;
        let verified = certificate.verify_for_usage(
            self.algorithms,
            &self.roots.roots,
            intermediates,
            now,
            KeyUsage::client_auth(),
            None,
            Some(&accept),
        );
        found
            .into_inner()
            .and_then(|chain| verified.map(|_| chain).map_err(|_| Unverified::Other))
    }

    /// Whether a list revokes a certificate of the chain, which other CAs may have verified.
    #[must_use]
    pub fn is_revoked(&self, chain: &Chain) -> bool {
        let anchor = chain.0.last().map(|it| &it.issuer.ca);
        anchor.is_some_and(|it| self.has_lost_trust(it))
            || (chain.0.iter()).any(|it| self.has_revoked(&it.issuer.ca, &it.serial))
    }

    /// Judges the chain of an open connection, which earlier CAs and lists have accepted.
    #[must_use]
    pub fn distrusts(&self, chain: &Chain) -> Option<Distrust> {
        if self.is_revoked(chain) {
            return Some(Distrust::Revoked);
        }
        let is_trusted = chain.0.is_empty() || chain.0.iter().any(|it| self.trusts(&it.issuer.ca));
        (!is_trusted).then_some(Distrust::CaRemoved)
    }

    /// When the first CA expires, in Unix seconds. A CA with several certificates lasts until the last.
    pub fn expires_s(&self) -> u64 {
        let mut ends = HashMap::new();
        for it in &self.trusted {
            let end = ends.entry(&it.ca).or_default();
            *end = it.expires_s.max(*end);
        }
        ends.into_values().min().unwrap_or(0)
    }

    /// When the first list becomes outdated, in Unix seconds; `None` if no list announces an update.
    pub fn next_update_s(&self) -> Option<u64> {
        self.current().filter_map(|it| it.next_update_s).min()
    }

    /// Is equal on nodes that trust the same CAs and revoke the same certificates, whatever the dates of their lists.
    pub fn digest(&self) -> u32 {
        let mut facts = BTreeSet::new();
        facts.extend((self.trusted.iter()).map(|it| [&*it.ca.name, &*it.ca.key].concat()));
        for list in &self.lists {
            let signer = list.signers.iter().min();
            let signer = signer.map_or(list.issuer.as_bytes(), |it| &it.key);
            let signer = Sha256::digest(signer);
            let entries = list.entries.keys().filter(|it| self.still_names(list, it));
            facts.extend(entries.map(|it| [&signer[..], &it.0].concat()));
        }
        let mut hash = Sha256::new();
        facts.iter().for_each(|it| hash.update(it));
        first_u32(&hash.finalize()).max(1)
    }

    /// Names the trusted certificates that are not CAs, if there are any.
    pub fn warning_of_pinned(&self) -> Option<String> {
        let pinned = self.trusted.iter().filter(|it| !it.may_sign);
        let subjects = pinned
            .clone()
            .filter_map(|it| X509Certificate::from_der(&it.der).ok());
        let subjects = Vec::from_iter(subjects.take(3).map(|it| it.1.subject().to_string()));
        (!subjects.is_empty()).then(|| {
            format!(
                "{} of its certificates may not sign others, such as {subjects:?}, so each admits at most a client that presents it, and only if it is self-signed. \
                 If one is meant as a CA, issue it again with the same key and name, CA:TRUE and keyCertSign",
                pinned.count()
            )
        })
    }

    /// Problems of the lists that do not prevent their use.
    pub fn warnings(&self, now: SystemTime) -> Vec<String> {
        let now_s = now.duration_since(SystemTime::UNIX_EPOCH);
        let now_s = now_s.unwrap_or_default().as_secs();
        let mut warnings = BTreeSet::new();
        if self.trusted.is_empty() {
            warnings.insert("revokes every trusted CA, so no certificate is accepted".to_owned());
        }
        for list in self.current() {
            let mut warn = |what| warnings.insert(format!("the list of {:?} {what}", list.issuer));
            if list.next_update_s.is_some_and(|it| it < now_s) {
                warn("is outdated; it still applies, but get a new one from that CA");
            }
            if list.signers.is_empty() {
                warn(
                    "belongs to no CA in tls_client_ca, so it applies only to clients that present the CA which has signed it; \
                     add that CA's certificate there, or remove the list if that CA is no longer trusted",
                );
            }
            if list.has_unknown_critical_extension {
                warn("has an unknown critical extension, which is ignored; the list still applies");
            }
        }
        warnings.into_iter().collect()
    }

    /// The issuers whose certificates `other` trusts too, although it lacks their list or a part of it.
    pub fn lists_missing_in<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a str> {
        let shares_ca = self.trusted.iter().any(|it| other.trusts(&it.ca));
        let is_root = |ca: &Ca| self.trusted.iter().any(|it| it.is_root && it.ca == *ca);
        let missing = self.lists.iter().filter(move |list| {
            let applies = match list.signers.iter().any(is_root) {
                true => list.signers.iter().any(|it| other.trusts(it)),
                false => shares_ca,
            };
            let theirs = Vec::from_iter(other.lists.iter().filter(|it| it.name == list.name));
            let mut named = list.entries.keys().filter(|it| self.still_names(list, it));
            applies && (theirs.is_empty() || named.any(|it| !revoke(theirs.iter().copied(), it)))
        });
        missing.map(|list| list.issuer.as_str())
    }

    fn trusts(&self, ca: &Ca) -> bool {
        self.trusted.iter().any(|it| it.ca == *ca)
    }

    /// A CA stays trusted while the file has another certificate of it.
    fn has_lost_trust(&self, ca: &Ca) -> bool {
        self.revoked.iter().any(|it| it.ca == *ca) && !self.trusts(ca)
    }

    fn has_revoked(&self, ca: &Ca, serial: &Serial) -> bool {
        !self.lists.is_empty()
            && revoke(self.lists_of(ca).iter().map(|at| &self.lists[*at]), serial)
    }

    /// Whether an entry of the list is in force.
    fn still_names(&self, list: &List, serial: &Serial) -> bool {
        let same = self.lists.iter();
        list.entries.get(serial) == Some(&list::Entry::Revoked)
            || revoke(
                same.filter(|it| it.name == list.name && it.signers == list.signers),
                serial,
            )
    }

    fn lists_of(&self, ca: &Ca) -> Arc<[usize]> {
        if let Some(found) = self.known.read().get(ca) {
            return Arc::clone(found);
        }
        let found = Arc::from_iter((0..self.lists.len()).filter(|at| self.lists[*at].is_of(ca)));
        let mut known = self.known.write();
        if known.len() >= KNOWN_CAS_MAX {
            known.clear();
        }
        known.insert(ca.clone(), Arc::clone(&found));
        found
    }

    /// The lists that no later one replaces.
    fn current(&self) -> impl Iterator<Item = &List> {
        let mut current = HashMap::new();
        for list in &self.lists {
            let subject = (&list.name, &list.signers, &list.scope);
            current.remove(&(subject, true));
            current.insert((subject, list.is_delta), list);
        }
        current.into_values()
    }

    fn chain_of(&self, path: &VerifiedPath<'_>) -> Option<Chain> {
        let mut serial = Serial::of(path.end_entity().serial());
        let mut links = Vec::new();
        for certificate in path.intermediate_certificates() {
            let der = certificate.der();
            let (_, parsed) = X509Certificate::from_der(&der).ok()?;
            let (ca, expires_s) = (Ca::of(&parsed), Some(expiry_s(&parsed)));
            links.push(Link {
                issuer: Arc::new(Issuer { ca, expires_s }),
                serial: std::mem::replace(&mut serial, Serial::of(certificate.serial())),
            });
        }
        let at = self.roots.roots.iter().position(|it| it == path.anchor())?;
        let (ca, expires_s) = (self.trusted[at].ca.clone(), None);
        let issuer = Arc::new(Issuer { ca, expires_s });
        links.push(Link { issuer, serial });
        Some(Chain(links.into()))
    }

    fn is_revoked_ca(&self, trusted: &Trusted) -> bool {
        let Ok((_, it)) = X509Certificate::from_der(&trusted.der) else {
            return false;
        };
        let serial = Serial::of(it.raw_serial());
        let message = it.tbs_certificate.as_ref();
        let signed = Signed::new(message, &it.signature_algorithm, &it.signature_value.data);
        let all = self.trusted.iter().chain(&self.revoked).map(|it| &it.ca);
        let mut issuers = all.filter(|ca| *ca.name == *it.issuer().as_raw());
        match issuers.find(|ca| signed.as_ref().is_none_or(|it| it.is_by(ca))) {
            // A device of this root may have the root's serial number.
            Some(issuer) if *issuer == trusted.ca => false,
            Some(issuer) => self.has_lost_trust(issuer) || self.has_revoked(issuer, &serial),
            // The key of its issuer is unknown, so only the name can tell.
            None => {
                let unsigned = self.lists.iter().filter(|list| list.signers.is_empty());
                revoke(unsigned.filter(|list| list.name.fits(it.issuer())), &serial)
            }
        }
    }

    /// Fails if the list claims to be of a trusted CA, which has not signed it.
    fn signers_of(&self, list: &List) -> Result<Vec<Ca>, String> {
        let (named, others): (Vec<_>, _) = self.trusted.iter().partition(|it| list.names(&it.ca));
        // The name matters only between CAs that share a key.
        for candidates in [&named, &others] {
            let signers = candidates.iter().filter(|it| list.signed.is_by(&it.ca));
            let signers = Vec::from_iter(signers.map(|it| it.ca.clone()));
            if !signers.is_empty() {
                return Ok(signers);
            }
        }
        let names_other_key = |it: &&Trusted| {
            let key_ids = it.key_id.as_ref().zip(list.key_id.as_ref());
            key_ids.is_some_and(|(own, named)| own != named)
        };
        if named.iter().all(names_other_key) {
            return Ok(Vec::new());
        }
        Err(format!(
            "has a list of {:?} whose signature does not match the trusted CA of that name; get the list from that CA again. \
             If it is the list of another CA with that name, add that CA to tls_client_ca, or remove its list",
            list.issuer
        ))
    }
}

impl Trusted {
    fn of(der: CertificateDer<'static>) -> Option<Self> {
        let (_, parsed) = X509Certificate::from_der(&der).ok()?;
        let mut extensions = parsed.iter_extensions();
        let key_id = extensions.find_map(|it| match it.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(it) => Some(it.0.into()),
            _ => None,
        });
        Some(Self {
            ca: Ca::of(&parsed),
            expires_s: expiry_s(&parsed),
            key_id,
            is_root: parsed.subject() == parsed.issuer(),
            may_sign: may_sign(&parsed),
            der: der.clone(),
        })
    }
}

/// Whether OpenSSL accepts a trusted certificate as a CA. Old roots lack the basic constraints.
fn may_sign(certificate: &X509Certificate<'_>) -> bool {
    let (mut is_ca, mut has_usage, mut has_netscape_type) = (None, None, false);
    for extension in certificate.iter_extensions() {
        match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(it) => is_ca = Some(it.ca),
            ParsedExtension::KeyUsage(it) => has_usage = Some(it.key_cert_sign()),
            ParsedExtension::NSCertType(it) => has_netscape_type = it.ssl_ca(),
            _ => {}
        }
    }
    let is_v1_root =
        certificate.version() == X509Version::V1 && certificate.subject() == certificate.issuer();
    let is_old_ca = is_v1_root || has_usage.is_some() || has_netscape_type;
    has_usage != Some(false) && is_ca.unwrap_or(is_old_ca)
}

/// A time before 1970 counts as just after it, because 0 means "never" in a metric.
fn expiry_s(certificate: &X509Certificate<'_>) -> u64 {
    let seconds = certificate.validity().not_after.timestamp();
    seconds.max(1).unsigned_abs()
}

#[cfg(test)]
mod tests;
