//! Authenticates clients by a JSON Web Token (RFC 7519) in place of a password.
//!
//! A token is verified only by keys that are meant for its algorithm. The algorithm `none` is never accepted.

mod key;
mod key_files;
mod keys;
mod signature;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Header, Validation, decode};
use magpie_access::Subject;
use magpie_clock::Clock;
use magpie_codec::Text;
use serde_json::{Map, Value};
use tracing::{debug, warn};

use crate::identity::Decision;
use crate::pool::Pool;
use crate::web::Web;
use crate::{AuthConfig, By, Error, Extras, Identity, Refusal, Request, own_rules};
use key::Key;
pub(crate) use key_files::{read_key_set, read_public_key, read_secrets};
use keys::Keys;

/// The enhanced authentication method that sends a token in one step. A connection can renew the token (section 4.12.1 of MQTT 5.0).
pub const METHOD: &str = "JWT";

/// An `iat` may be this far ahead of cluster time, or by the leeway if that is longer.
const ISSUED_AHEAD_MAX: Duration = Duration::from_secs(60);

/// Authenticates clients by the signature and claims of their token.
#[derive(Debug)]
pub(crate) struct Jwt {
    pub(crate) keys: Arc<Keys>,
    /// Bounds the CPU that unauthenticated clients can take: a token without a key id is tried with every key that fits.
    pool: Pool,
    clock: Clock,
    issuers: Vec<String>,
    audience: Vec<String>,
    leeway: Duration,
    must_expire: bool,
    /// `auth.jwt_lifetime_max`, which can change at run time; `u64::MAX` if there is no limit.
    lifetime_s_max: AtomicU64,
    username: String,
    client_id: Option<String>,
    acl: String,
    subscriptions: String,
    limits: String,
    superuser: Option<String>,
    has_warned_of_iat: AtomicBool,
}

impl Jwt {
    /// `None` if no key is configured.
    pub(crate) fn new(config: &AuthConfig, web: &Web) -> Result<Option<Self>, Error> {
        let jwt = || Self::for_setting(config, web, "auth.jwks");
        config.has_jwt().then(jwt).transpose()
    }

    /// `setting` leads to the key set.
    pub(crate) fn for_setting(
        config: &AuthConfig,
        web: &Web,
        setting: &'static str,
    ) -> Result<Self, Error> {
        signature::install();
        Ok(Self {
            keys: Keys::new(config, web, setting)?,
            pool: Pool::new(config),
            clock: web.clock.clone(),
            issuers: config.jwt_issuer.clone(),
            audience: config.jwt_audience.clone(),
            leeway: config.jwt_leeway,
            must_expire: config.jwt_require_expiry,
            lifetime_s_max: lifetime_s_max(config).into(),
            username: config.jwt_username_claim.clone(),
            client_id: config.jwt_client_id_claim.clone(),
            acl: config.jwt_acl_claim.clone(),
            subscriptions: config.jwt_subscriptions_claim.clone(),
            limits: config.jwt_limits_claim.clone(),
            superuser: config.jwt_superuser_claim.clone(),
            has_warned_of_iat: AtomicBool::new(false),
        })
    }

    pub(crate) fn reconfigure(&self, config: &AuthConfig) {
        self.lifetime_s_max
            .store(lifetime_s_max(config), Ordering::Relaxed);
    }

    /// Passes on a password that is not a token. A token is accepted or refused here.
    pub(crate) async fn decide(&self, request: &Request) -> Decision {
        let Some(token) = request.password.as_deref().and_then(token) else {
            return Decision::Ignore;
        };
        let claims = match self.claims(token).await {
            Ok(claims) => claims,
            Err(refusal) => return Decision::Refuse(refusal),
        };
        match claims.and_then(|claims| self.identity(&claims, request)) {
            Ok(identity) => Decision::Allow(identity),
            Err(Fault { why, what }) => {
                debug!(client = ?request.client_id, why, ?what, "token refused");
                Decision::Refuse(Refusal::BadToken(why))
            }
        }
    }

