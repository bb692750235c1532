//! The section `[auth]` of a node's configuration.

use std::path::PathBuf;
use std::time::Duration;

use magpie_config::{Problem, Sharing, list};
use serde::{Deserialize, Deserializer, Serialize};

use crate::NameSource;

/// The loss that a shorter `jwt_lifetime_max` causes.
const REVOCATIONS: &str = "revocations of tokens end sooner, and each that ends refuses the older tokens of all users, also if the limit is raised again";

magpie_config::settings! {
    section = "auth";

    /// Client authentication. Users, ACL rules and bans are set for the whole cluster, with `magpie ctl`.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields, default)]
    pub struct AuthConfig {
        /// The authenticators to try, in this order, until one knows the client. Those that are not
        /// configured are skipped.
        ///
        /// The names are `certificate`, `jwt`, `users` and `http`.
        #[serde(deserialize_with = "list")]
        #[setting(Local, visibility = Public)]
        pub order: Vec<Kind> = vec![Kind::Certificate, Kind::Jwt, Kind::Users, Kind::Http],
        /// Concurrent password checks, each with its own thread and 19 MiB, and as many token checks; 0 means one per CPU. Not a setting: a low memory limit reduces it.
        #[serde(skip)]
        pub password_threads: usize = 0,
        /// Queued password checks, and as many token checks; further clients are refused with 0x89. Not a setting: only tests change it.
        #[serde(skip)]
        pub password_queue: usize = 1024,
        /// How long a successful password check is cached after the user's last client has
        /// disconnected; 0s disables the cache.
        ///
        /// Only a keyed hash is kept, in memory; a changed password takes effect at once. Without
        /// the cache, nodes share nothing.
        #[serde(with = "humantime_serde")]
        #[setting(Local)]
        pub password_memory: Duration = Duration::from_secs(600),
        /// When nodes share that cache, which speeds up a failover: `tls` (only if TLS between
        /// nodes is required), `always` or `never`.
        #[setting(Local, visibility = Public)]
        pub password_sharing: Sharing = Sharing::Tls,
        /// Whether a client id must be `USER-DEVICE`: the user name, a hyphen, and a text without a
        /// hyphen. No user can then occupy another's client id.
        ///
        /// Other ids are refused with 0x85, except an empty one and those of superusers.
        #[setting(ClusterWide)]
        pub bind_client_ids: bool = false,
        /// Whether a client that is authenticated by its certificate must use the certificate's
        /// name as its client id.
        ///
        /// Other ids, and an empty one, are refused with 0x85. Such a client is exempt from
        /// `bind_client_ids`, and replaces a session that another user has opened with its id.
        #[setting(ClusterWide)]
        pub certificate_client_id: bool = false,
        /// Which name in a client certificate is the user name: `cn`, `dns`, `uri` or `email`. No
        /// password is then required.
        ///
        /// The first name of that kind replaces the user name in CONNECT.
        #[setting(Local, visibility = Public)]
        pub certificate_name: Option<NameSource> = None,
        /// File with the shared secret of HS256 tokens, at least 32 bytes.
        ///
        /// Reloaded by `magpie ctl reload` or SIGHUP.
        #[setting(Local)]
        pub jwt_secret_file: Option<PathBuf> = None,
        /// File with a second HS256 secret, for a rotation without downtime.
        ///
        /// If the file is absent or empty, there is no second secret. Reloaded by
        /// `magpie ctl reload` or SIGHUP.
        #[setting(Local)]
        pub second_jwt_secret_file: Option<PathBuf> = None,
        /// PEM file with the public key or certificate that verifies tokens: RSA of at least 2048
        /// bits, P-256, P-384 or Ed25519.
        ///
        /// The algorithms are RS256 to RS512, PS256 to PS512, ES256, ES384 and EdDSA. Reloaded when
        /// it changes.
        #[setting(Local)]
        pub jwt_public_key_file: Option<PathBuf> = None,
        /// File or HTTPS URL of the keys that verify tokens: a JSON Web Key Set, or Firebase's map
        /// of certificates. A URL is reloaded every 10 minutes. A map of certificates requires
        /// `jwt_issuer` and `jwt_audience`.
        ///
        /// A file is reloaded when it changes.
        #[setting(Local, visibility = Url)]
        pub jwks: Option<String> = None,
        /// The accepted issuer (`iss`) of tokens, or a list of them.
        ///
        /// In an environment variable, separate URLs with commas.
        #[serde(deserialize_with = "issuers")]
        #[setting(Local, visibility = Public)]
        pub jwt_issuer: Vec<String> = Vec::new(),
        /// The accepted audiences (`aud`) of tokens. Without it, every token that names an audience
        /// is refused.
        ///
        /// For Amazon Cognito, these are the app client ids.
        #[serde(deserialize_with = "list")]
        #[setting(Local, visibility = Public)]
        pub jwt_audience: Vec<String> = Vec::new(),
        /// The claim with the user name.
        #[setting(Local, visibility = Public)]
        pub jwt_username_claim: String = "sub".to_owned(),
        /// The claim with the only client id that may use the token.
        #[setting(Local, visibility = Public)]
        pub jwt_client_id_claim: Option<String> = None,
        /// The claim with the client's ACL rules: a list of `{"permission": "allow", "action": "publish", "topic": "a/%u/#"}`.
        #[setting(Local, visibility = Public)]
        pub jwt_acl_claim: String = "acl".to_owned(),
        /// The claim with the client's automatic subscriptions: a list of topic filters, or of `{"filter": "a/%u/#", "qos": 1}`.
        #[setting(Local, visibility = Public)]
        pub jwt_subscriptions_claim: String = "subscriptions".to_owned(),
        /// The claim with the client's limits, which replace the configured ones.
        #[setting(Local, visibility = Public)]
        pub jwt_limits_claim: String = "limits".to_owned(),
        /// The claim that, if `true`, exempts the client from all ACL rules.
        #[setting(Local, visibility = Public)]
        pub jwt_superuser_claim: Option<String> = None,
        /// Whether tokens without an expiry time (`exp`) are refused.
        #[setting(Local)]
        pub jwt_require_expiry: bool = true,
        /// The longest accepted lifetime of a token, from `iat` to `exp`; 0s means no limit.
        /// Revocations of tokens end after this time.
        ///
        /// A token with a longer lifetime, or without these claims, is refused. Without a limit,
        /// revocations are kept for good.
        #[serde(with = "humantime_serde")]
        #[setting(ClusterWide, risk = Limiting(REVOCATIONS))]
        pub jwt_lifetime_max: Duration = Duration::ZERO,
        /// The clock skew that is tolerated for `exp` and `nbf`.
        #[serde(with = "humantime_serde")]
        #[setting(Local)]
        pub jwt_leeway: Duration = Duration::from_secs(5),
        /// URL of the HTTP authenticator, which decides about each client.
        ///
        /// It begins with `http://` or `https://`.
        #[setting(Local, visibility = Url)]
        pub http_url: Option<String> = None,
        /// File with a bearer token for the HTTP authenticator.
        ///
        /// It is sent in the `Authorization` header. Reloaded by `magpie ctl reload` or SIGHUP.
        #[setting(Local)]
        pub http_token_file: Option<PathBuf> = None,
        /// The timeout of a request to the HTTP authenticator.
        ///
        /// After it, the client is refused (0x88).
        #[serde(with = "humantime_serde")]
        #[setting(Local)]
        #[bounds(Duration::from_nanos(1).., "must be more than 0s")]
        pub http_timeout: Duration = Duration::from_secs(3),
        /// The most concurrent requests to the HTTP authenticator.
        #[setting(Local)]
        #[bounds(1.., "must be at least 1")]
        pub http_concurrency: usize = 64,
        /// Queued requests to the HTTP authenticator; further clients are refused with 0x89. Not a setting: only tests change it.
        #[serde(skip)]
        pub http_queue: usize = 1024,
        /// How long a response of the HTTP authenticator is cached; 0s disables the cache.
        ///
        /// It is cached for the same client id, user name, password and address.
        #[serde(with = "humantime_serde")]
        #[setting(Local)]
        pub http_cache: Duration = Duration::from_secs(10),
        /// PEM file with the CAs that verify the HTTP authenticator and the URL in `jwks`.
        ///
        /// Reloaded when it changes.
        #[setting(Local)]
        pub ca_file: Option<PathBuf> = None,
    }
}

