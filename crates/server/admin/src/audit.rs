//! Writes the API's entries of the audit log: each request that changes something, with its outcome.

use axum::Extension;
use axum::extract::rejection::RawPathParamsRejection;
use axum::extract::{RawPathParams, Request};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;
use magpie_audit::Change;
use serde_json::Value;

use crate::access::Identity;
use crate::caller::Caller;
use crate::error::Failed;

/// A response extension with details for the audit log. It holds no secrets.
#[derive(Clone)]
pub(crate) struct Details(pub(crate) Value);

/// A response extension that names the changed object, if the path does not.
#[derive(Clone)]
pub(crate) struct Target(pub(crate) String);

/// A response extension for a request that could change nothing, and so is not recorded.
#[derive(Clone)]
pub(crate) struct DryRun;

/// Middleware that runs the handler and records the outcome.
pub(crate) async fn record(
    action: &'static str,
    caller: Option<Extension<Caller>>,
    params: Result<RawPathParams, RawPathParamsRejection>,
    request: Request,
    next: Next,
) -> Response {
    // The handler rejects a path that cannot be decoded.
    let target: Vec<&str> = params.iter().flatten().map(|(_, value)| value).collect();
    let identity = request.extensions().get::<Identity>();
    let mut pending = Pending {
        action,
        target: target.join(" "),
        key: identity.and_then(Identity::key_name).map(str::to_owned),
        caller: caller.map(|Extension(caller)| caller),
    };
    let mut answer = next.run(request).await;
    if answer.extensions().get::<DryRun>().is_some() {
        pending.caller = None;
    }
    if let Some(Target(target)) = answer.extensions_mut().remove() {
        pending.target = target;
    }
    let failed = answer.extensions_mut().remove::<Failed>();
    let details = answer.extensions_mut().remove::<Details>();
    let outcome = match (failed, answer.status()) {
        (Some(Failed(why)), _) => why,
        (None, StatusCode::ACCEPTED) => String::from("begun"),
        (None, status) if status.is_success() => String::from("done"),
        (None, status) => format!("refused with {status}"),
    };
    pending.record(
        &outcome,
        details.map_or(Value::Null, |Details(value)| value),
    );
    answer
}

/// A change that is recorded even if the caller disconnects before the response.
struct Pending {
    action: &'static str,
    target: String,
    key: Option<String>,
    /// `None` once it is recorded.
    caller: Option<Caller>,
}

impl Pending {
    fn record(&mut self, outcome: &str, details: Value) {
        let Some(caller) = self.caller.take() else {
            return;
        };
        caller.audit.change(&Change {
            action: self.action,
            target: &self.target,
            remote: Some(caller.remote),
            key: self.key.as_deref(),
            outcome,
            details,
        });
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.record("unknown: the request ended before the answer", Value::Null);
    }
}
