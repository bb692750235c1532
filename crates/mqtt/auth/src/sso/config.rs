//! The settings of single sign-on.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use hyper::Uri;
use magpie_access::Scope;
use magpie_config::Problem;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use crate::AuthConfig;

magpie_config::settings! {
    section = "sso";

    /// An OpenID Connect provider whose tokens the API and the dashboard accept.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields, default)]
    pub struct SsoConfig {
        /// The provider's issuer URL, exactly as its tokens name it. Without it, there is no single
        /// sign-on.
        ///
        /// It needs `https`, except on loopback.
        #[setting(Equal, visibility = Public)]
        pub issuer: Option<String> = None,
        /// The id of the public client that the provider has for the dashboard.
        #[setting(Equal, visibility = Public)]
        pub client_id: Option<String> = None,
        /// The ids of further applications whose tokens are accepted, such as one for scripts.
        ///
        /// A token that names any other in `azp` is refused.
        #[serde(deserialize_with = "magpie_config::list")]
        #[setting(Equal, visibility = Public)]
        pub other_client_ids: Vec<String> = Vec::new(),
        /// The audience (`aud`) that a token must name. It must differ from those in `auth.jwt_audience`.
        #[setting(Equal, visibility = Public, default_text = "same as `client_id`")]
        pub audience: Option<String> = None,
        /// Maps the values of `scopes_claim` to the scopes of API keys, as in `{ admins = "admin", support = "read" }`, or in a variable
        /// `admins=admin,support=read`. Of several scopes, a token gets `admin`, or else the first of `read`, `publish`, `backend` and `backup`.
        #[serde(deserialize_with = "scopes")]
        #[setting(Equal, visibility = Public)]
        pub scopes: Option<BTreeMap<String, Scope>> = None,
        /// The claim with a person's groups or roles: a list, or one value. Dots lead into objects, as in `realm_access.roles`.
        #[setting(Equal, visibility = Public)]
        pub scopes_claim: String = "groups".to_owned(),
        /// The claim with the person's name for the audit log.
        ///
        /// A token without it is named by `sub`.
        #[setting(Equal, visibility = Public)]
        pub name_claim: String = "email".to_owned(),
        /// The OAuth scopes that the dashboard asks the provider for. Some providers need `groups` here.
        #[setting(Equal, visibility = Public)]
        pub login_scope: String = "openid profile email".to_owned(),
        /// PEM file with the CAs to trust for the provider instead of the system's. It is not
        /// reloaded.
        #[setting(Local)]
        pub ca_file: Option<PathBuf> = None,
    }
}

impl SsoConfig {
    /// The audience of operators' tokens.
    pub fn effective_audience(&self) -> Option<&String> {
        self.audience.as_ref().or(self.client_id.as_ref())
    }

    /// All errors in the settings and their files. `auth` has the settings for MQTT clients.
    #[must_use]
    pub fn problems(&self, auth: &AuthConfig) -> Vec<Problem> {
        let problem = |key, what| Problem::new(format!("sso.{key}"), what);
        let Some(issuer) = &self.issuer else {
            let what = "is not set, so the other settings of [sso] would have no effect";
            return Vec::from_iter((*self != Self::default()).then(|| problem("issuer", what)));
        };
        let audience = self.effective_audience();
        let checks = [
            (
                !is_secure(issuer),
                "issuer",
                "must begin with https://, or with http:// on loopback",
            ),
            (
                issuer.contains("/.well-known/"),
                "issuer",
                "must end before /.well-known/",
            ),
            (
                self.client_id.as_ref().is_none_or(String::is_empty),
                "client_id",
                "must be set: register the dashboard with the provider as a public client",
            ),
            (
                audience.is_some_and(|it| auth.jwt_audience.contains(it)),
                "audience",
                "is also in auth.jwt_audience, so the tokens of MQTT clients would be meant for the API too: register a client of its own for it",
            ),
            (
                audience == self.client_id.as_ref()
                    && !self.login_scope.split(' ').any(|it| it == "openid"),
                "login_scope",
                "must contain openid, or the provider issues no ID token",
            ),
            (
                self.scopes.as_ref().is_none_or(BTreeMap::is_empty),
                "scopes",
                "must give at least one group a scope, as in { admins = \"admin\" }",
            ),
        ];
        let failed = checks.into_iter().filter(|it| it.0);
        let mut problems = Vec::from_iter(failed.map(|(_, key, what)| problem(key, what)));
        if let Some(Err(error)) = self.ca_file.as_deref().map(magpie_tls::authorities) {
            problems.push(Problem::new("sso.ca_file", error.to_string()));
        }
        problems
    }
}

/// Whether no other machine can read or change the traffic to this URL.
pub(super) fn is_secure(url: &str) -> bool {
    let Ok(url) = url.parse::<Uri>() else {
        return false;
    };
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|it: IpAddr| it.is_loopback());
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "-._:".contains(it);
    match url.scheme_str() {
        Some("https") => !host.is_empty() && host.chars().all(is_plain),
        Some("http") => is_loopback,
        _ => false,
    }
}

/// Reads a table, or the pairs that an environment variable has.
fn scopes<'de, D: Deserializer<'de>>(from: D) -> Result<Option<BTreeMap<String, Scope>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "a table such as { admins = \"admin\" }")]
    enum Given {
        Table(BTreeMap<String, String>),
        Pairs(String),
    }
    let table = match Option::<Given>::deserialize(from)? {
        None => return Ok(None),
        Some(Given::Table(table)) => table,
        Some(Given::Pairs(text)) => {
            let pairs = text.split(',').filter(|it| !it.trim().is_empty());
            let pairs = pairs.map(|it| it.rsplit_once('=').unwrap_or((it, "")));
            BTreeMap::from_iter(pairs.map(|it| (it.0.trim().to_owned(), it.1.trim().to_owned())))
        }
    };
    let parse = |(value, name): (String, String)| {
        let scope = Scope::ALL.into_iter().find(|it| it.name() == name);
        let what = || {
            format!("{value:?} needs one of the scopes read, publish, backend, backup and admin")
        };
        Ok((
            value.clone(),
            scope.ok_or_else(|| D::Error::custom(what()))?,
        ))
    };
    table
        .into_iter()
        .map(parse)
        .collect::<Result<_, _>>()
        .map(Some)
}
