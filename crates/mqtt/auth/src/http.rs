//! The HTTP authenticator: an HTTP service that decides about each client.
//!
//! It receives a JSON document by POST, and responds 200 with `{"result": "allow"}`, `"deny"` or `"ignore"`, and optionally `is_superuser`,
//! `acl`, `subscriptions`, `limits` and `expire_at` (seconds since 1970). It fails closed: a timeout, another status or an invalid response
//! refuses the client. The log distinguishes a service that is down from one that returns an invalid ACL for one client.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::HeaderValue;
use magpie_access::{KeyHash, Subject};
use magpie_config::Problem;
use magpie_task::Throttle;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tracing::{debug, info, warn};

use crate::identity::Decision;
use crate::proven::{Key, Proven};
use crate::web::Web;
use crate::{AuthConfig, By, Error, Extras, Identity, Refusal, Request, own_rules};

/// The maximum number of cached responses.
const CACHE_ENTRIES: usize = 10_000;

/// The shortest time between two warnings about invalid ACLs, which every connection attempt could cause.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// Authenticates clients with the configured HTTP service.
#[derive(Debug)]
pub(crate) struct Hook {
    web: Web,
    url: String,
    token: Mutex<Token>,
    timeout: Duration,
    places: Semaphore,
    /// One permit for each request that has a place or waits for one.
    turns: Semaphore,
    /// Set while the service fails, so that an outage is logged once.
    is_down: AtomicBool,
    acl_warnings: Throttle,
    answers: Proven<Decision>,
}

/// The content of `auth.http_token_file`.
#[derive(Debug, Default)]
pub(crate) struct Token {
    authorization: Option<HeaderValue>,
    is_empty: bool,
    pub(crate) warnings: Vec<Problem>,
}

/// Why a request has no result.
enum Failure {
    /// The service does not respond, or not as described above.
    Service(String),
    /// The service accepts the client, with an invalid ACL.
    Rules(own_rules::Invalid),
}

/// The service's response.
#[derive(Debug, Deserialize)]
struct Answer {
    result: Verdict,
    is_superuser: Option<bool>,
    acl: Option<Value>,
    subscriptions: Option<Value>,
    limits: Option<Value>,
    expire_at: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Verdict {
    Allow,
    Deny,
    Ignore,
}

/// Whether a cached response has not reached its `expire_at`.
fn holds(known: &Decision, now: SystemTime) -> bool {
    let ends_at = match known {
        Decision::Allow(identity) => identity.expires_at,
        _ => None,
    };
    ends_at.is_none_or(|at| at > now)
}

impl Hook {
    /// `None` if it is not configured.
    pub(crate) fn new(config: &AuthConfig, web: &Web) -> Result<Option<Self>, Error> {
        let Some(url) = config.http_url.clone() else {
            return Ok(None);
        };
        let token = read_token(config)?;
        for warning in &token.warnings {
            warn!("{warning}");
        }
        let turns = config.http_queue.saturating_add(config.http_concurrency);
        Ok(Some(Self {
            web: web.clone(),
            url,
            token: Mutex::new(token),
            timeout: config.http_timeout,
            places: Semaphore::new(config.http_concurrency.min(Semaphore::MAX_PERMITS)),
            turns: Semaphore::new(turns.min(Semaphore::MAX_PERMITS)),
            is_down: AtomicBool::new(false),
            acl_warnings: Throttle::new(WARN_EVERY),
            answers: Proven::new(config.http_cache, CACHE_ENTRIES),
        }))
    }

    /// Reads the token again, and returns warnings.
    pub(crate) fn reload_token(&self, config: &AuthConfig) -> Result<Vec<Problem>, Error> {
        let token = read_token(config)?;
        let mut current = self.token.lock();
        if token.is_empty && !current.is_empty {
            let key = "http_token_file";
            let what = "the file is empty".to_owned();
            return Err(Error::Value { key, what });
        }
        *current = token;
        Ok(current.warnings.clone())
    }

    pub(crate) async fn decide(&self, request: &Request) -> Decision {
        let key = self.key(request);
        if let Some(known) = self
            .answers
            .get(&key)
            .filter(|it| holds(it, self.web.clock.now()))
        {
            return known;
        }
        let Ok(_turn) = self.turns.try_acquire() else {
            return Decision::Refuse(Refusal::Busy);
        };
        self.web.found(&self.url).await;
        // The time in the queue counts towards the timeout.
        let deadline = Instant::now() + self.timeout;
        let asked = async {
            let _place = self.places.acquire().await;
            self.ask(request).await
        };
        let decided = timeout_at(deadline, asked).await;
        let decided = decided.unwrap_or_else(|_| Err(Failure::Service("timed out".to_owned())));
        let is_down = matches!(&decided, Err(Failure::Service(_)));
        let was_down = self.is_down.swap(is_down, Ordering::Relaxed);
        if was_down && !is_down {
            info!("the HTTP authenticator has recovered");
        }
        match decided {
            Ok(decision) => {
                self.answers.put(key, decision.clone());
                decision
            }
            Err(failure) => {
                magpie_metrics::AUTH_HTTP_ERRORS_TOTAL.increment(1);
                Decision::Refuse(self.refusal(request, &failure, was_down))
            }
        }
    }

