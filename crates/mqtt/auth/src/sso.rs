//! Single sign-on: verifies the tokens that an OpenID Connect provider has issued to operators.
//!
//! The node keeps no session and no secret. It learns the provider's endpoints and keys at the first
//! use, so it starts and serves API keys while the provider is down.

mod config;
#[cfg(test)]
mod tests;

use std::time::Duration;

use hyper::Uri;
use magpie_access::Scope;
use magpie_clock::Clock;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::{Instant, timeout};
use tracing::warn;

pub use self::config::SsoConfig;
use self::config::is_secure;
use crate::jwt::{self, Claims, Jwt};
use crate::web::Web;
use crate::{AuthConfig, Refusal};

/// The page of the dashboard waits for this.
const DISCOVER_WITHIN: Duration = Duration::from_secs(3);
/// The pause after a failure. Any request can trigger an attempt.
const DISCOVER_AGAIN_AFTER: Duration = Duration::from_secs(10);
const NAME_BYTES_MAX: usize = 256;
/// The most claims and groups that a refusal names.
const LISTED_MAX: usize = 32;
/// The claims that name a token's application: in OpenID Connect, RFC 9068, Okta and Entra ID.
const APPLICATION_CLAIMS: [&str; 4] = ["azp", "client_id", "cid", "appid"];

/// The configured provider.
#[derive(Debug)]
pub struct Sso {
    config: SsoConfig,
    issuer: String,
    discovered: OnceCell<(Provider, Jwt)>,
    /// The last failure of the discovery. The lock is held during an attempt.
    failure: Mutex<Option<(Instant, String)>>,
}

/// The provider's description of itself.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Provider {
    issuer: String,
    jwks_uri: String,
    /// Where a browser signs in.
    pub authorization_endpoint: String,
    /// Where it exchanges its code for tokens.
    pub token_endpoint: String,
}

/// A person whom the provider has authenticated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operator {
    /// The value of `sso.name_claim`, or else of `sub`.
    pub name: String,
    /// The scope that `sso.scopes` gives the person.
    pub scope: Scope,
    /// When the token expires, in Unix milliseconds.
    pub expires_ms: Option<u64>,
}

/// Why a token does not open the API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SsoRefusal {
    /// The token is invalid, for this reason.
    Token(&'static str),
    /// The token is valid, but its claims do not fit the settings.
    Misfit(Box<Misfit>),
    /// The token cannot be checked at present, for this reason.
    Unavailable(String),
}

/// Why a valid token grants nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Misfit {
    /// The person.
    pub name: String,
    /// Whether the token was issued to an application that may use the API.
    pub is_for_us: bool,
    /// The check that has failed.
    pub why: &'static str,
    /// The values of the token and of the settings, and the remedy.
    pub details: String,
}

impl Sso {
    /// Returns `None` if no provider is configured.
    pub fn new(config: &SsoConfig) -> Option<Self> {
        Some(Self {
            issuer: config.issuer.clone()?,
            config: config.clone(),
            discovered: OnceCell::new(),
            failure: Mutex::default(),
        })
    }

    /// The settings.
    pub const fn config(&self) -> &SsoConfig {
        &self.config
    }

    /// The provider's endpoints.
    ///
    /// # Errors
    /// Why they are unknown.
    pub async fn provider(&self, clock: &Clock) -> Result<&Provider, String> {
        Ok(&self.discovered(clock).await?.0)
    }

    /// Checks a credential. Returns `None` if it does not have the form of a token.
    pub async fn verify(
        &self,
        credential: &[u8],
        clock: &Clock,
    ) -> Option<Result<Operator, SsoRefusal>> {
        let token = jwt::token(credential)?;
        let verified = async {
            let discovered = self.discovered(clock).await;
            let (_, jwt) = discovered.map_err(SsoRefusal::Unavailable)?;
            let claims = jwt.valid_claims(token).await.map_err(|it| match it {
                Refusal::BadToken(why) => SsoRefusal::Token(why),
                Refusal::Busy => SsoRefusal::Unavailable("too many tokens await a check".into()),
                _ => SsoRefusal::Unavailable("the provider's keys cannot be loaded".into()),
            })?;
            operator(&self.config, &claims)
        };
        Some(verified.await)
    }

    async fn discovered(&self, clock: &Clock) -> Result<&(Provider, Jwt), String> {
        if let Some(known) = self.discovered.get() {
            return Ok(known);
        }
        let mut failure = self.failure.lock().await;
        if let Some((at, why)) = &*failure
            && at.elapsed() < DISCOVER_AGAIN_AFTER
        {
            return Err(why.clone());
        }
        let discover = async || {
            let found = timeout(DISCOVER_WITHIN, self.discover(clock)).await;
            found.unwrap_or_else(|_| Err("timed out".to_owned()))
        };
        let discovered = self.discovered.get_or_try_init(discover).await;
        discovered.map_err(|what| {
            let why = format!("cannot read the configuration of {}: {what}", self.issuer);
            warn!(why, "single sign-on is unavailable; check sso.issuer");
            *failure = Some((Instant::now(), why.clone()));
            why
        })
    }

