//! Finds out whether a CA has signed a revocation list or a certificate.

use rustls::pki_types::SignatureVerificationAlgorithm;
use x509_parser::prelude::{AlgorithmIdentifier, FromDer as _, SubjectPublicKeyInfo};

use crate::issuers::Ca;

#[derive(Debug)]
pub(super) struct Signed {
    message: Box<[u8]>,
    signature: Box<[u8]>,
    /// Those with the signature's identifier. They differ in their curves or their parameters.
    algorithms: Vec<&'static dyn SignatureVerificationAlgorithm>,
}

impl Signed {
    /// `None` if the crypto provider lacks the algorithm, as it does those with SHA-1.
    pub(super) fn new(
        message: &[u8],
        algorithm: &AlgorithmIdentifier<'_>,
        signature: &[u8],
    ) -> Option<Self> {
        let oid = algorithm.algorithm.as_bytes();
        let start = [&[0x06, u8::try_from(oid.len()).ok()?], oid].concat();
        let all = crate::provider().signature_verification_algorithms.all;
        let fitting = (all.iter().copied()).filter(|it| it.signature_alg_id().starts_with(&start));
        let algorithms = Vec::from_iter(fitting);
        (!algorithms.is_empty()).then(|| Self {
            message: message.into(),
            signature: signature.into(),
            algorithms,
        })
    }

    pub(super) fn is_by(&self, ca: &Ca) -> bool {
        SubjectPublicKeyInfo::from_der(&ca.key).is_ok_and(|(_, key)| {
            let key = &key.subject_public_key.data;
            let mut algorithms = self.algorithms.iter();
            algorithms.any(|it| (it.verify_signature(key, &self.message, &self.signature)).is_ok())
        })
    }
}