    /// The claims of a token whose signature, issuer, audience and times are valid.
    pub(crate) async fn valid_claims(&self, token: &str) -> Result<Claims, Refusal> {
        let claims = self.claims(token).await?.and_then(|claims| {
            self.check_times(&claims)?;
            self.check_audience(&claims).map(|()| claims)
        });
        claims.map_err(|Fault { why, what }| {
            debug!(why, ?what, "token refused");
            Refusal::BadToken(why)
        })
    }

    /// The verified claims, or what is wrong with the token.
    ///
    /// # Errors
    /// [`Refusal::Busy`] when the queue is full, [`Refusal::Unavailable`] when the key set is needed and cannot be loaded.
    async fn claims(&self, token: &str) -> Result<Result<Claims, Fault>, Refusal> {
        let header = match header(token) {
            Ok(header) => header,
            Err(fault) => return Ok(Err(fault)),
        };
        let known = self.keys.known(&header);
        if let Some(verified) = self.decode(token, header.alg, known.clone()).await? {
            return Ok(verified);
        }
        let newer = self.keys.newer(&header, &known).await?;
        let verified = self.decode(token, header.alg, newer).await?;
        Ok(verified.unwrap_or_else(|| {
            let what = format!("alg {:?}, kid {:?}", header.alg, header.kid);
            Err(Fault::new(self.keys.why_unverified(&header), what))
        }))
    }

    /// Decodes the token with the first key that has signed it. `None` if none has.
    async fn decode(
        &self,
        token: &str,
        algorithm: Algorithm,
        keys: Vec<Arc<Key>>,
    ) -> Result<Option<Result<Claims, Fault>>, Refusal> {
        if keys.is_empty() {
            return Ok(None);
        }
        let (token, validation) = (token.to_owned(), self.validation(algorithm));
        let with = move |key: &Arc<Key>| match decode(&token, &key.key, &validation) {
            Ok(data) => Some(Ok(data.claims)),
            Err(error) if *error.kind() == ErrorKind::InvalidSignature => None,
            Err(error) => Some(Err(Fault::from(&error))),
        };
        self.pool.run(move || keys.iter().find_map(with)).await
    }

    fn validation(&self, algorithm: Algorithm) -> Validation {
        let mut validation = Validation::new(algorithm);
        // The library would read the system clock.
        validation.validate_exp = false;
        validation.validate_nbf = false;
        let mut required = Vec::new();
        if self.must_expire {
            required.push("exp");
        }
        if !self.issuers.is_empty() {
            validation.set_issuer(&self.issuers);
            required.push("iss");
        }
        validation.validate_aud = !self.audience.is_empty();
        if validation.validate_aud {
            validation.set_audience(&self.audience);
        }
        validation.set_required_spec_claims(&required);
        validation
    }

    fn identity(&self, claims: &Claims, request: &Request) -> Result<Identity, Fault> {
        self.check_times(claims)?;
        self.check_audience(claims)?;
        let issued_s = self.issued_s(claims);
        self.check_lifetime(claims, issued_s)?;
        let username = claims.get(&self.username).and_then(Value::as_str);
        let username = username.filter(|name| !name.is_empty());
        let username = username.and_then(|name| Text::try_from(name).ok());
        let username =
            username.ok_or_else(|| Fault::new("the token names no user", &self.username))?;
        if let Some(claim) = &self.client_id
            && claims.get(claim).and_then(Value::as_str) != Some(request.client_id.as_str())
        {
            return Err(Fault::new("the token is for another client id", claim));
        }
        let superuser = self.superuser.as_ref().and_then(|claim| claims.get(claim));
        let mut subject = Subject::user(username, request.client_id.clone());
        subject.is_superuser = superuser == Some(&Value::Bool(true));
        let own_rules = own_rules::parse(claims.get(&self.acl), &subject);
        subject.own_rules = own_rules.map_err(|error| Fault::new(error.why, error.detail))?;
        Ok(Identity {
            expires_at: self.expiry(claims)?,
            issued_s,
            by: By::Jwt,
            extras: Extras::read(
                claims.get(&self.subscriptions),
                claims.get(&self.limits),
                &subject,
            ),
            subject,
            fingerprint: 0,
        })
    }

