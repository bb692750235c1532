//! Replaces a password hash imported from another broker with our own kind, when its user logs in with the password.

use std::sync::Arc;

use magpie_access::{Change, Policy};
use magpie_auth::{By, Identity, Request};
use tracing::debug;

use crate::auth::access::Access;
use crate::task;

/// Call after a successful login. The rehash runs in the background; if it is skipped or fails, the next login tries again.
pub(crate) fn upgrade_hash(
    access: &Arc<Access>,

    policy: &Policy,
    request: &Request,
    identity: &Identity,
) {
    if identity.by != By::Users {
        return;
    }
    let name = identity.subject.username.as_deref().unwrap_or_default();
    let was = policy.user(name).and_then(|user| user.password.as_ref());
    let was = was.filter(|hash| hash.is_foreign());
    let (Some(was), Some(presented)) = (was.cloned(), request.password.clone()) else {
        return;
    };
    // Only one rehash runs at a time: after an import all users log in at once, and logins have priority.
    let Ok(turn) = Arc::clone(&access.rehashing).try_acquire_owned() else {
        return;
    };
    let (access, name) = (Arc::clone(access), name.to_owned());
    task::spawn(async move {
        let _turn = turn;
        let Some(password) = access.authenticator.renewed(&name, &was, &presented).await else {
            return;
        };
        let change = Change::RenewPassword {
            name,
            was,
            password,
        };
        if let Err(error) = access.cluster.access.change(change).await {
            debug!(%error, "password rehash failed, retrying at the next login");
        }
    });
}
