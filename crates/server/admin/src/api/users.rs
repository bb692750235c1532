//! `/users`: the users that authenticate with a password, or hold the limits of a certificate. Password hashes are never returned.

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use magpie_access::Scope::{Admin, Read};
use magpie_access::{
    Change, Limits, PASSWORD_BYTES_MAX, PasswordHash, SALT_BYTES, SCRAM_ITERATIONS, ScramVerifier,
    UserIs, check_name,
};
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

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/users", list)
            .scopes(&[Read])
            .with_query()
            .doc(
                "listUsers",
                "List the users by name. Password hashes are never returned.",
            )
            .response(200, "One page."),
        Route::get("/users/{name}", show)
            .scopes(&[Read])
            .doc("getUser", "Get a user")
            .parameter("name", "The user name.")
            .response(200, "The user.")
            .response(404, "There is no such user."),
        Route::post("/users/{name}", add)
            .scopes(&[Admin])
            .audited("user.add")
            .doc("addUser", "Add a new user")
            .parameter("name", "The user name.")
            .response(201, "The user is added, and can connect to this node.")
            .response(409, "The user exists, or there are too many users.")
            .response(500, "The password could not be hashed."),
        Route::put("/users/{name}", set)
            .scopes(&[Admin])
            .audited("user.set")
            .doc("setUser", "Add or replace a user")
            .parameter("name", "The user name.")
            .response(204, "The user is set, and can connect to this node.")
            .response(409, "There are too many users.")
            .response(500, "The password could not be hashed."),
        Route::delete("/users/{name}", remove)
            .scopes(&[Admin])
            .audited("user.remove")
            .doc(
                "removeUser",
                "Remove a user. Its connections are closed; ACL rules for the name stay.",
            )
            .parameter("name", "The user name.")
            .response(204, "The user is removed.")
            .response(404, "There is no such user."),
        Route::put("/users/{name}/password", set_password)
            .scopes(&[Admin])
            .audited("user.password")
            .doc(
                "setPassword",
                "Set the password of a user. Its connections are closed.",
            )
            .parameter("name", "The user name.")
            .response(204, "The password is set.")
            .response(404, "There is no such user.")
            .response(500, "The password could not be hashed."),
        Route::put("/users/{name}/superuser", set_superuser)
            .scopes(&[Admin])
            .audited("user.superuser")
            .doc(
                "setSuperuser",
                "Set whether a user bypasses the ACL rules. Its connections are closed.",
            )
            .parameter("name", "The user name.")
            .response(204, "The flag is set.")
            .response(404, "There is no such user.")
            .response(409, "A user without a password cannot be a superuser."),
        Route::put("/users/{name}/limits", set_limits)
            .scopes(&[Admin])
            .audited("user.limits")
            .doc(
                "setLimits",
                "Replace the limits of a user. Its connections are closed.",
            )
            .parameter("name", "The user name.")
            .response(204, "The limits are set.")
            .response(404, "There is no such user.")
            .response(409, CLUSTER_REFUSES),
    ]
}

/// A page of users.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct UserList {
    /// The users, ordered by name.
    pub users: Vec<User>,
    /// The number of users on all pages.
    pub total: usize,
    /// The `after` for the next page; null on the last page.
    pub next: Option<String>,
    /// Whether this node accepts anonymous clients; null while it is starting.
    pub anonymous: Option<AnonymousAccess>,
}

/// Whether a node accepts clients without credentials.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum AnonymousAccess {
    /// Yes: `allow_anonymous` is set.
    Allowed,
    /// On loopback, until the first user or ACL rule is added.
    UntilSetUp,
    /// No.
    Refused,
}

/// A user.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "UserInfo"))]
pub struct User {
    /// The user name.
    pub name: String,
    /// Whether the user has no password, and only holds the limits for certificates with its name. Absent if it has one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_password: bool,
    /// Whether the user bypasses the ACL rules.
    pub superuser: bool,
    /// Whether the user can authenticate with SCRAM-SHA-256.
    pub scram: bool,
    /// The limits that override the settings of the same names. 0 means unlimited.
    #[cfg_attr(test, schemars(with = "schema::Limits"))]
    pub limits: Limits,
}

