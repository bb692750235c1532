//! The error responses of the API: a status, and a JSON body that says what is wrong.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use magpie_cluster::Error;
use serde::{Deserialize, Serialize};

/// Describes the 409 of a route that has no reason of its own for it.
pub(crate) const CLUSTER_REFUSES: &str = "The cluster refuses the request, and the error says why.";

/// A response extension with the reason why the request failed.
#[derive(Clone)]
pub(crate) struct Failed(pub(crate) String);

/// The body of every error response.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ErrorBody {
    /// What is wrong, and what to do.
    pub error: String,
    /// The parameter or the field of the body that is wrong, if the error is about one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
}

/// Why a request failed.
#[derive(Debug)]
pub(crate) struct ApiError {
    pub(crate) status: StatusCode,
    pub(crate) body: ErrorBody,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, error: impl Into<String>) -> Self {
        let body = ErrorBody {
            error: error.into(),
            field: None,
        };
        Self { status, body }
    }

    pub(crate) fn bad_request(error: &impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, error.to_string())
    }

    pub(crate) fn not_found(error: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, error)
    }

    pub(crate) fn internal(error: &str) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, error)
    }

    /// The request may succeed later, or at another node.
    pub(crate) fn unavailable(error: &impl ToString) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
    }

    /// Names the parameter or the field that is wrong.
    pub(crate) fn field(self, name: impl Into<String>) -> Self {
        self.field_if_known(Some(name.into()))
    }

    pub(crate) fn field_if_known(mut self, name: Option<String>) -> Self {
        self.body.field = name;
        self
    }

    /// Puts `context` in front of the message.
    pub(crate) fn context(mut self, context: &str) -> Self {
        self.body.error = format!("{context}: {}", self.body.error);
        self
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        match error {
            Error::Refused(why) => Self::new(StatusCode::CONFLICT, why),
            Error::TooNew(unmet) => Self::new(StatusCode::CONFLICT, unmet.to_string()),
            error => Self::unavailable(&error),
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let failed = Extension(Failed(self.body.error.clone()));
        (self.status, failed, Json(self.body)).into_response()
    }
}
