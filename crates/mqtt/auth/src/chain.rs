//! The authenticator chain: tries the authenticators in order until one accepts or refuses the client.

mod admission;

use std::sync::Arc;

use bytes::Bytes;
use magpie_access::{PasswordHash, Policy, Subject};
use magpie_clock::Clock;
use magpie_codec::Text;
use magpie_config::Problem;
use magpie_tls::CertificateNames;

use crate::http::Hook;
use crate::identity::{By, Decision, Identity, Request};
use crate::jwt::Jwt;
use crate::passwords::Passwords;
use crate::web::Web;
use crate::{AuthConfig, AuthFile, Error, Extras, Kind, Kinds, PasswordCache, Refusal};
pub use admission::{AnonymousAccess, Login};

/// The chain of this node.
#[derive(Debug)]
pub struct Authenticator {
    config: AuthConfig,
    web: Option<Web>,
    jwt: Option<Jwt>,
    hook: Option<Hook>,
    passwords: Passwords,
    /// Whether an authenticator other than the cluster's users is configured.
    has_others: bool,
}

impl Authenticator {
    /// Reads the files that the configuration names. Credentials expire by `clock`. Needs a tokio runtime.
    ///
    /// # Errors
    /// A file cannot be read, or holds no usable key.
    pub fn new(config: &AuthConfig, clock: &Clock) -> Result<Self, Error> {
        let web = config
            .needs_web()
            .then(|| Web::new(config.ca_file.as_deref(), clock))
            .transpose()?;
        let (mut jwt, mut hook) = (None, None);
        if let Some(web) = &web {
            jwt = Jwt::new(config, web)?;
            hook = Hook::new(config, web)?;
        }
        Ok(Self {
            config: config.clone(),
            web,
            jwt,
            hook,
            passwords: Passwords::new(config),
            has_others: config.has_authenticators(),
        })
    }

    /// Applies the settings that can change at run time, for new logins.
    pub fn reconfigure(&self, config: &AuthConfig) {
        if let Some(jwt) = &self.jwt {
            jwt.reconfigure(config);
        }
    }

    /// Reads a file again, for new logins, and returns warnings. It blocks on file I/O.
    ///
    /// # Errors
    /// The file is unusable. Its previous content stays in use.
    pub fn reload(&self, file: AuthFile) -> Result<Vec<Problem>, Error> {
        let (config, jwt) = (&self.config, self.jwt.as_ref());
        let warnings = match file {
            AuthFile::JwtSecrets => jwt.map(|jwt| jwt.keys.reload_secrets(config)),
            AuthFile::JwtPublicKey => {
                jwt.map(|jwt| jwt.keys.reload_public_key(config).map(|()| Vec::new()))
            }
            AuthFile::HttpToken => self.hook.as_ref().map(|hook| hook.reload_token(config)),
            AuthFile::CaCertificates => self
                .web
                .as_ref()
                .map(|web| web.reload(config.ca_file.as_deref()).map(|()| Vec::new())),
        };
        Ok(warnings.transpose()?.unwrap_or_default())
    }

    /// Loads the key set now, if there is one.
    ///
    /// # Errors
    /// It cannot be loaded. The previous keys stay in use.
    pub async fn reload_key_set(&self) -> Result<(), Error> {
        match &self.jwt {
            Some(jwt) => jwt.keys.reload_set().await,
            None => Ok(()),
        }
    }

    /// The result, if it follows from the policy alone, without any authenticator.
    #[must_use]
    pub fn at_once(&self, policy: &Policy, request: &Request) -> Option<Result<Identity, Refusal>> {
        (!self.is_set_up(policy)).then(|| self.anonymous(policy, request))
    }

    /// Whether the cluster's users can authenticate on a listener with these authenticators, by password or by SCRAM.
    pub fn asks_users(&self, policy: &Policy, allowed: Kinds) -> bool {
        policy.has_users() && self.order(allowed).any(|it| it == Kind::Users)
    }

    /// Whether a listener with these authenticators accepts tokens, and so the method [`JWT_METHOD`](crate::JWT_METHOD).
    pub fn takes_tokens(&self, allowed: Kinds) -> bool {
        self.jwt.is_some() && self.order(allowed).any(|it| it == Kind::Jwt)
    }

