//! Decodes text files in UTF-8 or UTF-16, with or without a byte order mark, as Windows editors and shells save them.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The largest configuration, secret, key or certificate file.
const FILE_BYTES_MAX: usize = 16 << 20;

/// Reads a file that a setting or a flag names.
///
/// # Errors
/// An I/O error, or the file is larger than 16 MiB.
pub fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    read_bounded(File::open(path)?, FILE_BYTES_MAX)
}

/// Reads to the end of an input that may have none, such as a pipe or a device. `bytes_max` is a whole number of MiB.
///
/// # Errors
/// An I/O error, or the input is larger than `bytes_max`.
pub fn read_bounded(input: impl Read, bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(bytes_max as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > bytes_max {
        let what = format!("it is larger than the limit of {} MiB", bytes_max >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, what));
    }
    Ok(bytes)
}

/// The text of a file, without its byte order mark.
///
/// # Errors
/// The I/O error, or `InvalidData` with a message for the operator if the file is not text.
pub fn read_text(path: &Path) -> io::Result<String> {
    text(read_file(path)?).map_err(|what| io::Error::new(io::ErrorKind::InvalidData, what))
}

/// Decodes the content of a file or an HTTP response, and strips its byte order mark.
///
/// # Errors
/// A message for the operator if the bytes are not text.
pub fn text(bytes: Vec<u8>) -> Result<String, String> {
    match bytes.as_slice() {
        [0xFF, 0xFE, units @ ..] => from_utf16(units, u16::from_le_bytes),
        [0xFE, 0xFF, units @ ..] => from_utf16(units, u16::from_be_bytes),
        [0xEF, 0xBB, 0xBF, text @ ..] => from_utf8(text.to_vec()),
        _ => from_utf8(bytes),
    }
}

/// Converts content with a byte order mark to plain UTF-8, and returns anything else unchanged. This suits PEM files, whose comments may contain any
/// bytes.
pub fn unmarked(bytes: Vec<u8>) -> Vec<u8> {
    match bytes.as_slice() {
        [0xEF, 0xBB, 0xBF, rest @ ..] => rest.to_vec(),
        [0xFF, 0xFE, ..] | [0xFE, 0xFF, ..] => match text(bytes.clone()) {
            Ok(text) => text.into_bytes(),
            Err(_) => bytes,
        },
        _ => bytes,
    }
}

/// Strips a leading byte order mark and trailing line ends from a secret. Editors and `echo` add them to a file, and a variable has them if it was
/// filled from such a file.
pub fn trim_secret(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
        .trim_end_matches(['\r', '\n'])
}

fn from_utf16(units: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let (pairs, rest) = units.as_chunks::<2>();
    let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
    match String::from_utf16(&units) {
        // UTF-32 has the same first two bytes, and decodes to text with NUL characters.
        Ok(text) if rest.is_empty() && !text.contains('\0') => Ok(text),
        _ => Err(
            "it has a UTF-16 byte order mark but is not valid UTF-16; save it as UTF-8".to_owned(),
        ),
    }
}

fn from_utf8(bytes: Vec<u8>) -> Result<String, String> {
    if bytes.contains(&0) {
        return Err(
            "it is not text, or is UTF-16 without a byte order mark; save it as UTF-8".into(),
        );
    }
    String::from_utf8(bytes).map_err(|error| {
        let at = error.utf8_error().valid_up_to();
        let before = &error.as_bytes()[..at];
        let line = before.iter().filter(|byte| **byte == b'\n').count() + 1;
        format!("line {line} has characters that are not UTF-8; save it as UTF-8")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_is_read_up_to_its_limit() {
        let read = |bytes| read_bounded(io::repeat(b'a').take(bytes), 1 << 20);
        assert!(read(1 << 20).is_ok_and(|bytes| bytes.len() == 1 << 20));
        for bytes in [(1 << 20) + 1, u64::MAX] {
            assert!(read(bytes).is_err_and(|error| error.to_string().ends_with("limit of 1 MiB")));
        }
    }

    #[test]
    fn a_text_is_the_same_however_it_was_saved() {
        let plain = "clé = 1\n";
        let marked = format!("\u{feff}{plain}");
        let little = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [plain.into(), marked.into_bytes(), little, big] {
            assert_eq!(unmarked(bytes.clone()), plain.as_bytes());
            assert_eq!(text(bytes).as_deref(), Ok(plain));
        }
        let latin_1 = b"\xE9\n-----BEGIN".to_vec();
        assert_eq!(unmarked(latin_1.clone()), latin_1);
    }

    #[test]
    fn invalid_text_is_reported_with_its_line() {
        let check = |bytes: &[u8], expected: &str| {
            let found = text(bytes.to_vec()).map_err(|what| what.contains(expected));
            assert_eq!(found, Err(true), "{bytes:?}");
        };
        check(b"a\nb\ncl\xE9", "line 3");
        check(b"a\0b\0", "UTF-16 without");
        check(b"\xFF\xFEa", "save it as UTF-8");
        check(b"\xFF\xFE\x00\xD8", "save it as UTF-8");
        // UTF-32.
        check(b"\xFF\xFE\0\0a\0\0\0", "save it as UTF-8");
    }
}
