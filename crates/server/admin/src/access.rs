//! Authentication for the API and the dashboard.
//!
//! A request carries the API token, an API key or a token of single sign-on as `Authorization: Bearer TOKEN`, or as the password of basic authentication, for which a browser can
//! prompt. The dashboard prompts by itself, so its page is the body of the 401. A listener on loopback needs no credential until the cluster has
//! one of the three. A local browser reaches loopback on behalf of any page that it shows; the checks of `Host` and `Origin` keep such pages out.

mod credential;
mod identity;
pub(crate) mod local_token;
pub(crate) mod sso;

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::HttpBody as _;
use axum::extract::{Request, State};
use axum::http::header::{ACCEPT, HOST, ORIGIN, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use magpie_auth::{Sso, SsoRefusal};

use crate::caller::Caller;
use crate::config::Tokens;
use crate::dashboard;
use crate::error::ApiError;
use crate::state::SharedState;
pub(crate) use credential::Credential;
pub(crate) use identity::{Identity, accepted, authorize};

/// In each request of the dashboard.
const FROM_DASHBOARD: &str = "magpie-dashboard";

/// The authentication context of one listener.
#[derive(Clone)]
pub(crate) struct Access {
    pub(crate) state: SharedState,
    pub(crate) tokens: Tokens,
    pub(crate) sso: Option<Arc<Sso>>,
    pub(crate) is_loopback: bool,
    /// See [`local_token`].
    pub(crate) local_token: Tokens,
    /// See [`Config::trusts_loopback`](crate::Config::trusts_loopback).
    pub(crate) trusts_loopback: bool,
    /// See [`Identity::keys_guard_loopback`].
    pub(crate) keys_guard_loopback: bool,
}

enum Refusal {
    Token,
    /// The request has no credential, and the cluster has API keys or single sign-on.
    Anonymous,
    /// The request has no credential, and has passed a proxy.
    Forwarded,
    UnknownKey,
    /// The name of the key.
    ExpiredKey(String),
    /// The node does not know yet whether the cluster has keys.
    Starting,
    /// The node cannot know whether a key is valid.
    Unconfirmed,
    /// Why the request looks cross-origin, and what to do if it is not.
    OtherSite(String),
    Closed,
    Sso(SsoRefusal),
}

/// Adds the [`Identity`] and the [`Credential`] to a request, or answers in the handler's place when access is refused.
pub(crate) async fn guard(State(access): State<Access>, request: Request, next: Next) -> Response {
    let (mut head, body) = request.into_parts();
    let (path, headers) = (head.uri.path().to_owned(), &head.headers);
    let caller = head.extensions.get::<Caller>().cloned();
    let keys_guard_loopback = access.keys_guard_loopback;
    let credential = Credential::new(access, &path, headers);
    let checked = match !head.method.is_safe() && is_from_another_site(headers) {
        true => Err(Refusal::OtherSite(format!(
            "the origin is {}, but the host is {}: behind a proxy, forward the Host header unchanged",
            quoted(headers, &ORIGIN),
            quoted(headers, &HOST)
        ))),
        false => credential.check().await,
    };
    let key = match checked {
        Ok(key) => key,
        Err(refusal) => {
            if let Some(caller) = caller {
                caller.refused(refusal.why(), refusal.key_name(), &path);
                if let Refusal::Sso(SsoRefusal::Misfit(it)) = &refusal {
                    caller.explain(it.why, &it.name, &it.details);
                }
            }
            return refusal.answer(&path, headers);
        }
    };
    head.extensions.insert(Identity {
        key,
        keys_guard_loopback,
        caller,
        path,
    });
    head.extensions.insert(credential.clone());
    let response = next.run(Request::from_parts(head, body)).await;
    match response.body().size_hint().exact() {
        Some(_) => response,
        None => response.map(|body| credential.watch(body)),
    }
}

impl Refusal {
    /// For the audit log.
    const fn why(&self) -> &'static str {
        match self {
            Self::Token => "no or wrong API token",
            Self::Anonymous => "no credential",
            Self::Starting => "no credential while the node starts",
            Self::Forwarded => "a forwarded request without a credential",
            Self::UnknownKey => "unknown or revoked API key",
            Self::ExpiredKey(_) => "expired API key",
            Self::Unconfirmed => "API keys cannot be checked without the control group",
            Self::OtherSite(_) => "another site's page",
            Self::Closed => "no API token is set",
            Self::Sso(SsoRefusal::Token(why)) => why,
            Self::Sso(SsoRefusal::Misfit(it)) => it.why,
            Self::Sso(SsoRefusal::Unavailable(_)) => {
                "the provider of single sign-on is unavailable"
            }
        }
    }

    fn key_name(&self) -> Option<&str> {
        match self {
            Self::ExpiredKey(name) => Some(name),
            Self::Sso(SsoRefusal::Misfit(it)) => Some(&it.name),
            _ => None,
        }
    }

    /// On a `Basic` challenge a browser prompts for the token itself, keeps it for all its windows, and shows no page first. So the dashboard gets
    /// `Bearer`, which no browser knows.
    fn answer(self, path: &str, headers: &HeaderMap) -> Response {
        let error = ApiError::from(self);
        let is_token = error.status == StatusCode::UNAUTHORIZED;
        let accepts = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok());
        let wants_page = path == "/" && accepts.is_some_and(|accept| accept.contains("text/html"));
        let mut response = match is_token && wants_page {
            true => (StatusCode::UNAUTHORIZED, dashboard::page()).into_response(),
            false => error.into_response(),
        };
        if is_token {
            let challenge = match wants_page || headers.contains_key(FROM_DASHBOARD) {
                true => "Bearer realm=\"magpie\"",
                false => "Basic realm=\"magpie: any name, API token as password\"",
            };
            let challenge = HeaderValue::from_static(challenge);
            response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
        }
        response
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Token => Self::new(
                StatusCode::UNAUTHORIZED,
                "the API token is missing or wrong: send \"Authorization: Bearer TOKEN\"",
            ),
            Refusal::Anonymous => Self::new(
                StatusCode::UNAUTHORIZED,
                "the cluster has API keys or single sign-on, so a request needs a credential: send \"Authorization: Bearer KEY\". \
                 magpie ctl takes it from --token-file or MAGPIE_API_TOKEN, and on Linux needs none as the node's user or as root",
            ),
            Refusal::Forwarded => Self::new(
                StatusCode::UNAUTHORIZED,
                "a request through a proxy needs a credential: run `magpie ctl api-key add` on the node's machine, and send \"Authorization: Bearer KEY\"",
            ),
            Refusal::UnknownKey => Self::new(
                StatusCode::UNAUTHORIZED,
                "the API key is unknown or revoked: `magpie ctl api-key add` makes a new one",
            ),
            Refusal::ExpiredKey(name) => Self::new(
                StatusCode::UNAUTHORIZED,
                format!(
                    "the API key \"{name}\" has expired: `magpie ctl api-key add` makes a new one"
                ),
            ),
            Refusal::Starting => Self::unavailable(&"the node is starting"),
            Refusal::Unconfirmed => Self::unavailable(
                &"this node cannot check API keys, because it is starting or has no quorum: try another node, or use the API token",
            ),
            Refusal::OtherSite(why) => Self::new(
                StatusCode::FORBIDDEN,
                format!("cross-origin requests are refused; {why}"),
            ),
            Refusal::Sso(SsoRefusal::Token(why)) => Self::new(
                StatusCode::UNAUTHORIZED,
                format!("the token of single sign-on is refused: {why}"),
            ),
            Refusal::Sso(SsoRefusal::Misfit(it)) => Self::new(
                match it.is_for_us {
                    true => StatusCode::FORBIDDEN,
                    false => StatusCode::UNAUTHORIZED,
                },
                format!(
                    "{:?} has used single sign-on, but {}: {}",
                    it.name, it.why, it.details
                ),
            ),
            Refusal::Sso(SsoRefusal::Unavailable(why)) => Self::unavailable(&format!(
                "this node cannot check tokens of single sign-on; retry, or use an API key: {why}"
            )),
            Refusal::Closed => Self::new(
                StatusCode::FORBIDDEN,
                "the API needs a token unless it listens on loopback: start the node with --api-token-file or MAGPIE_API_TOKEN",
            ),
        }
    }
}

/// The value of a header, for an error message.
fn quoted(headers: &HeaderMap, name: &HeaderName) -> String {
    headers.get(name).map_or_else(
        || String::from("(not given)"),
        |value| format!("\"{}\"", String::from_utf8_lossy(value.as_bytes())),
    )
}

/// Browsers name the page that asks, and scripts have none.
fn is_from_another_site(headers: &HeaderMap) -> bool {
    let Some(origin) = headers.get(ORIGIN) else {
        return false;
    };
    let asked = headers.get(HOST).and_then(|host| host.to_str().ok());
    let from = origin
        .to_str()
        .ok()
        .and_then(|origin| origin.split_once("://"));
    !matches!((from, asked), (Some((_, from)), Some(asked)) if from == asked)
}

/// The quoted `Host` header, unless it names this machine. A page whose name was made to resolve to 127.0.0.1 sends that name.
fn foreign_host(headers: &HeaderMap) -> Option<String> {
    let host = headers.get(HOST)?.to_str().ok()?;
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    };
    let is_local = name == "localhost" || name.parse().is_ok_and(|it: IpAddr| it.is_loopback());
    (!is_local).then(|| quoted(headers, &HOST))
}
