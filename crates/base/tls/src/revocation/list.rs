//! One revocation list: who has signed it, and what it says (RFC 5280, section 5).

use std::collections::HashMap;

use x509_parser::num_bigint::BigUint;
use x509_parser::oid_registry as oid;
use x509_parser::prelude::{
    CertificateRevocationList, FromDer as _, ParsedExtension, ReasonCode, X509Extension,
};

use super::name::Name;
use super::signature::Signed;
use crate::issuers::{Ca, Serial};

#[derive(Debug)]
pub(super) struct List {
    /// The issuer's name, for messages.
    pub(super) issuer: String,
    pub(super) name: Name,
    /// The identifier of the issuer's key, which lists of version 1 lack.
    pub(super) key_id: Option<Box<[u8]>>,
    pub(super) signed: Signed,
    /// The CAs of `tls_client_ca` whose key verifies it.
    pub(super) signers: Vec<Ca>,
    /// The time of its issue, and its number.
    pub(super) edition: (i64, Option<BigUint>),
    /// The announced update, in Unix seconds.
    pub(super) next_update_s: Option<u64>,
    /// Its distribution point in DER. It is empty if the list covers all certificates of its CA.
    pub(super) scope: Box<[u8]>,
    /// Whether it holds only the changes since a complete list.
    pub(super) is_delta: bool,
    pub(super) has_unknown_critical_extension: bool,
    pub(super) entries: HashMap<Serial, Entry>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Entry {
    Revoked,
    /// Revoked until a later list releases it.
    OnHold,
    Released,
}

impl List {
    /// Errors are phrased to follow the file's path.
    pub(super) fn parse(der: &[u8]) -> Result<Self, String> {
        let parsed = CertificateRevocationList::from_der(der);
        let (_, crl) = parsed.map_err(|_| super::file::DAMAGED.to_owned())?;
        let issuer = crl.issuer().to_string();
        let (message, algorithm) = (crl.tbs_cert_list.as_ref(), &crl.signature_algorithm);
        let Some(signed) = Signed::new(message, algorithm, &crl.signature_value.data) else {
            return Err(format!(
                "has a list of {issuer:?} whose signature algorithm is not supported; \
                 get the list from that CA again, signed with SHA-256"
            ));
        };
        let mut entries = HashMap::new();
        let mut has_unknown_critical_extension = crl.extensions().iter().any(is_unknown_critical);
        for entry in crl.iter_revoked_certificates() {
            if entry.find_extension(&oid::OID_X509_EXT_ISSUER).is_some() {
                let why = "has an indirect list, which is not supported; use the list of each CA";
                return Err(why.to_owned());
            }
            has_unknown_critical_extension |= entry.extensions().iter().any(is_unknown_critical);
            let says = match entry.reason_code().map(|it| it.1) {
                Some(ReasonCode::RemoveFromCRL) => Entry::Released,
                Some(ReasonCode::CertificateHold) => Entry::OnHold,
                _ => Entry::Revoked,
            };
            let known = entries.entry(Serial::of(entry.raw_serial()));
            let known = known.or_insert(says);
            if *known != Entry::Revoked {
                *known = says;
            }
        }
        let extension = |oid| crl.extensions().iter().find(|it| it.oid == oid);
        let scope = extension(oid::OID_X509_EXT_ISSUER_DISTRIBUTION_POINT);
        let key_id = extension(oid::OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER);
        Ok(Self {
            issuer,
            name: Name::of(crl.issuer()),
            key_id: key_id.and_then(|it| match it.parsed_extension() {
                ParsedExtension::AuthorityKeyIdentifier(it) => {
                    Some(it.key_identifier.as_ref()?.0.into())
                }
                _ => None,
            }),
            signed,
            signers: Vec::new(),
            edition: (crl.last_update().timestamp(), crl.crl_number().cloned()),
            // A time before 1970 counts as just after it, because 0 means "never" in a metric.
            next_update_s: (crl.next_update()).map(|it| it.timestamp().max(1).unsigned_abs()),
            scope: scope.map(|it| it.value.into()).unwrap_or_default(),
            is_delta: extension(oid::OID_X509_EXT_DELTA_CRL_INDICATOR).is_some(),
            has_unknown_critical_extension,
            entries,
        })
    }

    /// Whether its issuer's name fits this CA.
    pub(super) fn names(&self, ca: &Ca) -> bool {
        ca.parsed_name().is_some_and(|it| self.name.fits(&it))
    }

    /// It may hash the whole list.
    pub(super) fn is_of(&self, ca: &Ca) -> bool {
        self.signers.contains(ca) || self.names(ca) && self.signed.is_by(ca)
    }

    fn replaces(&self, older: &Self) -> bool {
        !self.is_delta && self.scope == older.scope && self.edition > older.edition
    }
}

/// Whether the lists of one CA, the oldest first, revoke a certificate. Only a hold can end.
pub(super) fn revoke<'a>(lists: impl IntoIterator<Item = &'a List>, serial: &Serial) -> bool {
    let mut holding = None;
    for list in lists {
        match list.entries.get(serial) {
            Some(Entry::Revoked) => return true,
            Some(Entry::OnHold) => holding = Some(list),
            Some(Entry::Released) => holding = None,
            None => holding = holding.filter(|it| !list.replaces(it)),
        }
    }
    holding.is_some()
}

fn is_unknown_critical(extension: &X509Extension<'_>) -> bool {
    let known = [
        oid::OID_X509_EXT_ISSUER_DISTRIBUTION_POINT,
        oid::OID_X509_EXT_DELTA_CRL_INDICATOR,
        oid::OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER,
        oid::OID_X509_EXT_CRL_NUMBER,
        oid::OID_X509_EXT_REASON_CODE,
    ];
    extension.critical && !known.contains(&extension.oid)
}
