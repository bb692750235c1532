//! A route of the API: its handler, the layers around it, and its description for the OpenAPI document.
//!
//! Only tests generate the document. Other builds drop the descriptions, and need no schema library.

#![cfg_attr(
    not(test),
    expect(
        unused_variables,
        unused_mut,
        reason = "only tests keep the descriptions"
    )
)]

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request};
use axum::handler::Handler;
use axum::http::Method;
use axum::middleware::{Next, from_fn};
use axum::routing::{MethodFilter, MethodRouter, on};
use magpie_access::Scope;

use crate::access::{accepted, authorize};
use crate::extract::reject_query;
use crate::state::SharedState;
use crate::{audit, catch_up};

pub(crate) struct Route {
    pub(crate) method: Method,
    /// The path below `/api/v1`.
    pub(crate) path: &'static str,
    handler: MethodRouter<SharedState>,
    /// Empty until declared, which only `admin` passes.
    pub(crate) scopes: &'static [Scope],
    pub(crate) takes_query: bool,
    pub(crate) is_per_node: bool,
    pub(crate) audit_action: Option<&'static str>,
    #[cfg(test)]
    pub(crate) operation: operation::Operation,
}

impl Route {
    pub(crate) fn get<T: 'static>(
        path: &'static str,
        handler: impl Handler<T, SharedState> + Signature<T>,
    ) -> Self {
        Self::new(&Method::GET, path, handler)
    }

    pub(crate) fn post<T: 'static>(
        path: &'static str,
        handler: impl Handler<T, SharedState> + Signature<T>,
    ) -> Self {
        Self::new(&Method::POST, path, handler)
    }

    pub(crate) fn put<T: 'static>(
        path: &'static str,
        handler: impl Handler<T, SharedState> + Signature<T>,
    ) -> Self {
        Self::new(&Method::PUT, path, handler)
    }

    pub(crate) fn delete<T: 'static>(
        path: &'static str,
        handler: impl Handler<T, SharedState> + Signature<T>,
    ) -> Self {
        Self::new(&Method::DELETE, path, handler)
    }

    fn new<T: 'static, H: Handler<T, SharedState> + Signature<T>>(
        method: &Method,
        path: &'static str,
        handler: H,
    ) -> Self {
        let filter = MethodFilter::try_from(method.clone()).expect("one of the four methods above");
        Self {
            method: method.clone(),
            path,
            handler: on(filter, handler),
            scopes: &[],
            takes_query: false,
            is_per_node: false,
            audit_action: None,
            #[cfg(test)]
            operation: H::operation(),
        }
    }

    /// Declares which API keys may call the route: those whose scope [includes](Scope::includes) one of these. A test fails for a route without this.
    pub(crate) const fn scopes(mut self, scopes: &'static [Scope]) -> Self {
        self.scopes = scopes;
        self
    }

    /// Leaves query parameters to the handler. Other routes reject them.
    pub(crate) const fn with_query(mut self) -> Self {
        self.takes_query = true;
        self
    }

    /// Declares that the result depends on the node. The handler must take the parameter `node`.
    /// All other routes have the same result on every node.
    pub(crate) const fn per_node(mut self) -> Self {
        self.is_per_node = true;
        self.with_query()
    }

    /// Records each request in the audit log as `action`.
    pub(crate) const fn audited(mut self, action: &'static str) -> Self {
        self.audit_action = Some(action);
        self
    }

    /// Replaces the default limit on the size of a body for this route.
    pub(crate) fn body_bytes_max(mut self, bytes: usize) -> Self {
        self.handler = self.handler.layer(DefaultBodyLimit::max(bytes));
        self
    }

    pub(crate) fn add_to(
        self,
        router: Router<SharedState>,
        state: &SharedState,
    ) -> Router<SharedState> {
        let mut handler = self.handler;
        // The routes of backends are called too often for another round trip, and their data is in
        // the partitions.
        let is_for_backends = accepted(self.scopes).any(|scope| scope == Scope::Backend);
        let state = SharedState::clone(state);
        if is_for_backends {
            handler = handler.layer(from_fn(move |request, next| {
                catch_up::require_settings(SharedState::clone(&state), request, next)
            }));
        } else if !self.is_per_node {
            handler = handler.layer(from_fn(move |request, next| {
                catch_up::before(SharedState::clone(&state), request, next)
            }));
        }
        if !self.takes_query {
            handler = handler.layer(from_fn(reject_query));
        }
        // Around that, so that rejected requests are recorded too.
        if let Some(action) = self.audit_action {
            handler = handler.layer(from_fn(move |caller, params, request, next| {
                audit::record(action, caller, params, request, next)
            }));
        }
        let (method, path) = (self.method, self.path);
        handler = handler.layer(from_fn(move |request: Request, next: Next| {
            let method = method.to_string();
            let durations = magpie_metrics::HTTP_REQUEST_DURATION_SECONDS.with(method, path);
            async move {
                let began = tokio::time::Instant::now();
                let response = next.run(request).await;
                durations.record(began.elapsed());
                response
            }
        }));
        // Outermost: a request outside its scope is recorded as refused access, which is rate limited, and not as a change.
        let scopes = self.scopes;
        let authorize = from_fn(move |request, next| authorize(scopes, request, next));
        router.route(self.path, handler.route_layer(authorize))
    }
}

