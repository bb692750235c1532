//! Gives the dashboard what it needs for single sign-on: the provider's endpoints, and the permission to call one.

use axum::Json;
use axum::extract::{Request, State};
use axum::http::HeaderValue;
use axum::http::header::CONTENT_SECURITY_POLICY;
use axum::middleware::Next;
use axum::response::Response;
use serde_json::{Value, json};

use super::Access;

/// Null without single sign-on. The page shows an `error` beside its other way to sign in.
pub(crate) async fn describe(State(access): State<Access>) -> Json<Value> {
    let Some(sso) = &access.sso else {
        return Json(Value::Null);
    };
    let config = sso.config();
    Json(match sso.provider(&access.state.clock()).await {
        Ok(provider) => json!({
            "authorization_endpoint": provider.authorization_endpoint,
            "token_endpoint": provider.token_endpoint,
            "client_id": config.client_id,
            "audience": config.effective_audience(),
            "scope": config.login_scope,
        }),
        // This needs no credential, so only the log has the reason.
        Err(_) => {
            json!({"error": "The node cannot reach the provider of single sign-on. Its log has the reason."})
        }
    })
}

/// Middleware that adds the provider's token endpoint to the policy of the dashboard's page.
pub(crate) async fn allow_provider(
    State(access): State<Access>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = next.run(request).await;
    if let Some(sso) = &access.sso
        && let Some(policy) = response.headers_mut().get_mut(CONTENT_SECURITY_POLICY)
        && let Ok(provider) = sso.provider(&access.state.clock()).await
        && let (Ok(text), Some(origin)) = (policy.to_str(), provider.token_origin())
        && let Ok(wider) =
            HeaderValue::try_from(text.replace("connect-src", &format!("connect-src {origin}")))
    {
        *policy = wider;
    }
    response
}
