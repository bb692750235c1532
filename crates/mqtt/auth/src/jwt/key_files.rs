//! Reads the files of the keys that verify tokens.

use std::io;
use std::path::Path;
use std::sync::Arc;

use magpie_config::{Problem, padded_secret, trim_blank_lines};

use super::key::{Key, Published};
use crate::{AuthConfig, Error};

/// The shortest secret: the size of the hash (RFC 7518, section 3.2).
const SECRET_BYTES_MIN: usize = 32;

/// The secrets of HS256 tokens.
#[derive(Debug, Default)]
pub(crate) struct Secrets {
    pub(super) keys: Vec<Arc<Key>>,
    /// One for each secret that has whitespace around it.
    pub(crate) warnings: Vec<Problem>,
}

/// Reads both secrets, or neither if a file is unusable.
pub(crate) fn read_secrets(config: &AuthConfig) -> Result<Secrets, Error> {
    let mut secrets = Secrets::default();
    if let Some(path) = &config.jwt_secret_file {
        let key = "jwt_secret_file";
        secrets.add(key, &read(key, path)?)?;
    }
    if let Some(path) = &config.second_jwt_secret_file {
        let key = "second_jwt_secret_file";
        match read(key, path) {
            // An absent or empty file means that there is none, so that a reload can add and remove it.
            Err(Error::File { error, .. }) if error.kind() == io::ErrorKind::NotFound => {}
            Ok(file) if text(&file).is_some_and(|text| is_blank(&text)) => {}
            file => secrets.add(key, &file?)?,
        }
    }
    Ok(secrets)
}

impl Secrets {
    /// Adds the secrets that a file may stand for, if long enough: its bytes without a final line feed, as other programs read them, and its text
    /// without the byte order mark and line ends that an editor adds, with and without final lines of spaces.
    fn add(&mut self, key: &'static str, file: &[u8]) -> Result<(), Error> {
        let (bytes, text) = (file.strip_suffix(b"\n").unwrap_or(file), text(file));
        let text = text.as_deref();
        let trimmed = text
            .map(trim_blank_lines)
            .filter(|it| it.len() >= SECRET_BYTES_MIN);
        let mut secrets = vec![bytes];
        secrets.extend(text.into_iter().chain(trimmed).map(str::as_bytes));
        secrets.dedup();
        secrets.retain(|secret| secret.len() >= SECRET_BYTES_MIN);
        if secrets.is_empty() {
            let what = format!("the secret must have at least {SECRET_BYTES_MIN} bytes");
            return Err(Error::Value { key, what });
        }
        let keys = secrets.into_iter().filter_map(Key::from_secret);
        self.keys.extend(keys.map(Arc::new));
        if let Some(what) = trimmed.or(text).and_then(padded_secret) {
            let warning = Problem::new(format!("auth.{key}"), format!("the secret {what}"));
            self.warnings.push(warning);
        }
        Ok(())
    }
}

pub(crate) fn read_public_key(config: &AuthConfig) -> Result<Option<Arc<Key>>, Error> {
    let Some(path) = &config.jwt_public_key_file else {
        return Ok(None);
    };
    let unusable = |why: String| Error::Value {
        key: "jwt_public_key_file",
        what: format!("{} holds no usable PEM key: {why}", path.display()),
    };
    let pem = magpie_tls::clean_pem(&read("jwt_public_key_file", path)?);
    let pem = pem.map_err(|error| unusable(format!("it {error}")))?;
    let key = Key::from_pem(pem.as_bytes()).map_err(|why| unusable(why.to_owned()))?;
    Ok(Some(Arc::new(key)))
}

/// The key set at the start, when a file must have a usable key. It is empty if it has a URL.
pub(crate) fn read_key_set(config: &AuthConfig) -> Result<Published, Error> {
    let Some(path) = config.key_set_file() else {
        return Ok(Published::default());
    };
    let wrong = |what| Error::Value { key: "jwks", what };
    let published = Published::parse(read("jwks", &path)?, config.checks_issuer_and_audience());
    let published = published.map_err(wrong)?;
    if published.keys.is_empty() {
        let why = published
            .ignored
            .first()
            .map_or("it is empty", |(_, why)| why);
        return Err(wrong(format!(
            "{} holds no usable key: {why}",
            path.display()
        )));
    }
    Ok(published)
}

/// The text of a file without its final line ends; `None` if it is not text.
fn text(file: &[u8]) -> Option<String> {
    let text = magpie_config::text(file.to_vec()).ok()?;
    Some(text.trim_end_matches(['\r', '\n']).to_owned())
}

/// Whether the text has only whitespace, and too little of it to be a secret.
fn is_blank(text: &str) -> bool {
    text.trim_ascii().is_empty() && text.len() < SECRET_BYTES_MIN
}

fn read(key: &'static str, path: &Path) -> Result<Vec<u8>, Error> {
    magpie_config::read_file(path).map_err(|error| Error::File {
        key,
        path: path.display().to_string(),
        error,
    })
}
