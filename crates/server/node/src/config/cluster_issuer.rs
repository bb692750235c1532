//! Checks that the CA for TLS between nodes has issued this node's own certificate.
//!
//! Established connections outlast a wrong CA, so it would otherwise go unnoticed until a restart.

use std::time::UNIX_EPOCH;

use magpie_cluster::TlsFiles;
use magpie_config::Problem;
use magpie_tls::Validity;
use rustls::CertificateError::{BadSignature, UnknownIssuer};
use rustls::Error::InvalidCertificate;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::UnixTime;
use rustls::server::ParsedCertificate;

/// This is only a warning, because each node may have a CA of its own. Unusable files and dates
/// are reported where the files are loaded. Blocks.
pub(crate) fn warning(files: &TlsFiles) -> Option<Problem> {
    let chain = magpie_tls::certificates(&files.certificate).ok()?;
    let roots = magpie_tls::authorities(&files.authority).ok()?;
    let (own, intermediates) = chain.split_first()?;
    let begins_at = Validity::of(&chain, "", UNIX_EPOCH).begins_at?;
    let verified = verify_server_cert_signed_by_trust_anchor(
        &ParsedCertificate::try_from(own).ok()?,
        &roots,
        intermediates,
        UnixTime::since_unix_epoch(begins_at.duration_since(UNIX_EPOCH).ok()?),
        magpie_tls::provider().signature_verification_algorithms.all,
    );
    matches!(verified, Err(InvalidCertificate(UnknownIssuer | BadSignature))).then(|| {
        let what = format!(
            "no CA in {} has issued cluster_tls_cert, so new connections between nodes will probably fail. \
             Put the cluster's CA into this file, and any intermediate CAs into {}",
            files.authority.display(),
            files.certificate.display()
        );
        Problem::new("cluster_tls_ca", what)
    })
}