    /// Follows section 4 of OpenID Connect Discovery 1.0.
    async fn discover(&self, clock: &Clock) -> Result<(Provider, Jwt), String> {
        let (ca_file, clock) = (self.config.ca_file.clone(), clock.clone());
        let web = move || Web::with_setting(ca_file.as_deref(), "sso.ca_file", &clock);
        let web = tokio::task::spawn_blocking(web).await;
        let web = web.map_err(|it| it.to_string())?;
        let web = web.map_err(|it| it.to_string().replace("auth.", "sso."))?;
        let base = self.issuer.trim_end_matches('/');
        let url = format!("{base}/.well-known/openid-configuration");
        let provider = serde_json::from_slice(&web.get(&url).await?);
        let provider: Provider = provider.map_err(|it| format!("it is invalid: {it}"))?;
        if provider.issuer != self.issuer {
            return Err(format!("it names the issuer {:?}", provider.issuer));
        }
        let endpoints = [
            &provider.jwks_uri,
            &provider.authorization_endpoint,
            &provider.token_endpoint,
        ];
        if !endpoints.into_iter().all(|it| is_secure(it)) {
            return Err("it has an endpoint without https".to_owned());
        }
        let config = AuthConfig {
            jwks: Some(provider.jwks_uri.clone()),
            jwt_issuer: vec![self.issuer.clone()],
            jwt_audience: Vec::from_iter(self.config.effective_audience().cloned()),
            ..AuthConfig::default()
        };
        let jwt = Jwt::for_setting(&config, &web, "sso.issuer");
        Ok((provider, jwt.map_err(|it| it.to_string())?))
    }
}

impl Provider {
    /// The origin of the token endpoint, for a Content Security Policy.
    pub fn token_origin(&self) -> Option<String> {
        let url: Uri = self.token_endpoint.parse().ok()?;
        let port = url.port_u16().map(|it| format!(":{it}"));
        let (scheme, host) = (url.scheme_str()?, url.host()?);
        Some(format!("{scheme}://{host}{}", port.unwrap_or_default()))
    }
}

fn operator(config: &SsoConfig, claims: &Claims) -> Result<Operator, SsoRefusal> {
    // Anybody can enter another person's address.
    let is_unverified = claims
        .get("email_verified")
        .is_some_and(|it| *it == false || it == "false");
    let claim = |path: &str| find(claims, path).filter(|_| !(path == "email" && is_unverified));
    let name = [&config.name_claim, "sub"]
        .into_iter()
        .find_map(|it| claim(it)?.as_str().filter(|it| !it.is_empty()));
    let name = name.ok_or(SsoRefusal::Token("the token names nobody (sub)"))?;
    let name = name[..name.floor_char_boundary(NAME_BYTES_MAX)].to_owned();
    let misfit = |is_for_us, why, details| {
        let name = name.clone();
        SsoRefusal::Misfit(Box::new(Misfit {
            name,
            is_for_us,
            why,
            details,
        }))
    };
    // A provider may add our audience to the tokens of its other applications.
    let application = APPLICATION_CLAIMS
        .iter()
        .find_map(|it| Some((it, claims.get(*it)?)));
    let mut accepted = config.client_id.iter().chain(&config.other_client_ids);
    if let Some((claim, id)) = application.filter(|(_, id)| !accepted.any(|it| *id == it)) {
        let ours = config.client_id.as_deref().unwrap_or_default();
        let details = format!(
            "its {claim} is {id}, and sso.client_id is {ours:?}. If that application may use the API, add it to sso.other_client_ids"
        );
        return Err(misfit(
            false,
            "the token was issued to another application",
            details,
        ));
    }
    let groups = claim(&config.scopes_claim);
    let values = match groups {
        Some(Value::Array(values)) => Vec::from_iter(values.iter().filter_map(Value::as_str)),
        // RFC 8693 separates the values of this claim by spaces. Those of others can contain some.
        Some(Value::String(values)) if config.scopes_claim == "scope" => {
            values.split(' ').collect()
        }
        Some(Value::String(value)) => vec![value.as_str()],
        _ => Vec::new(),
    };
    let is_granted = |scope: &Scope| {
        let mut granted = values
            .iter()
            .filter_map(|it| config.scopes.as_ref()?.get(*it));
        granted.any(|it| it == scope)
    };
    let Some(scope) = [Scope::Admin]
        .into_iter()
        .chain(Scope::ALL)
        .find(is_granted)
    else {
        let why = match groups {
            None => "the token lacks the claim that sso.scopes_claim names",
            Some(it) if *it == Value::Array(Vec::new()) => "the token lists no group",
            Some(_) if values.is_empty() => {
                "the claim that sso.scopes_claim names is neither a text nor a list of texts"
            }
            Some(_) => "the token has no group that sso.scopes lists",
        };
        let names = Vec::from_iter(claims.keys().take(LISTED_MAX));
        let details = format!(
            "its claim {:?} has the groups {:?}, and its claims are {names:?}",
            config.scopes_claim,
            &values[..values.len().min(LISTED_MAX)]
        );
        return Err(misfit(true, why, details));
    };
    let expires_s = claims.get("exp").and_then(Value::as_f64);
    Ok(Operator {
        name,
        scope,
        expires_ms: expires_s.map(|it| (it * 1000.0) as u64),
    })
}

/// The claim of this name, which may be a URL, or else the value at this path of dotted names.
fn find<'a>(claims: &'a Claims, path: &str) -> Option<&'a Value> {
    claims.get(path).or_else(|| {
        let (first, rest) = path.split_once('.')?;
        rest.split('.')
            .try_fold(claims.get(first)?, |it, name| it.get(name))
    })
}