/// The request that adds or replaces a user. It holds a password, so it has no `Debug`.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(description = ""))]
#[serde(deny_unknown_fields)]
pub struct NewUser {
    /// 1 to 1024 bytes. Either this, `password_hash` or `no_password` is required.
    #[cfg_attr(test, schemars(extend("format" = "password")))]
    pub password: Option<String>,
    /// An argon2id hash in PHC format, or a hash of Mosquitto or EMQX, instead of `password`.
    #[cfg_attr(test, schemars(extend("format" = "password")))]
    pub password_hash: Option<String>,
    /// Whether the user has no password. It cannot log in, and its limits apply to the clients whose certificates have its name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(test, schemars(!skip_serializing_if))]
    pub no_password: bool,
    /// Whether the user bypasses the ACL rules.
    #[serde(default)]
    pub superuser: bool,
    /// Whether to store keys for SCRAM-SHA-256 too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(test, schemars(!skip_serializing_if))]
    pub scram: bool,
    /// The limits that override the configuration.
    #[serde(default, skip_serializing_if = "Limits::are_usual")]
    #[cfg_attr(test, schemars(with = "schema::Limits", description = ""))]
    pub limits: Limits,
}

/// The request that sets a user's password. It holds a password, so it has no `Debug`.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(description = ""))]
#[serde(deny_unknown_fields)]
pub struct NewPassword {
    /// 1 to 1024 bytes.
    #[cfg_attr(test, schemars(extend("format" = "password")))]
    pub password: String,
    /// Whether to store keys for SCRAM-SHA-256 too. By default, as before.
    pub scram: Option<bool>,
}

/// The request that sets whether a user is a superuser.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(description = ""))]
#[serde(deny_unknown_fields)]
pub struct Superuser {
    /// Whether the user bypasses the ACL rules.
    pub superuser: bool,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(transparent)]
