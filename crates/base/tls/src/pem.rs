//! Finds the sections of a PEM file, however it was saved or joined from other files.
//!
//! The PEM parser of rustls takes every line that it does not recognize for a comment. It would
//! silently skip a certificate after a byte order mark or a missing line end, and a missing CA locks
//! out all of its clients. Each section is therefore either passed on in a clean form, or reported.

use x509_parser::prelude::{FromDer as _, X509Certificate};

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";

/// Why a part of a file would be lost. The messages follow the file's name, and do not quote the
/// file, which may have a private key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PemError {
    /// The file has a certificate in binary form.
    #[error(
        "has a certificate in DER, but PEM is needed; convert it with `openssl x509 -inform DER -in FILE -out FILE.pem`"
    )]
    Der,
    /// The section that begins in this line has no end.
    #[error("is incomplete: the section that begins in line {0} has no matching END line")]
    NoEnd(usize),
    /// The section that ends in this line has no beginning.
    #[error(
        "is damaged: the section that ends in line {0} has no BEGIN marker at the start of a line"
    )]
    NoBegin(usize),
    /// The section that begins in this line has certificates in a form that rustls skips.
    #[error(
        "has a certificate in another form than BEGIN CERTIFICATE in line {0}; convert it with `openssl x509` or `openssl pkcs7 -print_certs`"
    )]
    OtherForm(usize),
}

/// The sections of a file as plain PEM, without the text between them. A `#` before a BEGIN marker
/// disables its section.
///
/// # Errors
/// A section or a certificate would be lost.
pub fn clean_pem(content: &[u8]) -> Result<String, PemError> {
    if has_der_certificate(content) {
        return Err(PemError::Der);
    }
    let text = ascii(content);
    let mut sections = Sections::default();
    let mut last_line = (0, "");
    for (number, line) in (1..).zip(text.split(['\n', '\r'])) {
        last_line = (number, sections.read_line(number, line)?);
    }
    match (sections.open, last_line) {
        (Some((number, _)), _) => Err(PemError::NoEnd(number)),
        (None, (number, rest)) if !rest.is_empty() && BEGIN.starts_with(rest) => {
            Err(PemError::NoEnd(number))
        }
        _ => Ok(sections.clean),
    }
}

#[derive(Default)]
struct Sections<'a> {
    clean: String,
    /// The first line and the label of the current section.
    open: Option<(usize, &'a str)>,
    /// Whether the next END marker belongs to a disabled section.
    is_disabled: bool,
}