/// These methods document the facts that the handler's signature does not show.
impl Route {
    /// Sets the operation id, which generated clients use as a name, and the text: a summary, and optionally ". " and details.
    pub(crate) fn doc(mut self, id: &'static str, text: &'static str) -> Self {
        #[cfg(test)]
        self.operation.set_doc(id, text);
        self
    }

    /// Describes a parameter of the path, or else a header.
    pub(crate) fn parameter(mut self, name: &'static str, text: &'static str) -> Self {
        #[cfg(test)]
        self.operation.parameters.push((name, text));
        self
    }

    /// Names the request body of a handler that parses it itself.
    pub(crate) fn request_of<T: Schema>(mut self) -> Self {
        #[cfg(test)]
        self.operation.set_body::<T>();
        self
    }

    /// Describes a status. A success has the JSON that the handler returns, if any; an error has the error body.
    pub(crate) fn response(mut self, status: u16, text: &'static str) -> Self {
        #[cfg(test)]
        self.operation.add_response(status, text);
        self
    }

    /// Describes a success of a handler that builds its response itself.
    pub(crate) fn response_of<T: Schema>(mut self, status: u16, text: &'static str) -> Self {
        #[cfg(test)]
        self.operation
            .add_response_of::<T>(status, text, "application/json");
        self
    }

    /// Describes a 200 whose body is a binary file.
    pub(crate) fn file(mut self, text: &'static str) -> Self {
        #[cfg(test)]
        self.operation
            .add_response_of::<String>(200, text, "application/octet-stream");
        self
    }

    /// Describes a 200 that streams one `T` per line.
    pub(crate) fn lines_of<T: Schema>(mut self, text: &'static str) -> Self {
        #[cfg(test)]
        self.operation
            .add_response_of::<T>(200, text, "application/x-ndjson");
        self
    }
}

/// Bounds a number that a caller has chosen, for a response. The document promises `int64`, and a
/// typed client cannot read a response with a larger number.
pub(crate) fn int64(number: u64) -> u64 {
    number.min(i64::MAX.unsigned_abs())
}

/// Stands in for `schemars::JsonSchema`.
#[cfg(not(test))]
pub(crate) trait Schema {}
#[cfg(not(test))]
impl<T> Schema for T {}

/// Stands in for `operation::Signature`.
#[cfg(not(test))]
pub(crate) trait Signature<T> {}
#[cfg(not(test))]
impl<H, T> Signature<T> for H {}

#[cfg(test)]
pub(crate) mod operation;
#[cfg(test)]
use {operation::Signature, schemars::JsonSchema as Schema};