    /// The text for the audit log, if a listener with these authenticators gets no user name from
    /// a verified certificate.
    pub fn why_certificate_ignored(
        &self,
        names: &CertificateNames,
        allowed: Kinds,
    ) -> Option<&'static str> {
        if self.order(allowed).all(|it| it != Kind::Certificate) {
            return None;
        }
        let Some(source) = self.config.certificate_name else {
            return Some(
                "no authenticator accepts the client: it has a certificate, but auth.certificate_name is not set",
            );
        };
        let is_named = source
            .username(names)
            .is_some_and(|it| Text::try_from(it).is_ok());
        (!is_named).then_some(
            "no authenticator accepts the client: its certificate has no name of the kind that auth.certificate_name selects",
        )
    }

    /// Authenticates by the token in place of the password, and by nothing else. Await it like
    /// [`authenticate`](Self::authenticate).
    ///
    /// # Errors
    /// Why the client is refused.
    pub async fn authenticate_by_token(&self, request: &Request) -> Result<Identity, Refusal> {
        let decision = match &self.jwt {
            Some(jwt) => jwt.decide(request).await,
            None => Decision::Ignore,
        };
        match decision {
            Decision::Allow(identity) => Ok(identity),
            Decision::Refuse(refusal) => Err(refusal),
            Decision::Ignore => Err(Refusal::BadToken("the Authentication Data is not a token")),
        }
    }

    /// Authenticates a client. This can be slow: await it in a task of its own.
    ///
    /// Every authenticator that knows the client decides, the others pass it on. A user's wrong password is passed on as an unknown user's
    /// is, and takes as long.
    ///
    /// # Errors
    /// Why the client is refused.
    pub async fn authenticate(
        &self,
        policy: &Policy,
        request: &Request,
    ) -> Result<Identity, Refusal> {
        for kind in self.order(request.authenticators) {
            let decision = match kind {
                Kind::Certificate => self.by_certificate(policy, request),
                Kind::Jwt => match &self.jwt {
                    Some(jwt) => jwt.decide(request).await,
                    None => Decision::Ignore,
                },
                Kind::Users => self.by_password(policy, request).await,
                Kind::Http => match &self.hook {
                    Some(hook) => hook.decide(request).await,
                    None => Decision::Ignore,
                },
            };
            match decision {
                Decision::Ignore => {}
                Decision::Allow(identity) => return Ok(identity),
                Decision::Refuse(refusal) => return Err(refusal),
            }
        }
        self.anonymous(policy, request)
    }

    /// Rehashes a verified password whose hash was imported from another broker. `None` if that is not possible now.
    pub async fn renewed(
        &self,
        name: &str,
        was: &PasswordHash,
        password: &Bytes,
    ) -> Option<PasswordHash> {
        self.passwords.renewed(name, was, password).await
    }

    /// The passwords that were verified.
    pub const fn password_cache(&self) -> &Arc<PasswordCache> {
        &self.passwords.cache
    }

    fn order(&self, allowed: Kinds) -> impl Iterator<Item = Kind> {
        let order = self.config.order.iter().copied();
        order.filter(move |kind| allowed.contains(*kind))
    }

    fn by_certificate(&self, policy: &Policy, request: &Request) -> Decision {
        let Some((source, names)) = self
            .config
            .certificate_name
            .zip(request.certificate.as_ref())
        else {
            return Decision::Ignore;
        };
        match source.username(names).map(Text::try_from) {
            Some(Ok(username)) => {
                let client_id = request.client_id.clone();
                Decision::Allow(Identity::of_certificate(username, policy, client_id))
            }
            Some(Err(_)) | None => Decision::Ignore,
        }
    }

    async fn by_password(&self, policy: &Policy, request: &Request) -> Decision {
        let (Some(username), Some(password)) = (&request.username, &request.password) else {
            return Decision::Ignore;
        };
        if !policy.has_users() {
            return Decision::Ignore;
        }
        let user = policy.user(username);
        // A user without a password is checked like an unknown one, which no password matches.
        let hash = user.and_then(|user| user.password.as_ref());
        match (self.passwords.verify(username, hash, password).await, user) {
            (Ok(true), Some(user)) => Decision::Allow(Identity::of_user(
                By::Users,
                username.compact(),
                user,
                request.client_id.clone(),
            )),
            (Ok(_), _) => Decision::Ignore,
            (Err(refusal), _) => Decision::Refuse(refusal),
        }
    }

    /// Decides about a client that no authenticator knows.
    fn anonymous(&self, policy: &Policy, request: &Request) -> Result<Identity, Refusal> {
        let has_credentials = request.username.is_some() || request.password.is_some();
        let access = self.anonymous_access(policy, request.allow_anonymous, request.is_loopback);
        // Credentials are ignored while nothing can check them, because clients set up for other brokers send some.
        if access == AnonymousAccess::Refused || (has_credentials && self.is_set_up(policy)) {
            let password = request
                .password
                .as_deref()
                .map(str::from_utf8)
                .and_then(Result::ok);
            let is_padded = password.and_then(magpie_config::padded_secret).is_some();
            let checks_passwords = [Kind::Jwt, Kind::Users, Kind::Http]
                .into_iter()
                .any(|it| request.authenticators.contains(it));
            return Err(
                match request.username.as_ref().filter(|_| checks_passwords) {
                    Some(_) if is_padded && self.is_set_up(policy) => Refusal::PaddedPassword,
                    Some(_) => Refusal::BadCredentials,
                    None => Refusal::NotAuthorized,
                },
            );
        }
        Ok(Identity {
            subject: Subject::anonymous(request.client_id.clone()),
            expires_at: None,
            by: By::Anonymous,
            extras: Extras::default(),
            issued_s: None,
            fingerprint: 0,
        })
    }
}

#[cfg(test)]
pub(crate) mod tests;