impl<'a> Sections<'a> {
    /// Returns the part of the line that belongs to no section.
    fn read_line(&mut self, number: usize, line: &'a str) -> Result<&'a str, PemError> {
        let mut rest = line.trim();
        while !rest.is_empty() {
            rest = if let Some((first, label)) = self.open {
                let after = self.continue_section(label, rest);
                after.ok_or(PemError::NoEnd(first))?
            } else if let Some(after) = rest.strip_prefix(BEGIN) {
                self.begin_section(number, after)?
            } else {
                self.skip_comment(number, rest)?;
                break;
            }
            .trim_start();
        }
        Ok(rest)
    }

    fn begin_section(&mut self, number: usize, text: &'a str) -> Result<&'a str, PemError> {
        let (label, after) = text.split_once(DASHES).ok_or(PemError::NoEnd(number))?;
        if matches!(label, "TRUSTED CERTIFICATE" | "X509 CERTIFICATE" | "PKCS7") {
            return Err(PemError::OtherForm(number));
        }
        self.clean.extend([BEGIN, label, DASHES, "\n"]);
        self.open = Some((number, label));
        Ok(after)
    }

    /// Returns the text after the section's END marker; `None` if another marker comes first.
    fn continue_section(&mut self, label: &str, text: &'a str) -> Option<&'a str> {
        let (body, marker) = text.split_at(text.find(DASHES).unwrap_or(text.len()));
        if !body.is_empty() {
            self.clean.extend([body.trim_end(), "\n"]);
        }
        if marker.is_empty() {
            return Some(marker);
        }
        self.clean.extend([END, label, DASHES, "\n"]);
        self.open = None;
        marker.strip_prefix(&[END, label, DASHES].concat())
    }

    fn skip_comment(&mut self, number: usize, text: &str) -> Result<(), PemError> {
        if text.starts_with(END) && !self.is_disabled {
            return Err(PemError::NoBegin(number));
        }
        self.is_disabled |= text.trim_start_matches(['#', ' ']).starts_with(BEGIN);
        self.is_disabled &= !text.contains(END);
        Ok(())
    }
}

/// PEM is ASCII, so this decodes any mix of UTF-8, UTF-16 and UTF-32 with their byte order marks.
/// It also drops the Ctrl-Z with which editors of DOS end a file.
fn ascii(content: &[u8]) -> String {
    let is_text = |byte: &u8| byte.is_ascii() && !matches!(byte, 0 | 0x1a);
    let text = content.iter().copied().filter(is_text).map(char::from);
    String::from_iter(text).replace("\r\n", "\n")
}

fn has_der_certificate(content: &[u8]) -> bool {
    // A certificate is a SEQUENCE whose length takes one or two further bytes.
    (0..content.len())
        .map(|start| &content[start..])
        .filter(|rest| matches!(rest, [0x30, 0x81 | 0x82, ..]))
        .any(|rest| X509Certificate::from_der(rest).is_ok())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn certificate() -> rcgen::Certificate {
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]);
        made.unwrap().cert
    }

    /// The ways in which editors, shells and templates save a file.
    fn variants(pem: &str) -> Vec<Vec<u8>> {
        let windows = format!("\u{feff}{}", pem.replace('\n', "\r\n"));
        let texts = [
            pem.to_owned(),
            pem.trim_end().to_owned(),
            pem.replace('\n', "\r"),
            format!("  {}", pem.replace('\n', " \n\t")),
            format!("# Zähler\nsubject=CN=a\n{pem}\n\u{1a}"),
            format!("{pem}\0"),
            windows.trim_end().to_owned(),
        ];
        let mut variants = Vec::from(texts.map(String::into_bytes));
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            variants.push(windows.encode_utf16().flat_map(unit).collect());
        }
        variants
    }

    #[test]
    fn joined_files_give_the_same_text_however_each_was_saved() {
        let (one, two) = (certificate().pem(), certificate().pem());
        for first in variants(&one) {
            for second in variants(&two) {
                let joined = [first.clone(), second].concat();
                let shown = String::from_utf8_lossy(&joined);
                assert_eq!(clean_pem(&joined), Ok(format!("{one}{two}")), "{shown}");
            }
        }
    }

    #[test]
    fn a_section_that_is_commented_out_stays_disabled() {
        let (old, new) = (certificate().pem(), certificate().pem());
        let every_line = String::from_iter(old.lines().flat_map(|line| ["# ", line, "\n"]));
        for disabled in [every_line, format!("#{old}")] {
            assert_eq!(clean_pem((disabled + &new).as_bytes()), Ok(new.clone()));
        }
    }

    #[test]
    fn a_certificate_that_would_be_lost_is_reported() {
        let certificate = certificate();
        let pem = certificate.pem();
        let lines = pem.lines().count();
        let trusted = pem.replace("CERTIFICATE", "TRUSTED CERTIFICATE");
        let after_text = format!("the end{pem}");
        let cut = format!("{}{pem}", &pem[..100]);
        for (second, expected) in [
            (&certificate.der()[..], PemError::Der),
            (trusted.as_bytes(), PemError::OtherForm(lines + 1)),
            (after_text.as_bytes(), PemError::NoBegin(2 * lines)),
            (&pem.as_bytes()[1..], PemError::NoBegin(2 * lines)),
            (cut.as_bytes(), PemError::NoEnd(lines + 1)),
        ] {
            assert_eq!(clean_pem(&[pem.as_bytes(), second].concat()), Err(expected));
        }
    }
}
