//! Reads certificates and keys from PEM files.

use std::io;
use std::path::{Path, PathBuf};

use rustls::RootCertStore;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::pem::{PemError, clean_pem};

/// Why a PEM file is unusable. Each message begins with the file's path.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("{} cannot be read: {error}", path.display())]
    Unreadable {
        /// The file that could not be read.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// A PEM section is malformed.
    #[error("{} is not a PEM file: {error}", path.display())]
    NotPem {
        /// The file with the damaged section.
        path: PathBuf,
        /// The cause.
        error: pem::Error,
    },
    /// A part of the file would be lost.
    #[error("{} {error}", path.display())]
    Damaged {
        /// The file with that part.
        path: PathBuf,
        /// The cause.
        error: PemError,
    },
    /// The file has no certificate.
    #[error("{} has no certificate (a PEM file with BEGIN CERTIFICATE)", .0.display())]
    NoCertificate(PathBuf),
    /// The file has no private key in a supported form.
    #[error(
        "{} has no private key (a PEM file with BEGIN PRIVATE KEY); one with a passphrase must be decrypted first",
        .0.display()
    )]
    NoPrivateKey(PathBuf),
    /// A certificate in the file cannot serve as a trust anchor.
    #[error("{} has no usable CA certificate: {error}", path.display())]
    NoAuthority {
        /// The CA file.
        path: PathBuf,
        /// The cause.
        error: rustls::Error,
    },
    /// A file of revocation lists is unusable.
    #[error("{} {why}", path.display())]
    RevocationList {
        /// The file with the lists.
        path: PathBuf,
        /// The cause and its remedy, phrased to follow the path.
        why: String,
    },
}

/// All certificates of a file in their order, at least one.
///
/// # Errors
/// [`Error::Unreadable`], [`Error::NotPem`], [`Error::Damaged`], [`Error::NoCertificate`].
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let pem = read_pem(path)?;
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let certificates = read.map_err(|error| not_pem(path, error))?;
    match certificates.is_empty() {
        true => Err(Error::NoCertificate(path.to_owned())),
        false => Ok(certificates),
    }
}

/// The first private key of a file. Encrypted keys are ignored.
///
/// # Errors
/// [`Error::Unreadable`], [`Error::NotPem`], [`Error::Damaged`], [`Error::NoPrivateKey`].
pub fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, Error> {
    PrivateKeyDer::from_pem_slice(read_pem(path)?.as_bytes()).map_err(|error| match error {
        pem::Error::NoItemsFound => Error::NoPrivateKey(path.to_owned()),
        error => not_pem(path, error),
    })
}

/// The CA certificates of a file, as trust anchors.
///
/// # Errors
/// As [`certificates`]; [`Error::NoAuthority`] if one cannot serve as a trust anchor.
pub fn authorities(path: &Path) -> Result<RootCertStore, Error> {
    trust_anchors(path, &certificates(path)?)
}

pub(crate) fn trust_anchors(
    path: &Path,
    certificates: &[CertificateDer<'_>],
) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots
            .add(certificate.clone())
            .map_err(|error| Error::NoAuthority {
                path: path.to_owned(),
                error,
            })?;
    }
    Ok(roots)
}

/// The sections of a file, as [`clean_pem`] returns them.
///
/// # Errors
/// [`Error::Unreadable`], [`Error::Damaged`].
pub fn read_pem(path: &Path) -> Result<String, Error> {
    clean_pem(&content(path)?).map_err(|error| Error::Damaged {
        path: path.to_owned(),
        error,
    })
}

pub(crate) fn content(path: &Path) -> Result<Vec<u8>, Error> {
    magpie_config::read_file(path).map_err(|error| Error::Unreadable {
        path: path.to_owned(),
        error,
    })
}

fn not_pem(path: &Path, error: pem::Error) -> Error {
    Error::NotPem {
        path: path.to_owned(),
        error,
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::fs;

    use super::*;

    #[test]
    fn a_certificate_and_its_key_are_read_from_one_file() {
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let (_directory, path) = file(&(made.cert.pem() + &made.signing_key.serialize_pem()));
        assert_eq!(certificates(&path).unwrap(), [made.cert.der().clone()]);
        let key = private_key(&path).unwrap();
        assert_eq!(key.secret_der(), made.signing_key.serialized_der());
        assert_eq!(authorities(&path).unwrap().len(), 1);
    }

    /// Windows editors and shells save files this way.
    #[test]
    fn a_file_in_utf_16_or_with_a_byte_order_mark_is_read() {
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let (_directory, path) = file("");
        let pem = made.cert.pem() + &made.signing_key.serialize_pem();
        let marked = format!("\u{feff}{}", pem.replace('\n', "\r\n"));
        let utf_16 = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [marked.into_bytes(), utf_16] {
            fs::write(&path, bytes).unwrap();
            assert_eq!(certificates(&path).unwrap(), [made.cert.der().clone()]);
            private_key(&path).unwrap();
        }
    }

    #[test]
    fn a_chain_that_is_cut_off_within_a_certificate_is_refused() {
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let pem = made.cert.pem();
        let (_directory, path) = file("");
        for length in 1..pem.trim_end().len() {
            fs::write(&path, pem.clone() + &pem[..length]).unwrap();
            assert!(certificates(&path).is_err(), "{}", &pem[..length]);
        }
    }

    #[test]
    fn errors_name_the_file() {
        let check = |result: Result<(), Error>, path: &Path, what: &str| {
            let said = result.unwrap_err().to_string();
            let expected = format!("{} {what}", path.display());
            assert!(said.starts_with(&expected), "{said}");
        };
        let certificates = |path: &Path| certificates(path).map(drop);
        let private_key = |path: &Path| private_key(path).map(drop);
        let authorities = |path: &Path| authorities(path).map(drop);

        let (directory, path) = file("nothing");
        check(certificates(&path), &path, "has no certificate");
        check(authorities(&path), &path, "has no certificate");
        check(private_key(&path), &path, "has no private key");
        let (_kept, path) = file("-----BEGIN CERTIFICATE-----\n!\n-----END CERTIFICATE-----\n");
        check(certificates(&path), &path, "is not a PEM file");
        let (_kept, path) = file("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n");
        check(authorities(&path), &path, "has no usable CA certificate");
        let absent = directory.path().join("absent");
        for read in [
            &certificates as &dyn Fn(&Path) -> _,
            &private_key,
            &authorities,
        ] {
            check(read(&absent), &absent, "cannot be read");
            check(read(directory.path()), directory.path(), "cannot be read");
        }
    }

    fn file(text: &str) -> (tempfile::TempDir, PathBuf) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("some.pem");
        fs::write(&path, text).unwrap();
        (directory, path)
    }
}