    fn refusal(&self, request: &Request, failure: &Failure, was_down: bool) -> Refusal {
        match failure {
            Failure::Service(what) => {
                debug!(client = ?request.client_id, ?what, "request to the HTTP authenticator failed");
                if !was_down {
                    warn!(
                        ?what,
                        "the HTTP authenticator is failing; clients are refused"
                    );
                }
                Refusal::Unavailable
            }
            Failure::Rules(error) => {
                if self.acl_warnings.admits() {
                    warn!(
                        client = ?request.client_id,
                        what = ?error.to_string(),
                        "client refused: the HTTP authenticator allows it with an invalid ACL; logged at most once a minute"
                    );
                }
                Refusal::BadAnswer(error.why)
            }
        }
    }

    async fn ask(&self, request: &Request) -> Result<Decision, Failure> {
        let document = serde_json::to_vec(&document(request)).map_err(|error| error.to_string())?;
        let authorization = self.token.lock().authorization.clone();
        let asked = self.web.post(
            &self.url,
            authorization,
            Bytes::from(document),
            crate::web::ANSWER_BYTES_MAX,
        );
        let (status, body) = asked.await?;
        if status != StatusCode::OK {
            return Err(Failure::Service(format!("HTTP status {status}")));
        }
        let body = body.ok_or_else(|| crate::web::TOO_LARGE.to_owned())?;
        let answer: Answer = serde_json::from_str(&magpie_config::text(body.into())?)
            .map_err(|error| format!("invalid response: {error}"))?;
        debug!(client = ?request.client_id, result = ?answer.result, "the HTTP authenticator responded");
        match answer.result {
            Verdict::Ignore => Ok(Decision::Ignore),
            Verdict::Deny => Ok(Decision::Refuse(Refusal::BadCredentials)),
            Verdict::Allow => answer.identity(request).map(Decision::Allow),
        }
    }

    fn key(&self, request: &Request) -> Key {
        let address = request.remote.ip().to_string();
        let option =
            |value: Option<&[u8]>| value.map_or_else(Vec::new, |value| [b"=", value].concat());
        self.answers.key(&[
            request.client_id.as_bytes(),
            &option(request.username.as_deref().map(str::as_bytes)),
            &option(request.password.as_deref()),
            address.as_bytes(),
            format!("{:?}", request.certificate).as_bytes(),
            &[request.protocol_version],
        ])
    }
}

impl Answer {
    fn identity(&self, request: &Request) -> Result<Identity, Failure> {
        let mut subject = Subject {
            username: request.username.clone().filter(|name| !name.is_empty()),
            client_id: request.client_id.clone(),
            is_superuser: self.is_superuser == Some(true),
            own_rules: None,
        };
        subject.own_rules =
            own_rules::parse(self.acl.as_ref(), &subject).map_err(Failure::Rules)?;
        let since_1970 = self.expire_at.map(Duration::from_secs);
        Ok(Identity {
            expires_at: since_1970.and_then(|it| SystemTime::UNIX_EPOCH.checked_add(it)),
            by: By::Http,
            extras: Extras::read(self.subscriptions.as_ref(), self.limits.as_ref(), &subject),
            subject,
            issued_s: None,
            fingerprint: 0,
        })
    }
}

impl From<String> for Failure {
    fn from(what: String) -> Self {
        Self::Service(what)
    }
}

pub(crate) fn read_token(config: &AuthConfig) -> Result<Token, Error> {
    let key = "http_token_file";
    let Some(path) = &config.http_token_file else {
        return Ok(Token::default());
    };
    let token = magpie_config::read_text(path).map_err(|error| Error::File {
        key,
        path: path.display().to_string(),
        error,
    })?;
    let token = token.trim_end();
    let odd = odd_character(token);
    let mut value = HeaderValue::from_str(&format!("Bearer {token}")).map_err(|_| {
        let odd = odd.as_deref().unwrap_or_default();
        let what = format!("contains the character {odd}, which is not allowed in an HTTP header");
        Error::Value { key, what }
    })?;
    value.set_sensitive(true);
    let warning = magpie_config::padded_secret(token).or_else(|| {
        odd.map(|odd| format!("has the character {odd}, which is not ASCII: remove or replace it if the HTTP authenticator refuses the token"))
    });
    let warning =
        warning.map(|what| Problem::new("auth.http_token_file", format!("the token {what}")));
    Ok(Token {
        authorization: Some(value),
        is_empty: token.is_empty(),
        warnings: Vec::from_iter(warning),
    })
}

/// The first character that is not printable ASCII. Word processors insert some that look like ASCII.
fn odd_character(token: &str) -> Option<String> {
    let odd = token.chars().find(|it| !matches!(it, ' '..='~'))?;
    Some(format!("U+{:04X}", u32::from(odd)))
}

/// The body of the request.
fn document(request: &Request) -> Value {
    let mut document = json!({
        "client_id": request.client_id.as_str(),
        "username": request.username.as_deref(),
        "address": request.remote.ip().to_string(),
        "port": request.remote.port(),
        "protocol_version": request.protocol_version,
    });
    if let Some(password) = &request.password {
        match std::str::from_utf8(password) {
            Ok(text) => document["password"] = json!(text),
            Err(_) => document["password_base64"] = json!(BASE64.encode(password)),
        }
    }
    if let Some(names) = &request.certificate {
        let details = names.details.as_ref();
        document["certificate"] = json!({
            "common_name": names.common_name,
            "dns_names": names.dns_names,
            "uris": names.uris,
            "emails": names.emails,
            "serial": details.map(|it| &it.serial),
            "issuer": details.map(|it| &it.issuer),
            "key_sha256": details.map(|it| KeyHash(it.key_sha256).to_string()),
            "expires_ms": details.map(|it| it.expires_ms),
        });
    }
    document
}

#[cfg(test)]
mod tests;