    /// The `iat`, unless it cannot be true: such a token would outlast every revocation. The claim
    /// is optional, so an invalid value alone is no reason to refuse the token.
    fn issued_s(&self, claims: &Claims) -> Option<u64> {
        let whole_seconds = |value: &Value| value.as_f64().map(|it| it as u64);
        let issued_s = whole_seconds(claims.get("iat")?);
        let expires_s = claims.get("exp").and_then(whole_seconds);
        let now_s = self.clock.now_ms() / 1000;
        let latest_s = now_s.saturating_add(self.leeway.max(ISSUED_AHEAD_MAX).as_secs());
        let why = match issued_s {
            None => "it is not a number",
            Some(it) if it > latest_s => "it lies in the future",
            Some(it) if expires_s.is_some_and(|expires_s| it > expires_s) => "it is after exp",
            Some(_) => return issued_s,
        };
        if !self.has_warned_of_iat.swap(true, Ordering::Relaxed) {
            warn!(
                why,
                iat = issued_s,
                now_s,
                "ignoring the iat of a token, so a revocation also refuses its user's new tokens; \
                 the issuer must give Unix time in seconds, from a correct clock"
            );
        }
        None
    }

    /// Checks `exp` and `nbf` against cluster time, in whole seconds.
    fn check_times(&self, claims: &Claims) -> Result<(), Fault> {
        let now_s = self.clock.now_ms() / 1000;
        let leeway_s = self.leeway.as_secs();
        let what = || format!("cluster time is {now_s}");
        if seconds(claims, "exp", NO_EXPIRY)?
            .is_some_and(|it| (it.round() as u64) < now_s.saturating_sub(leeway_s))
        {
            return Err(Fault::new("the token has expired", what()));
        }
        if seconds(claims, "nbf", MALFORMED)?
            .is_some_and(|it| it.round() as u64 > now_s.saturating_add(leeway_s))
        {
            return Err(Fault::new("the token is not valid yet (nbf)", what()));
        }
        Ok(())
    }

    /// Checks `auth.jwt_lifetime_max`, in whole seconds.
    fn check_lifetime(&self, claims: &Claims, issued_s: Option<u64>) -> Result<(), Fault> {
        let lifetime_s_max = self.lifetime_s_max.load(Ordering::Relaxed);
        if lifetime_s_max == u64::MAX {
            return Ok(());
        }
        let Some((issued_s, expires_s)) = issued_s.zip(seconds(claims, "exp", NO_EXPIRY)?) else {
            let why = "auth.jwt_lifetime_max needs a token with a valid iat and exp";
            return Err(Fault::new(why, ""));
        };
        let lifetime_s = (expires_s as u64).saturating_sub(issued_s);
        if lifetime_s > lifetime_s_max {
            let why = "the token is valid for longer than auth.jwt_lifetime_max";
            return Err(Fault::new(why, format!("{lifetime_s} s")));
        }
        Ok(())
    }

    /// Checks the audience, as far as the library has not: it only compares `aud` with a configured
    /// one. Amazon Cognito's access tokens name their app client in `client_id` instead.
    fn check_audience(&self, claims: &Claims) -> Result<(), Fault> {
        let text = |claim| claims.get(claim).and_then(Value::as_str);
        let app_client = text("client_id").filter(|_| text("token_use") == Some("access"));
        let audience = claims.get("aud").filter(|aud| !aud.is_null());
        if self.audience.is_empty() {
            // RFC 7519, section 4.1.3: a recipient that is not in the audience must refuse the token.
            let named = audience.map(Value::to_string);
            let named = named.or_else(|| app_client.map(str::to_owned));
            return named.map_or(Ok(()), |it| Err(Fault::new(UNEXPECTED_AUDIENCE, it)));
        }
        if audience.is_some() {
            return Ok(());
        }
        match app_client {
            Some(id) if self.audience.iter().any(|it| it == id) => Ok(()),
            Some(id) => Err(Fault::new(
                "the token is for another app client (client_id)",
                id,
            )),
            None => Err(Fault::new(NO_AUDIENCE, "")),
        }
    }

