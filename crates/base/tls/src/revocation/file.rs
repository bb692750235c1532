//! Finds the revocation lists in a file. Skipping one would admit a revoked client, so content that
//! may be a damaged list is an error.

use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _};

const BEGIN: &str = "-----BEGIN X509 CRL-----";
const END: &str = "-----END X509 CRL-----";
const NO_LIST: &str = "has no revocation list (DER, or PEM with BEGIN X509 CRL)";
pub(super) const DAMAGED: &str = "has a revocation list that is damaged or incomplete, or it mixes encodings; \
                                  save all lists as PEM in UTF-8";

/// Whether a line begins a list, so not one that is commented out.
pub(super) fn has_pem(content: Vec<u8>) -> bool {
    let content = magpie_config::unmarked(content);
    let text = String::from_utf8_lossy(&content);
    text.lines().any(|it| it.trim_start().starts_with(BEGIN))
}

/// Each list in DER, at least one. Errors are phrased to follow the file's path.
pub(super) fn split(content: Vec<u8>) -> Result<Vec<Vec<u8>>, String> {
    // A part in ASCII would turn into other characters if it were decoded as UTF-16.
    let is_utf_16 = matches!(content[..], [0xFF, 0xFE, ..] | [0xFE, 0xFF, ..]);
    if is_utf_16 && String::from_utf8_lossy(&content).contains(BEGIN) {
        return Err(DAMAGED.to_owned());
    }
    let content = magpie_config::unmarked(content);
    let mut lists = Vec::new();
    let mut rest = content.as_slice();
    while let Ok((after, list)) = CertificateRevocationList::from_der(rest) {
        lists.push(list.as_raw().to_vec());
        rest = after;
    }
    let text = String::from_utf8_lossy(rest);
    // Editors of DOS end a file with Ctrl-Z, and C programs with NUL.
    let text = text.trim_end_matches(['\u{1a}', '\0']);
    let is_binary = text.contains(|it: char| it.is_ascii_control() && !it.is_whitespace());
    let follows_der = !lists.is_empty() && !text.trim().is_empty() && !text.contains(BEGIN);
    let last_line = text.rsplit('\n').next().unwrap_or_default().trim();
    let is_cut = !last_line.is_empty() && BEGIN.starts_with(last_line);
    let has_odd_marker = text.matches("X509 CRL").count() != 2 * text.matches(BEGIN).count();
    if is_binary || follows_der || is_cut || has_odd_marker {
        return Err(DAMAGED.to_owned());
    }
    for section in text.split(BEGIN).skip(1) {
        lists.push(decode(section).ok_or(DAMAGED)?);
    }
    if lists.is_empty() {
        return Err(NO_LIST.to_owned());
    }
    Ok(lists)
}

/// The library expects each marker on a line of its own, and would skip a list that is indented or
/// that `cat` has appended to a file without a final line end.
fn decode(section: &str) -> Option<Vec<u8>> {
    let (body, after) = section.split_once(END)?;
    let after = after.trim_matches(|it: char| it.is_whitespace() || it == '\u{feff}');
    if !after.is_empty() && BEGIN.starts_with(after) {
        return None;
    }
    let body = String::from_iter(body.split_whitespace());
    let pem = format!("{BEGIN}\n{body}\n{END}\n");
    let der = CertificateRevocationListDer::from_pem_slice(pem.as_bytes());
    Some(der.ok()?.to_vec())
}