struct NewLimits(#[cfg_attr(test, schemars(with = "schema::Limits"))] Limits);

async fn list(
    State(state): State<SharedState>,
    Query(page): Query<Page<LIMIT_MAX>>,
) -> Result<Json<UserList>, ApiError> {
    let limit = page.limit();
    let policy = state.policy()?;
    let tables = policy.tables();
    let users = tables.users_after(page.after.as_deref(), limit + 1);
    let next = (users.len() > limit).then(|| users[limit - 1].0.to_owned());
    let rows = users.into_iter().take(limit);
    Ok(Json(UserList {
        users: rows.map(|(name, user)| User::of(name, user)).collect(),
        total: tables.user_count(),
        next,
        anonymous: state
            .node()
            .ok()
            .map(|node| node.anonymous_access(&policy).into()),
    }))
}

async fn show(
    State(state): State<SharedState>,
    Path(name): Path<String>,
) -> Result<Json<User>, ApiError> {
    let policy = state.policy()?;
    let user = policy.user(&name).ok_or_else(|| absent(&name))?;
    Ok(Json(User::of(&name, user)))
}

async fn add(
    State(state): State<SharedState>,
    Path(name): Path<String>,
    Body(new): Body<NewUser>,
) -> Result<(StatusCode, Extension<Details>), ApiError> {
    let details = put(&state, name, new, UserIs::New).await?;
    Ok((StatusCode::CREATED, details))
}

async fn set(
    State(state): State<SharedState>,
    Path(name): Path<String>,
    Body(new): Body<NewUser>,
) -> Result<(StatusCode, Extension<Details>), ApiError> {
    let details = put(&state, name, new, UserIs::NewOrKnown).await?;
    Ok((StatusCode::NO_CONTENT, details))
}

async fn put(
    state: &SharedState,
    name: String,
    new: NewUser,
    expect: UserIs,
) -> Result<Extension<Details>, ApiError> {
    check_name(&name).map_err(|error| ApiError::bad_request(&error).field("name"))?;
    check_limits(new.limits)?;
    let (is_superuser, has_scram) = (new.superuser, new.scram);
    let (password, scram) = match (new.password, new.password_hash) {
        (password, hash) if new.no_password => {
            check_passwordless(password.or(hash).is_some(), is_superuser, has_scram)?;
            (None, None)
        }
        (Some(password), None) => {
            let (hash, scram) = hashed(state, password, has_scram).await?;
            (Some(hash), scram)
        }
        (None, Some(_)) if has_scram => {
            return Err(ApiError::bad_request(
                &"SCRAM needs the password itself, not a hash",
            ));
        }
        (None, Some(hash)) => {
            let hash = PasswordHash::try_from(hash).map_err(|error| ApiError::bad_request(&error));
            (
                Some(hash.map_err(|error| error.field("password_hash"))?),
                None,
            )
        }
        _ => {
            return Err(ApiError::bad_request(
                &"missing field `password`, or `password_hash` in its place",
            ));
        }
    };
    let user = magpie_access::User {
        password,
        scram,
        is_superuser,
        limits: new.limits,
        is_managed: false,
    };
    state
        .change_access(Change::SetUser { name, user, expect })
        .await?;
    let mut details = json!({ "superuser": is_superuser, "scram": has_scram });
    if new.no_password {
        details["no_password"] = true.into();
    }
    Ok(Extension(Details(details)))
}

async fn set_password(
    State(state): State<SharedState>,
    Path(name): Path<String>,
    Body(new): Body<NewPassword>,
) -> Result<StatusCode, ApiError> {
    let had_scram = {
        let policy = state.policy()?;
        policy.user(&name).is_some_and(|user| user.scram.is_some())
    };
    let has_scram = new.scram.unwrap_or(had_scram);
    let (password, scram) = hashed(&state, new.password, has_scram).await?;
    let change = Change::SetPassword {
        name: name.clone(),
        password,
        scram,
    };
    change_user(&state, &name, change).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn set_superuser(
    State(state): State<SharedState>,
    Path(name): Path<String>,
    Body(new): Body<Superuser>,
) -> Result<(StatusCode, Extension<Details>), ApiError> {
    let change = Change::SetSuperuser {
        name: name.clone(),
        is_superuser: new.superuser,
    };
    change_user(&state, &name, change).await?;
    let details = json!({ "superuser": new.superuser });
    Ok((StatusCode::NO_CONTENT, Extension(Details(details))))
}

async fn set_limits(
    State(state): State<SharedState>,
    Path(name): Path<String>,
    Body(NewLimits(limits)): Body<NewLimits>,
) -> Result<(StatusCode, Extension<Details>), ApiError> {
    check_limits(limits)?;
    // A stale copy could make a change look unnecessary.
    state.current_cluster().await?;
    let known = state.policy()?.user(&name).map(|user| user.limits);
    if known != Some(limits) {
        let change = Change::SetLimits {
            name: name.clone(),
            limits,
        };
        change_user(&state, &name, change).await?;
    }
    let details = json!({ "limits": limits });
    Ok((StatusCode::NO_CONTENT, Extension(Details(details))))
}

pub(super) fn check_limits(limits: Limits) -> Result<(), ApiError> {
    match limits.problem() {
        Some((field, what)) => Err(ApiError::bad_request(&what).field(field)),
        None => Ok(()),
    }
}

/// Checks the other fields of a request with `no_password`.
pub(super) fn check_passwordless(
    has_password: bool,
    is_superuser: bool,
    has_scram: bool,
) -> Result<(), ApiError> {
    if has_password {
        let why = "give either a password or no_password, not both";
        return Err(ApiError::bad_request(&why).field("no_password"));
    }
    if is_superuser || has_scram {
        return Err(
            ApiError::bad_request(&magpie_access::Error::NeedsPassword).field("no_password")
        );
    }
    Ok(())
}

async fn remove(
    State(state): State<SharedState>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    change_user(&state, &name, Change::RemoveUser { name: name.clone() }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Applies a change to a user who must exist.
async fn change_user(state: &SharedState, name: &str, change: Change) -> Result<(), ApiError> {
    let changed = state.change_access(change).await?;
    changed.map(drop).ok_or_else(|| absent(name))
}

impl User {
    fn of(name: &str, user: &magpie_access::User) -> Self {
        Self {
            name: name.to_owned(),
            no_password: user.password.is_none(),
            superuser: user.is_superuser,
            scram: user.scram.is_some(),
            limits: Limits {
                publish_bytes_rate: user.limits.publish_bytes_rate.map(int64),
                ..user.limits
            },
        }
    }
}

impl From<magpie_broker::AnonymousAccess> for AnonymousAccess {
    fn from(access: magpie_broker::AnonymousAccess) -> Self {
        match access {
            magpie_broker::AnonymousAccess::Allowed => Self::Allowed,
            magpie_broker::AnonymousAccess::UntilSetUp => Self::UntilSetUp,
            magpie_broker::AnonymousAccess::Refused => Self::Refused,
        }
    }
}

/// Hashes on a blocking thread, and few at a time: each takes 19 MiB and about 20 ms of CPU.
pub(super) async fn hashed(
    state: &SharedState,
    password: String,
    with_scram: bool,
) -> Result<(PasswordHash, Option<ScramVerifier>), ApiError> {
    if password.is_empty() || password.len() > PASSWORD_BYTES_MAX {
        let what = format!("a password must have 1 to {PASSWORD_BYTES_MAX} bytes");
        return Err(ApiError::bad_request(&what).field("password"));
    }
    let failed = || ApiError::internal("the password could not be hashed");
    let mut salts = [[0; SALT_BYTES]; 2];
    for salt in &mut salts {
        getrandom::fill(salt).map_err(|_| failed())?;
    }
    let _seat = state.hashing.acquire().await.map_err(|_| failed())?;
    let hash = move || {
        let hash = PasswordHash::of(password.as_bytes(), salts[0])?;
        let scram = with_scram
            .then(|| ScramVerifier::of(password.as_bytes(), salts[1], SCRAM_ITERATIONS))
            .transpose()?;
        Ok((hash, scram))
    };
    let hashed: Result<_, magpie_access::PasswordError> = tokio::task::spawn_blocking(hash)
        .await
        .map_err(|_| failed())?;
    hashed.map_err(|error| ApiError::bad_request(&error).field("password"))
}

fn absent(name: &str) -> ApiError {
    ApiError::not_found(format!("there is no user \"{name}\""))
}

#[cfg(test)]
pub(super) mod schema {
    /// Limits that override the settings of the same names. 0 means unlimited.
    #[derive(schemars::JsonSchema)]
    #[schemars(inline, deny_unknown_fields)]
    #[expect(dead_code, reason = "the schema of `magpie_access::Limits`")]
    pub(crate) struct Limits {
        /// PUBLISH packets per second of each client.
        #[schemars(skip_serializing_if = "Option::is_none")]
        publish_rate: Option<u32>,
        /// Bytes per second of each client.
        #[schemars(skip_serializing_if = "Option::is_none")]
        publish_bytes_rate: Option<u64>,
        /// The largest packet in bytes: 1024 to 8388608, or 0 for the maximum.
        #[schemars(skip_serializing_if = "Option::is_none")]
        max_packet_size: Option<u32>,
        /// Sessions of the user in the whole cluster.
        #[schemars(skip_serializing_if = "Option::is_none")]
        user_sessions_max: Option<u32>,
        /// Whether the quotas of history rules do not apply to the user.
        #[schemars(default, skip_serializing_if = "std::ops::Not::not")]
        history_exempt: bool,
    }
}
