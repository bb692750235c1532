//! The section `users`, for the accounts of services. Those of people and devices are data.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use magpie_access::{
    Change, HashMemory, Limits, PasswordHash, ScramVerifier, Snapshot, USERS_MAX, User, UserIs,
    Who, check_name,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::document::{HIDDEN, exported, missing_secret, parse, within};
use super::forbidden::Forbidden;
use super::plan::{Plan, Step};
use super::{Difference, Section};
use crate::api::users::{check_limits, check_passwordless, hashed};
use crate::error::ApiError;
use crate::state::SharedState;

/// Each comparison hashes all their passwords.
const SERVICE_USERS_MAX: usize = 1000;

/// A user in a configuration.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct DeclaredUser {
    /// 1 to 1024 bytes. Either this or `no_password` is required.
    #[cfg_attr(test, schemars(extend("format" = "password")))]
    password: Option<String>,
    /// Whether the user has no password, and only holds the limits for certificates with its name.
    #[serde(default)]
    no_password: bool,
    /// Whether the user bypasses the ACL rules.
    #[serde(default)]
    superuser: bool,
    /// Whether to store keys for SCRAM-SHA-256 too.
    #[serde(default)]
    scram: bool,
    #[serde(default)]
    #[cfg_attr(test, schemars(with = "crate::api::users::schema::Limits"))]
    limits: Limits,
}

/// The users that a configuration has created, and those with permissions or limits of their own,
/// unless they are so many that they must be a fleet.
pub(super) async fn export(tables: &Snapshot) -> Result<Section, ApiError> {
    let named = tables.rules().values().filter_map(|rule| match &rule.who {
        Who::User(name) => Some(name.clone()),
        _ => None,
    });
    let named: HashSet<String> = named.collect();
    let is_service = move |name: &str, user: &User| {
        user.is_managed || user.is_superuser || !user.limits.are_usual() || named.contains(name)
    };
    let mut users = select(tables, is_service).await?;
    if users.len() > SERVICE_USERS_MAX {
        users = select(tables, |_, user| user.is_managed).await?;
    }
    let entries = users
        .into_iter()
        .map(|(name, user)| (name, exported(&entry_of(&user))));
    Ok(entries.collect())
}

pub(super) async fn compare(plan: &mut Plan<'_>, wanted: &Section) -> Result<(), ApiError> {
    if wanted.len() > SERVICE_USERS_MAX {
        let what = format!(
            "a configuration can have {SERVICE_USERS_MAX} users: add the others with `magpie ctl user import`"
        );
        return Err(ApiError::bad_request(&what).field("users"));
    }
    for (name, entry) in wanted {
        let compared = compare_one(plan, name, entry).await;
        compared.map_err(|error| within(&format!("users.{name}"), error))?;
    }
    let managed = select(plan.policy.tables(), |_, user| user.is_managed).await?;
    plan.check_capacity("users", managed.len(), SERVICE_USERS_MAX)?;
    plan.check_capacity("users", plan.policy.tables().user_count(), USERS_MAX)?;
    for name in managed.into_keys().filter(|it| !wanted.contains_key(it)) {
        plan.add(
            plan.surplus("users", &name),
            Step::Access(Change::RemoveUser { name }),
        );
    }
    Ok(())
}

async fn compare_one(plan: &mut Plan<'_>, name: &str, entry: &Value) -> Result<(), ApiError> {
    check_name(name).map_err(|error| ApiError::bad_request(&error))?;
    let declared: DeclaredUser = parse(entry)?;
    check_limits(declared.limits).map_err(|error| within("limits", error))?;
    let known = plan.policy.user(name);
    let (password, scram) = credentials(plan.state, known, &declared).await?;
    let user = User {
        password,
        scram,
        is_superuser: declared.superuser,
        limits: declared.limits,
        is_managed: known.is_none_or(|it| it.is_managed),
    };
    let before = known.map(entry_of).unwrap_or_default();
    let is_demoted = known.is_some_and(|it| it.is_superuser) && !user.is_superuser;
    if let Some(mut difference) = Difference::between("users", name, &before, &entry_of(&user)) {
        let change = Change::SetUser {
            name: name.to_owned(),
            user,
            expect: known.map_or(UserIs::New, |_| UserIs::NewOrKnown),
        };
        if is_demoted {
            let forbidden = Forbidden::by_demotion(plan, name, change.clone()).await?;
            difference.risk = forbidden.risk();
        }
        plan.add(difference, Step::Access(change));
    }
    Ok(())
}

/// The password hash and the SCRAM keys that the user is to have.
async fn credentials(
    state: &SharedState,
    known: Option<&User>,
    declared: &DeclaredUser,
) -> Result<(Option<PasswordHash>, Option<ScramVerifier>), ApiError> {
    if declared.no_password {
        check_passwordless(
            declared.password.is_some(),
            declared.superuser,
            declared.scram,
        )?;
        return Ok((None, None));
    }
    let Some(password) = declared.password.clone() else {
        let why = "missing field `password`; a user that only holds the limits for certificates needs `no_password = true`";
        return Err(ApiError::bad_request(&why));
    };
    // A new salt would close the user's connections.
    if let Some(known) = known
        && (known.scram.is_some() || !declared.scram)
        && has_password(state, known, password.clone()).await?
    {
        let scram = known.scram.clone().filter(|_| declared.scram);
        return Ok((known.password.clone(), scram));
    }
    if password == HIDDEN {
        return Err(missing_secret().field("password"));
    }
    let (hash, scram) = hashed(state, password, declared.scram).await?;
    Ok((Some(hash), scram))
}

async fn has_password(
    state: &SharedState,
    known: &User,
    password: String,
) -> Result<bool, ApiError> {
    let Some(hash) = known.password.clone() else {
        return Ok(false);
    };
    if password == HIDDEN {
        return Ok(true);
    }
    let _seat = state.hashing.acquire().await;
    let verify = move || hash.verify(password.as_bytes(), &mut HashMemory::default());
    let verified = magpie_task::spawn_blocking(verify).await;
    verified.map_err(|error| ApiError::unavailable(&error))
}

/// Returns at most one user more than the limit. It may visit a million, so it takes a thread.
async fn select(
    tables: &Snapshot,
    is_selected: impl Fn(&str, &User) -> bool + Send + 'static,
) -> Result<BTreeMap<String, Arc<User>>, ApiError> {
    let tables = tables.clone();
    let scan = magpie_task::spawn_blocking(move || {
        let users = tables
            .users()
            .filter(|(name, user)| is_selected(name, user));
        let users = users.map(|(name, user)| (name.clone(), Arc::clone(user)));
        users.take(SERVICE_USERS_MAX + 1).collect()
    });
    scan.await.map_err(|error| ApiError::unavailable(&error))
}

fn entry_of(user: &User) -> Value {
    json!({
        "password": user.password.as_ref().map(PasswordHash::as_str),
        "no_password": user.password.is_none(),
        "superuser": user.is_superuser,
        "scram": user.scram.is_some(),
        "limits": user.limits,
    })
}