/// An authenticator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// A name in the client certificate.
    Certificate,
    /// A JSON Web Token in place of the password.
    Jwt,
    /// The cluster's users, by their passwords.
    Users,
    /// The HTTP authenticator.
    Http,
}

/// The authenticators that a listener uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Kinds(u8);

impl Kinds {
    /// All that `auth.order` lists.
    pub const ALL: Self = Self(u8::MAX);

    /// Only these.
    pub fn of(kinds: &[Kind]) -> Self {
        Self(kinds.iter().fold(0, |bits, &kind| bits | (1 << kind as u8)))
    }

    pub(crate) const fn contains(self, kind: Kind) -> bool {
        self.0 & (1 << kind as u8) != 0
    }
}

impl AuthConfig {
    /// All problems that show without reading the files, apart from the declared bounds.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        let mut wrong = |key, what: &str| {
            problems.push(Problem::new(key, what));
        };
        if (1..self.order.len()).any(|at| self.order[..at].contains(&self.order[at])) {
            wrong("auth.order", "lists an authenticator twice");
        }
        for (key, kind, is_set) in [
            (
                "auth.certificate_name",
                Kind::Certificate,
                self.certificate_name.is_some(),
            ),
            ("auth.jwks", Kind::Jwt, self.has_jwt()),
            ("auth.http_url", Kind::Http, self.http_url.is_some()),
        ] {
            if is_set && !self.order.contains(&kind) {
                wrong(key, "is set, but auth.order leaves it out");
            }
        }
        if self.second_jwt_secret_file.is_some() && self.jwt_secret_file.is_none() {
            wrong(
                "auth.second_jwt_secret_file",
                "needs a first secret: set auth.jwt_secret_file",
            );
        }
        if self.jwt_username_claim.is_empty() {
            wrong("auth.jwt_username_claim", "must name a claim");
        }
        if let Some(url) = &self.http_url
            && !crate::web::is_url(url)
        {
            wrong(
                "auth.http_url",
                "is not a URL; write http://HOST/PATH or https://HOST/PATH",
            );
        }
        if let Some(jwks) = &self.jwks
            && jwks.contains("://")
            && !crate::web::is_url(jwks)
        {
            wrong(
                "auth.jwks",
                "is not a URL; write https://HOST/PATH, or the path of a file",
            );
        }
        // Firebase also publishes its keys as a JSON Web Key Set, which only the URL gives away.
        let is_firebase = |jwks: &String| {
            jwks.contains("/securetoken") && jwks.contains("system.gserviceaccount.com")
        };
        if self.jwks.as_ref().is_some_and(is_firebase) && !self.checks_issuer_and_audience() {
            wrong(
                "auth.jwks",
                "names keys that all Firebase projects share; set auth.jwt_issuer to https://securetoken.google.com/PROJECT_ID and \
                 auth.jwt_audience to PROJECT_ID",
            );
        }
        problems
    }

    /// Settings that are valid but risky.
    #[must_use]
    pub fn warnings(&self) -> Vec<Problem> {
        let lacks_audience = self.has_jwt() && self.jwt_audience.is_empty();
        let warning = lacks_audience.then(|| {
            Problem::new(
                "auth.jwt_audience",
                "is not set, so every token that names an audience (aud) is refused; set it to the audience of the tokens for this cluster",
            )
        });
        let mut warnings = Vec::from_iter(warning);
        if self.certificate_client_id && self.certificate_name.is_none() {
            let what = "has no effect, because no client is authenticated by its certificate; set auth.certificate_name";
            warnings.push(Problem::new("auth.certificate_client_id", what));
        }
        warnings
    }

    /// For how long after its `iat` a token can be accepted; `None` if there is no limit.
    pub fn token_validity(&self) -> Option<Duration> {
        let lifetime = self.jwt_lifetime_max;
        (!lifetime.is_zero()).then(|| lifetime.saturating_add(self.jwt_leeway))
    }

    /// The setting that an authenticator needs, if it is not set.
    pub const fn missing_setting(&self, kind: Kind) -> Option<&'static str> {
        match kind {
            Kind::Certificate if self.certificate_name.is_none() => Some("auth.certificate_name"),
            Kind::Jwt if !self.has_jwt() => {
                Some("auth.jwks, auth.jwt_public_key_file or auth.jwt_secret_file")
            }
            Kind::Http if self.http_url.is_none() => Some("auth.http_url"),
            _ => None,
        }
    }

    pub(crate) const fn checks_issuer_and_audience(&self) -> bool {
        !self.jwt_issuer.is_empty() && !self.jwt_audience.is_empty()
    }

    pub(crate) const fn needs_web(&self) -> bool {
        self.http_url.is_some() || self.has_jwt()
    }

    /// Whether keys for tokens are configured.
    pub const fn has_jwt(&self) -> bool {
        self.jwt_secret_file.is_some() || self.jwt_public_key_file.is_some() || self.jwks.is_some()
    }

    /// Whether an authenticator other than the cluster's users is configured. Clients must then authenticate even if there are no users.
    pub const fn has_authenticators(&self) -> bool {
        self.has_jwt() || self.http_url.is_some() || self.certificate_name.is_some()
    }
}

