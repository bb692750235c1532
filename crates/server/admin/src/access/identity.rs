//! The authenticated caller of a request, and the checks of its scope.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use magpie_access::{ApiKey, Scope};
use magpie_codec::TopicName;

use crate::caller::Caller;
use crate::error::ApiError;

/// A request extension of every authenticated request.
#[derive(Clone)]
pub(crate) struct Identity {
    /// `None` for the API token, and on loopback without a token.
    pub(crate) key: Option<Arc<ApiKey>>,
    /// Whether only the existence of API keys makes this node ask for a credential on loopback.
    pub(crate) keys_guard_loopback: bool,
    pub(crate) caller: Option<Caller>,
    pub(super) path: String,
}

impl Identity {
    pub(crate) fn scope(&self) -> Scope {
        self.key.as_ref().map_or(Scope::Admin, |key| key.scope)
    }

    pub(crate) fn key_name(&self) -> Option<&str> {
        self.key.as_ref().map(|key| key.name.as_str())
    }

    /// Refuses a part of a request that needs more than its route does. `what` names that part, as the subject of a sentence.
    pub(crate) fn require(&self, scope: Scope, what: &str) -> Result<(), ApiError> {
        self.require_any(&[scope], what)
    }

    /// Refuses a topic outside the topic filters of the key.
    pub(crate) fn require_topic(&self, topic: &TopicName) -> Result<(), ApiError> {
        let Some(key) = self.key.as_ref().filter(|key| !key.allows_topic(topic)) else {
            return Ok(());
        };
        let error = format!(
            "the API key \"{}\" may not publish to this topic; /api/v1/whoami lists its topic filters",
            key.name
        );
        let error = self.refuse("outside the topics of the API key", topic.as_str(), error);
        Err(error.field("topic"))
    }

    fn require_any(&self, scopes: &[Scope], what: &str) -> Result<(), ApiError> {
        if accepted(scopes).any(|scope| scope == self.scope()) {
            return Ok(());
        }
        let needed: Vec<_> = accepted(scopes).map(Scope::name).collect();
        let error = format!(
            "{what} needs the scope {}, but the API key \"{}\" has the scope {}",
            needed.join(" or "),
            self.key_name().unwrap_or_default(),
            self.scope()
        );
        Err(self.refuse("outside the scope of the API key", &self.path, error))
    }

    fn refuse(&self, why: &'static str, subject: &str, error: String) -> ApiError {
        if let Some(caller) = &self.caller {
            caller.refused(why, self.key_name(), subject);
        }
        ApiError::new(StatusCode::FORBIDDEN, error)
    }
}

/// The scopes that include one of `declared`. `admin` is always among them.
pub(crate) fn accepted(declared: &[Scope]) -> impl Iterator<Item = Scope> {
    Scope::ALL
        .into_iter()
        .filter(|scope| *scope == Scope::Admin || declared.iter().any(|it| scope.includes(*it)))
}

/// Middleware that enforces the scopes that a route declares.
pub(crate) async fn authorize(
    declared: &'static [Scope],
    request: Request,
    next: Next,
) -> Response {
    let identity = request.extensions().get::<Identity>();
    let identity = identity.expect("every route is behind the guard");
    match identity.require_any(declared, "this request") {
        Ok(()) => next.run(request).await,
        Err(error) => error.into_response(),
    }
}
