//! Recognizes a certificate file that was cut off after its first certificate, which is still valid PEM.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::pem::clean_pem;

/// Whether the PEM file `before` had an intermediate CA, and `now` has only one certificate, which is not self-signed.
pub fn has_lost_intermediates(before: &[u8], now: &[u8]) -> bool {
    are_issued(before)
        .iter()
        .skip(1)
        .any(|is_issued| *is_issued)
        && are_issued(now) == [true]
}

/// For each certificate, whether its issuer differs from its subject.
fn are_issued(pem: &[u8]) -> Vec<bool> {
    let pem = clean_pem(pem).unwrap_or_default();
    let is_issued = |der: CertificateDer<'_>| {
        X509Certificate::from_der(&der).is_ok_and(|(_, it)| it.issuer() != it.subject())
    };
    let certificates = CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok);
    certificates.map(is_issued).collect()
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use rcgen::{CertificateParams, DnType, Issuer, KeyPair};

    use super::*;

    #[test]
    fn only_a_lone_leaf_after_a_chain_has_lost_its_intermediates() {
        let key = KeyPair::generate().unwrap();
        let named = |name: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params
        };
        let issue = |name, issuer| {
            let issuer = Issuer::new(named(issuer), &key);
            named(name).signed_by(&key, &issuer).unwrap().pem()
        };
        let (root, leaf) = (issue("root", "root"), issue("leaf", "middle"));
        let chain = leaf.clone() + &issue("middle", "root");
        let has_lost =
            |before: &str, now: &str| has_lost_intermediates(before.as_bytes(), now.as_bytes());
        assert!(has_lost(&chain, &leaf));
        assert!(!has_lost(&(chain.clone() + &root), &chain));
        assert!(!has_lost(&chain, &root));
        assert!(!has_lost(&leaf, &leaf));
        assert!(!has_lost(
            &(issue("leaf", "root") + &root),
            &issue("leaf", "root")
        ));
    }
}
