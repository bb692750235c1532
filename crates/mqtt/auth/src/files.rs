//! The files that `[auth]` names. A node reads them when its broker starts, and again on each reload.

use std::path::PathBuf;

use magpie_clock::Clock;
use magpie_config::Problem;

use crate::{AuthConfig, http, jwt, web};

/// A file, or a pair of files, that [`Authenticator::reload`](crate::Authenticator::reload) reloads as a whole or not at all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthFile {
    /// The one or two secrets of HS256 tokens.
    JwtSecrets,
    /// The public key that verifies tokens.
    JwtPublicKey,
    /// The token for the HTTP authenticator.
    HttpToken,
    /// The CAs that verify the HTTP authenticator and the URL of the key set.
    CaCertificates,
}

impl AuthFile {
    /// Whether it holds a secret, a part of which looks as valid as the whole.
    pub const fn is_secret(self) -> bool {
        matches!(self, Self::JwtSecrets | Self::HttpToken)
    }
}

impl AuthConfig {
    /// The files that are in use, except the key set, with the settings that name them.
    pub fn files(&self) -> Vec<(AuthFile, Vec<(&'static str, PathBuf)>)> {
        let named = |key, path: &Option<PathBuf>, is_used: bool| {
            Vec::from_iter(path.clone().filter(|_| is_used).map(|path| (key, path)))
        };
        let secrets = [
            named("auth.jwt_secret_file", &self.jwt_secret_file, true),
            named(
                "auth.second_jwt_secret_file",
                &self.second_jwt_secret_file,
                true,
            ),
        ];
        let public_key = named("auth.jwt_public_key_file", &self.jwt_public_key_file, true);
        let token = named(
            "auth.http_token_file",
            &self.http_token_file,
            self.http_url.is_some(),
        );
        let ca = named("auth.ca_file", &self.ca_file, self.needs_web());
        let mut files = vec![
            (AuthFile::JwtSecrets, secrets.concat()),
            (AuthFile::JwtPublicKey, public_key),
            (AuthFile::HttpToken, token),
            (AuthFile::CaCertificates, ca),
        ];
        files.retain(|(_, paths)| !paths.is_empty());
        files
    }

    /// The file of the key set; `None` if there is no key set, or it has a URL.
    pub fn key_set_file(&self) -> Option<PathBuf> {
        let path = self.jwks.as_ref().filter(|jwks| !web::is_url(jwks));
        path.map(PathBuf::from)
    }

    /// Reads all files as a start would. Returns the problems that would prevent it, and warnings.
    #[must_use]
    pub fn check_files(&self) -> (Vec<Problem>, Vec<Problem>) {
        let checked = self.files().into_iter().map(|(file, _)| match file {
            AuthFile::JwtSecrets => jwt::read_secrets(self).map(|it| it.warnings),
            AuthFile::JwtPublicKey => jwt::read_public_key(self).map(|_| Vec::new()),
            AuthFile::HttpToken => http::read_token(self).map(|it| it.warnings),
            AuthFile::CaCertificates => {
                web::Web::new(self.ca_file.as_deref(), &Clock::default()).map(|_| Vec::new())
            }
        });
        let key_set = jwt::read_key_set(self).map(|_| Vec::new());
        let (mut problems, mut warnings) = (Vec::new(), Vec::new());
        for result in checked.chain([key_set]) {
            match result {
                Ok(found) => warnings.extend(found),
                Err(error) => problems.push(error.into()),
            }
        }
        (problems, warnings)
    }
}