/// Deserializes an array, or a string. An issuer may be any text, such as `CN=id,O=example`, so a string is split at its commas only if every
/// part is a URL. An empty string stays an issuer: it must not switch the check off.
fn issuers<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "a string, or a list of strings")]
    enum Issuers {
        List(Vec<String>),
        Text(String),
    }
    Ok(match Issuers::deserialize(from)? {
        Issuers::List(list) => list,
        Issuers::Text(text) => {
            let parts = text.split(',').map(str::trim).filter(|it| !it.is_empty());
            let parts: Vec<_> = parts.map(str::to_owned).collect();
            let are_urls = parts.len() > 1 && parts.iter().all(|it| crate::web::is_url(it));
            if are_urls { parts } else { vec![text] }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_without_problems() {
        assert_eq!(AuthConfig::default().problems(), []);
        assert!(!AuthConfig::default().has_authenticators());
    }

    #[test]
    fn a_missing_audience_is_warned_of() {
        let mut config = AuthConfig::default();
        assert_eq!(config.warnings(), []);
        config.jwks = Some("https://issuer.example/keys".to_owned());
        assert_eq!(config.warnings()[0].key, "auth.jwt_audience");
        config.jwt_audience = vec!["mqtt".to_owned()];
        assert_eq!(config.warnings(), []);
    }

    #[test]
    fn the_firebase_url_requires_issuer_and_audience() {
        let url = "https://keys.example/jwk/securetoken@system.gserviceaccount.com";
        let mut config = AuthConfig {
            jwks: Some(url.to_owned()),
            jwt_audience: vec!["ours".to_owned()],
            ..AuthConfig::default()
        };
        assert!(config.problems()[0].what.contains("auth.jwt_issuer"));
        config.jwt_issuer = vec!["https://securetoken.example/ours".to_owned()];
        assert_eq!(config.problems(), []);
    }

    #[test]
    fn what_cannot_be_right_is_told_at_once() {
        let config = AuthConfig {
            order: vec![Kind::Users, Kind::Users],
            http_url: Some("ftp://x".to_owned()),
            jwks: Some("nonsense://".to_owned()),
            jwt_username_claim: String::new(),
            ..AuthConfig::default()
        };
        let problems = config.problems();
        let keys: Vec<_> = problems.iter().map(|it| it.key.as_str()).collect();
        assert_eq!(
            keys,
            [
                "auth.order",
                "auth.jwks",
                "auth.http_url",
                "auth.jwt_username_claim",
                "auth.http_url",
                "auth.jwks",
            ]
        );
    }
}
