//! `/bans`: the clients, users, addresses and keys that may not connect.

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use magpie_access::Scope::{Admin, Read};
use magpie_access::{BanTarget, Change};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::page::Page;
use crate::audit::Details;
use crate::error::{ApiError, CLUSTER_REFUSES};
use crate::extract::{Body, Path, Query};
use crate::route::{Route, int64};
use crate::state::SharedState;

/// The most entries on one page.
pub const LIMIT_MAX: usize = 10_000;

pub(super) const TARGET: &str = "`client:ID`, `user:NAME`, `address:IP`, `network:IP/BITS`, or `key:SHA256` with the `key_sha256` of a client certificate.";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/bans", list)
            .scopes(&[Read])
            .with_query()
            .doc("listBans", "List the active bans by target")
            .response(200, "One page."),
        Route::put("/bans/{target}", add)
            .scopes(&[Admin])
            .audited("ban.add")
            .doc(
                "setBan",
                "Add a ban, or change its reason and expiry. Matching connections are closed.",
            )
            .parameter("target", TARGET)
            .response(
                200,
                "The ban applies on this node, and on the others within a heartbeat.",
            )
            .response(409, "There are too many bans, or the reason is too long."),
        Route::delete("/bans/{target}", remove)
            .scopes(&[Admin])
            .audited("ban.remove")
            .doc("removeBan", "Remove a ban")
            .parameter("target", TARGET)
            .response(204, "The ban is removed.")
            .response(404, "There is no such ban.")
            .response(409, CLUSTER_REFUSES),
    ]
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct BanList {
    bans: Vec<Ban>,
    /// The `after` for the next page; null on the last page.
    next: Option<String>,
}

/// A ban.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "BanInfo"))]
pub struct Ban {
    /// `client:ID`, `user:NAME`, `address:IP`, `network:IP/BITS` or `key:SHA256`.
    pub target: String,
    /// A note for operators; clients do not see it.
    pub reason: String,
    /// When the ban expires, as Unix time in milliseconds; null: never.
    pub until_ms: Option<u64>,
}

/// The request for a ban.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(description = ""))]
#[serde(deny_unknown_fields)]
pub struct NewBan {
    /// A note for operators, at most 256 bytes.
    #[serde(default)]
    pub reason: String,
    /// The duration in seconds. Without this and `until_ms`, the ban is permanent.
    pub for_s: Option<u64>,
    /// When the ban expires, as Unix time in milliseconds, instead of `for_s`.
    pub until_ms: Option<u64>,
}

async fn list(
    State(state): State<SharedState>,
    Query(page): Query<Page<LIMIT_MAX>>,
) -> Result<Json<BanList>, ApiError> {
    let limit = page.limit();
    let after = page.after.as_deref().map(target).transpose();
    let after = after.map_err(|error| error.field("after"))?;
    let policy = state.policy()?;
    let bans = policy.tables().bans_after(after.as_ref(), limit + 1);
    let next = (bans.len() > limit).then(|| bans[limit - 1].0.to_string());
    let now = state.clock().earlier().ms();
    let rows = bans.into_iter().take(limit);
    let rows = rows.filter(|(_, ban)| ban.holds(now));
    Ok(Json(BanList {
        bans: rows.map(|(target, ban)| Ban::new(target, ban)).collect(),
        next,
    }))
}

async fn add(
    State(state): State<SharedState>,
    Path(text): Path<String>,
    Body(new): Body<NewBan>,
) -> Result<(StatusCode, Extension<Details>, Json<Ban>), ApiError> {
    let target = target(&text)?;
    let clock = state.clock();
    let until_ms = match (new.for_s, new.until_ms) {
        (Some(_), Some(_)) => {
            let why = "give either for_s or until_ms, not both";
            return Err(ApiError::bad_request(&why).field("until_ms"));
        }
        (Some(for_s), None) => Some(clock.later_ms().saturating_add(for_s.saturating_mul(1000))),
        (None, until_ms) => until_ms,
    };
    if new.for_s == Some(0) || new.until_ms.is_some_and(|it| it <= clock.later_ms()) {
        let why = "the ban would have expired at once: give it a later end, or none for a permanent ban. `magpie ctl ban remove` lifts a ban";
        let field = new.for_s.map_or("until_ms", |_| "for_s");
        return Err(ApiError::bad_request(&why).field(field));
    }
    let ban = magpie_access::Ban {
        reason: new.reason,
        until_ms,
    };
    let row = Ban::new(&target, &ban);
    let change = Change::AddBan {
        target,
        ban,
        now_ms: clock.earlier().ms(),
    };
    state.change_access(change).await?;
    let details = json!({ "reason": row.reason, "for_s": new.for_s, "until_ms": until_ms });
    Ok((StatusCode::OK, Extension(Details(details)), Json(row)))
}

async fn remove(
    State(state): State<SharedState>,
    Path(text): Path<String>,
) -> Result<StatusCode, ApiError> {
    let change = Change::RemoveBan {
        target: target(&text)?,
        now_ms: state.clock().earlier().ms(),
    };
    let changed = state.change_access(change).await?;
    changed
        .map(|_| StatusCode::NO_CONTENT)
        .ok_or_else(|| ApiError::not_found(format!("there is no ban of \"{text}\"")))
}

impl Ban {
    pub(super) fn new(target: &BanTarget, ban: &magpie_access::Ban) -> Self {
        Self {
            target: target.to_string(),
            reason: ban.reason.clone(),
            until_ms: ban.until_ms.map(int64),
        }
    }
}

pub(super) fn target(text: &str) -> Result<BanTarget, ApiError> {
    text.parse()
        .map_err(|error: magpie_access::Error| ApiError::bad_request(&error).field("target"))
}
