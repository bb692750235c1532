//! What a connection keeps of its client's verified certificate chain, so that later CAs and revocation lists can judge it.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use x509_parser::prelude::{FromDer as _, X509Certificate, X509Name};

/// A CA. It stays the same when its certificate is renewed, and is another one with a new key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Ca {
    /// Its subject in DER.
    pub(crate) name: Box<[u8]>,
    /// Its `SubjectPublicKeyInfo` in DER.
    pub(crate) key: Box<[u8]>,
}

/// A serial number without leading zeros, which CAs differ in writing.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Serial(pub(crate) Box<[u8]>);

/// The path from a client's certificate to a trusted CA. It is empty if a proxy has verified the certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Chain(pub(crate) Box<[Link]>);

/// One certificate of a chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) issuer: Arc<Issuer>,
    pub(crate) serial: Serial,
}

#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct Issuer {
    pub(crate) ca: Ca,
    /// When its certificate expires, in Unix seconds, if the client has presented that certificate.
    pub(crate) expires_s: Option<u64>,
}

/// The CAs in the chains of a listener's connections, each with the number of recent handshakes.
#[derive(Debug, Default)]
pub struct Issuers(Mutex<HashMap<Arc<Issuer>, u64>>);

/// How much one CA is used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuerUse {
    /// Its distinguished name.
    pub name: String,
    /// The first eight hexadecimal digits of the SHA-256 of its key.
    pub key: String,
    /// When its certificate expires, in Unix seconds, if it is an intermediate CA that clients present.
    pub expires_s: Option<u64>,
    /// The open connections that have it in their chains.
    pub connections: usize,
    /// Such handshakes since the previous [`Issuers::take_use`].
    pub handshakes: u64,
}

impl Ca {
    pub(crate) fn of(certificate: &X509Certificate<'_>) -> Self {
        Self {
            name: certificate.subject().as_raw().into(),
            key: certificate.public_key().raw.into(),
        }
    }

    pub(crate) fn parsed_name(&self) -> Option<X509Name<'_>> {
        Some(X509Name::from_der(&self.name).ok()?.1)
    }
}

impl Serial {
    pub(crate) fn of(raw: &[u8]) -> Self {
        let zeros = raw.iter().take_while(|byte| **byte == 0).count();
        Self(raw[zeros..].into())
    }
}

impl Chain {
    /// The form that scheduled messages store, which must not change: for each certificate, its
    /// issuer's name and key and its serial number, each after its length as a big-endian `u32`.
    pub fn encode(&self) -> Box<[u8]> {
        let links = self.0.iter();
        let parts = links.flat_map(|it| [&it.issuer.ca.name, &it.issuer.ca.key, &it.serial.0]);
        let framed = parts.map(|it| [&(it.len() as u32).to_be_bytes()[..], it].concat());
        framed.flatten().collect()
    }

    /// Reads what [`encode`](Self::encode) has written, up to the first incomplete certificate.
    pub fn decode(mut bytes: &[u8]) -> Self {
        let mut part = || {
            let (length, rest) = bytes.split_first_chunk()?;
            let (part, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
            bytes = rest;
            Some(Box::from(part))
        };
        let link = || {
            let (name, key, serial) = (part()?, part()?, Serial(part()?));
            let (ca, expires_s) = (Ca { name, key }, None);
            let issuer = Arc::new(Issuer { ca, expires_s });
            Some(Link { issuer, serial })
        };
        Self(std::iter::from_fn(link).collect())
    }
}

impl Issuers {
    /// Counts a completed handshake, and lets its chain share the CAs with those of other connections.
    pub fn share(&self, chain: &mut Chain) {
        let mut issuers = self.0.lock();
        for link in &mut chain.0 {
            let entry = issuers.entry(Arc::clone(&link.issuer));
            link.issuer = Arc::clone(entry.key());
            *entry.or_default() += 1;
        }
    }

    /// Reports every CA, and then forgets those without a connection. Call it regularly.
    #[must_use]
    pub fn take_use(&self) -> Vec<IssuerUse> {
        let mut used = Vec::new();
        self.0.lock().retain(|issuer, handshakes| {
            let connections = Arc::strong_count(issuer) - 1;
            let name = issuer.ca.parsed_name();
            let hash = Sha256::digest(&issuer.ca.key);
            used.push(IssuerUse {
                name: name.map(|it| it.to_string()).unwrap_or_default(),
                key: format!("{:08x}", first_u32(&hash)),
                expires_s: issuer.expires_s,
                connections,
                handshakes: std::mem::take(handshakes),
            });
            connections > 0
        });
        used
    }
}

pub(crate) fn first_u32(hash: &[u8]) -> u32 {
    hash.first_chunk().copied().map_or(0, u32::from_be_bytes)
}
