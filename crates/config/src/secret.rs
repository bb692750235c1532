//! Reads the files of the cluster secret and the API token, and decides which secrets are too short.

use std::io;
use std::path::Path;

use crate::{read_text, trim_secret};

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
#[must_use]
pub fn short_secret(secret: &str) -> Option<String> {
    (secret.chars().count() < SECRET_CHARACTERS_MIN).then(|| {
        format!(
            "the secret is too short to be safe: use at least {SECRET_CHARACTERS_MIN} random characters, such as the output of `openssl rand -hex 32`"
        )
    })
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
    fn a_secret_needs_sixteen_characters() {
        assert!(short_secret(&"é".repeat(15)).is_some());
        assert_eq!(short_secret(&"a".repeat(16)), None);
    }
}