    fn expiry(&self, claims: &Claims) -> Result<Option<SystemTime>, Fault> {
        let Some(seconds) = seconds(claims, "exp", NO_EXPIRY)? else {
            return Ok(None);
        };
        let since_1970 = Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX);
        // A time too large to represent never comes.
        let at = SystemTime::UNIX_EPOCH.checked_add(since_1970);
        Ok(at.and_then(|at| at.checked_add(self.leeway)))
    }
}

pub(crate) type Claims = Map<String, Value>;

const fn lifetime_s_max(config: &AuthConfig) -> u64 {
    let lifetime = config.jwt_lifetime_max;
    if lifetime.is_zero() {
        u64::MAX
    } else {
        lifetime.as_secs()
    }
}

/// The Unix time in a claim, if the token has it. `why` is the fault of any other value.
fn seconds(claims: &Claims, name: &str, why: &'static str) -> Result<Option<f64>, Fault> {
    let parse = |value: &Value| {
        let seconds = value.as_f64().filter(|it| *it >= 0.0);
        seconds.ok_or_else(|| Fault::new(why, value.to_string()))
    };
    claims.get(name).map(parse).transpose()
}

/// A defect of a token.
#[derive(Debug)]
struct Fault {
    /// The reason, for the audit log.
    why: &'static str,
    /// Details for the debug log; may contain text from the token.
    what: String,
}

const MALFORMED: &str = "the token is malformed";
const NO_EXPIRY: &str = "the token has no valid expiry time (exp)";
const NO_AUDIENCE: &str = "the token has no valid audience (aud)";
const UNEXPECTED_AUDIENCE: &str = "the token names an audience, but auth.jwt_audience is not set";

impl Fault {
    fn new(why: &'static str, what: impl Into<String>) -> Self {
        let what = what.into();
        Self { why, what }
    }
}

impl From<&jsonwebtoken::errors::Error> for Fault {
    fn from(error: &jsonwebtoken::errors::Error) -> Self {
        let why = match error.kind() {
            ErrorKind::InvalidAudience => "the token is for another service (aud)",
            ErrorKind::InvalidIssuer => "the token is from another issuer (iss)",
            ErrorKind::MissingRequiredClaim(claim) | ErrorKind::InvalidClaimFormat(claim) => {
                match claim.as_str() {
                    "exp" => NO_EXPIRY,
                    "iss" => "the token has no valid issuer (iss)",
                    "aud" => NO_AUDIENCE,
                    _ => MALFORMED,
                }
            }
            _ => MALFORMED,
        };
        Self::new(why, error.to_string())
    }
}

/// The header of a token, if its algorithm and extensions are supported.
fn header(token: &str) -> Result<Header, Fault> {
    let encoded = token.split('.').next().unwrap_or_default();
    let json = URL_SAFE_NO_PAD.decode(encoded).unwrap_or_default();
    let malformed = |error: serde_json::Error| Fault::new(MALFORMED, error.to_string());
    let json: Value = serde_json::from_slice(&json).map_err(malformed)?;
    if let Some(name) = json["alg"].as_str()
        && matches!(
            name.parse(),
            Err(_) | Ok(Algorithm::HS384 | Algorithm::HS512)
        )
    {
        return Err(Fault::new(
            "the token's algorithm (alg) is not supported",
            name,
        ));
    }
    let header: Header = serde_json::from_value(json).map_err(malformed)?;
    match &header.crit {
        // RFC 7515, section 4.1.11: a token with an unknown critical extension must be refused. We know none.
        Some(names) => Err(Fault::new(
            "the token needs an unsupported extension (crit)",
            names.join(", "),
        )),
        None => Ok(header),
    }
}

/// The password as text, if it has the form of a token.
pub(crate) fn token(password: &[u8]) -> Option<&str> {
    if password.split(|byte| *byte == b'.').count() != 3 {
        return None;
    }
    let token = std::str::from_utf8(password).ok()?;
    // `ey` is the start of a JSON object in base64. A token with an unknown algorithm, such as `none`, still counts as a token.
    token.starts_with("ey").then_some(token)
}

#[cfg(test)]
mod provider_tests;
#[cfg(test)]
mod reload_tests;
#[cfg(test)]
mod test_signer;
#[cfg(test)]
mod tests;
