//! `/explain/message`: why a user has or lacks one message.

use axum::Json;
use axum::extract::State;
use magpie_access::Scope::Backend;
use magpie_codec::TopicName;
use serde::{Deserialize, Serialize};

use crate::api::devices::{self, Device};
use crate::error::ApiError;
use crate::extract::Query;
use crate::route::Route;
use crate::state::SharedState;

const DEVICES_MAX: usize = 100;

/// A `read` key may not call it, because markers, mutes and clearing are private.
pub(super) fn route() -> Route {
    Route::get("/explain/message", explain)
        .scopes(&[Backend])
        .with_query()
        .doc(
            "explainMessage",
            "List every reason why a user has or lacks a message. It knows only the present memberships and ACL rules, and no rules of a token or of the HTTP authenticator.",
        )
        .response(200, "The findings, without the message's content.")
}

/// The query of `GET /explain/message`.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct MessageParams {
    /// The user name.
    pub user: String,
    /// The message's topic.
    pub topic: String,
    /// The message id.
    pub id: String,
}

/// The facts about one user and one message.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MessageExplanation {
    /// The name of each finding that applies, such as `before_join` or `cleared`. Later releases add names.
    pub findings: Vec<String>,
    /// A sentence for each finding, in the same order.
    pub why: Vec<String>,
    /// Whether the user's pages of history have the message.
    pub in_history: bool,
    /// The first 100 clients of the user that are connected or have a persistent session.
    pub devices: Vec<Device>,
}

async fn explain(
    State(state): State<SharedState>,
    Query(params): Query<MessageParams>,
) -> Result<Json<MessageExplanation>, ApiError> {
    let user = super::name("user", &params.user)?;
    let topic = TopicName::try_from(params.topic);
    let topic = topic.map_err(|error| ApiError::bad_request(&error).field("topic"))?;
    let (explained, devices) = tokio::join!(
        state.node()?.chats().explain(&user, &topic, &params.id),
        devices::page(state.formed_cluster()?, params.user, None, DEVICES_MAX)
    );
    let explained = explained?;
    let described = explained.findings.iter().map(|it| it.describe());
    let (findings, why) = described
        .map(|it| (it.0.to_owned(), it.1.to_owned()))
        .unzip();
    Ok(Json(MessageExplanation {
        findings,
        why,
        in_history: explained.is_in_history,
        devices: devices.devices,
    }))
}
