//! Reads the files of the cluster secret and the API token, and finds secrets that are too short or have whitespace around them.

use std::io;
use std::path::Path;

use crate::{confusable, read_text, trim_secret};

/// Random Base64 text of this length has 96 bits.
const SECRET_CHARACTERS_MIN: usize = 16;

/// Reads a secret. The whole file is one secret, even if it has several lines.
///
/// # Errors
/// A message for the operator: the file cannot be read, or is empty.
pub fn read_secret(path: &Path) -> Result<String, String> {
    let secret = read(path).map_err(|error| unreadable(path, &error))?;
    secret.ok_or_else(|| format!("{} is empty", path.display()))
}

/// Reads the second secret of a rotation. An absent or empty file means that there is none, so that a reload can add and remove it.
///
/// # Errors
/// A message for the operator: the file exists, but cannot be read.
pub fn read_second_secret(path: &Path) -> Result<Option<String>, String> {
    match read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map_err(|error| unreadable(path, &error)),
    }
}

/// A warning if `secret` is short enough to be guessed. It does not quote the secret.
pub fn short_secret(secret: &str) -> Option<String> {
    (secret.chars().count() < SECRET_CHARACTERS_MIN).then(|| {
        format!(
            "the secret is too short to be safe: use at least {SECRET_CHARACTERS_MIN} random characters, such as the output of `openssl rand -hex 32`"
        )
    })
}

/// A warning if `secret` begins or ends with whitespace or an invisible character. It follows the name of the secret, as in "the password ends with
/// a space", and does not quote it.
///
/// Such a character is rarely intended. It is not stripped, because that would change secrets that are in use.
pub fn padded_secret(secret: &str) -> Option<String> {
    let name = |character: char| match character {
        ' ' => Some("a space".to_owned()),
        '\t' => Some("a tab".to_owned()),
        '\r' | '\n' => Some("a line break".to_owned()),
        _ => (character.is_whitespace() || confusable::invisible(character).is_some())
            .then(|| format!("the invisible character U+{:04X}", u32::from(character))),
    };
    let place = match (
        name(secret.chars().next()?),
        name(secret.chars().next_back()?),
    ) {
        (Some(first), Some(last)) => format!("begins with {first} and ends with {last}"),
        (Some(first), None) => format!("begins with {first}"),
        (None, Some(last)) => format!("ends with {last}"),
        (None, None) => return None,
    };
    Some(format!(
        "{place}, which counts as part of it: remove the whitespace, unless the other side has it too"
    ))
}

/// Strips the blank lines at the end of a secret. Spaces at the end of its last line stay.
pub fn trim_blank_lines(secret: &str) -> &str {
    let visible = secret.trim_ascii_end().len();
    let line_end = secret[visible..].find(['\r', '\n']);
    line_end.map_or(secret, |at| &secret[..visible + at])
}

fn read(path: &Path) -> io::Result<Option<String>> {
    let text = read_text(path)?;
    let secret = trim_secret(&text);
    Ok((!secret.is_empty()).then(|| secret.to_owned()))
}

fn unreadable(path: &Path, error: &io::Error) -> String {
    format!("{} cannot be read: {error}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whitespace_around_a_secret_is_named() {
        for (secret, expected) in [
            ("abc ", "ends with a space,"),
            ("\tabc", "begins with a tab,"),
            ("\nabc ", "begins with a line break and ends with a space,"),
            ("abc\u{a0}", "ends with the invisible character U+00A0,"),
            ("abc\u{200b}", "ends with the invisible character U+200B,"),
        ] {
            let warning = padded_secret(secret).unwrap_or_default();
            assert!(
                warning.starts_with(expected) && !warning.contains("abc"),
                "{warning}"
            );
        }
        for secret in ["", "two words", "two\nlines"] {
            assert_eq!(padded_secret(secret), None);
        }
    }

    #[test]
    fn only_final_blank_lines_are_trimmed() {
        assert_eq!(trim_blank_lines("é \r\n \t\r\n  "), "é ");
        for secret in ["", " a ", "a\n \nb"] {
            assert_eq!(trim_blank_lines(secret), secret);
        }
    }

    #[test]
    fn a_secret_needs_sixteen_characters() {
        assert!(short_secret(&"é".repeat(15)).is_some());
        assert_eq!(short_secret(&"a".repeat(16)), None);
    }
}
