//! The confirmation of a request that has a risk.

use axum::http::StatusCode;
use serde::{Deserialize, Serialize};

use crate::error::ApiError;

/// Follows the risk in the error of a request that lacks its confirmation.
pub const UNCONFIRMED: &str = ". Nothing was changed; to confirm, add --yes (API: confirm=true)";

/// The query of a request that may have a risk.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Confirmation {
    /// Accepts the risk that a 409 with the field `confirm` names.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(test, schemars(!skip_serializing_if))]
    pub confirm: bool,
}

impl ApiError {
    pub(super) fn unconfirmed(risk: &str) -> Self {
        Self::new(StatusCode::CONFLICT, format!("{risk}{UNCONFIRMED}")).field("confirm")
    }
}
