//! Applies changes of users, ACL rules, bans and revoked tokens to the clients that are already
//! connected.
//!
//! One task per node follows the policy. It disconnects clients that are banned or whose user changed. It does not know their subscriptions: each
//! connection task rechecks its own.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use magpie_access::{Affected, Policy};
use magpie_audit::What;
use magpie_codec::Text;
use magpie_session::Eviction;
use magpie_state::ClientId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::auth::access::{Access, audit_reason};
use crate::handle::Handle;
use crate::mailbox::Wakes;
use crate::registry::Registry;

/// The number of revocations whose closed connections a node remembers.
const REMEMBERED_MAX: usize = 1024;
const LEFT_LOOK_EVERY: Duration = Duration::from_millis(10);

/// Counts the connections that recent revocations of tokens have closed. Following the policy, a
/// node may close them before the request for their number arrives.
#[derive(Default)]
pub(crate) struct RevokedConnections {
    /// The user, the revocation's `valid_from_s`, and the number; the oldest comes first.
    recent: Mutex<VecDeque<(Text, u64, usize)>>,
}

/// Follows the policy until the node stops. A connection that a pass misses checks the policy itself after it has entered the registry.
pub(crate) async fn run(
    access: Arc<Access>,
    registry: Arc<Registry>,
    mut changes: watch::Receiver<Arc<Policy>>,
    stop: CancellationToken,
) {
    let mut previous: Option<Arc<Policy>> = None;
    loop {
        let policy = Arc::clone(&changes.borrow_and_update());
        let revision = policy.rules_revision();
        access.note_rules(revision);
        let tables = policy.tables();
        let older = previous.replace(Arc::clone(&policy));
        let mut has_nameless = false;
        for user in older
            .iter()
            .flat_map(|it| tables.revoked_since(it.tables()))
        {
            match user {
                Some(user) => close_revoked(&access, &registry, user),
                None => has_nameless = true,
            }
        }
        if has_nameless {
            close_all_revoked(&access, &registry);
        }
        let older_tables = older.as_ref().map(|it| it.tables());
        let rules_changed = older
            .as_ref()
            .is_some_and(|it| it.rules_revision() != revision);
        let check = |handle: &Arc<Handle>, wakes: &mut Wakes| {
            check_connection(&access, &policy, rules_changed, handle, wakes);
        };
        // A backend changes users and bans for its own users, so those must not cost a pass over
        // all connections.
        match older_tables.and_then(|it| tables.affected_since(it)) {
            Some(affected) => {
                let mut wakes = Wakes::default();
                let handles = affected.into_iter().flat_map(|it| of(&registry, it));
                handles.for_each(|handle| check(&handle, &mut wakes));
            }
            None => registry.visit(check),
        }
        drop(older);
        tokio::select! {
            () = stop.cancelled() => return,
            changed = changes.changed() => if changed.is_err() {
                return;
            },
        }
    }
}

fn of(registry: &Registry, affected: Affected<'_>) -> Vec<Arc<Handle>> {
    match affected {
        Affected::Client(id) => Text::try_from(id)
            .map_or_else(|_| Vec::new(), |it| registry.of(&ClientId(it)).into_vec()),
        Affected::User(name) => registry.of_username(name),
    }
}

/// Closes a user's connections whose tokens are revoked, and returns their number since the last
/// request for it.
pub(crate) fn count_revoked(access: &Access, registry: &Registry, user: &str) -> usize {
    close_revoked(access, registry, user);
    let revocation = access.policy().tables().revocation(user);
    let mut closed = 0;
    access
        .revoked
        .recent
        .lock()
        .retain(|(of, valid_from_s, count)| {
            let is_of_user = of.as_str() == user;
            if is_of_user && revocation.is_some_and(|it| it.valid_from_s == *valid_from_s) {
                closed += count;
            }
            !is_of_user
        });
    closed
}

/// Resolves when the user's evicted connections have left the registry, after their last appends.
pub(crate) async fn await_evicted(registry: &Registry, user: &str) {
    let Ok(user) = Text::try_from(user) else {
        return;
    };
    while registry
        .of_user(&user)
        .iter()
        .any(|it| it.mailbox.is_evicted())
    {
        tokio::time::sleep(LEFT_LOOK_EVERY).await;
    }
}

/// The policy has only the digests of some names, so this takes a pass over all connections.
fn close_all_revoked(access: &Access, registry: &Registry) {
    let policy = access.policy();
    let now_ms = access.ban_time_ms();
    let mut users = Vec::new();
    registry.visit(|handle, _| {
        let revoked = handle
            .identity()
            .filter(|it| it.is_revoked(&policy, now_ms));
        users.extend(revoked.and_then(|it| it.subject.username.clone()));
    });
    for user in users {
        close_revoked(access, registry, &user);
    }
}

fn close_revoked(access: &Access, registry: &Registry, user: &str) {
    let policy = access.policy();
    let (Some(revocation), Ok(user)) = (policy.tables().revocation(user), Text::try_from(user))
    else {
        return;
    };
    let now_ms = access.ban_time_ms();
    let mut handles = registry.of_user(&user);
    // The lock keeps two callers from counting the same connection.
    let mut recent = access.revoked.recent.lock();
    handles.retain(|handle| {
        let identity = handle.identity();
        !handle.mailbox.is_evicted() && identity.is_some_and(|it| it.is_revoked(&policy, now_ms))
    });
    if handles.is_empty() {
        return;
    }
    for handle in &handles {
        let why = Eviction::TokenRevoked;
        magpie_failpoint::case!(
            "a token is revoked during its CONNECT",
            handle.epoch().is_none()
        );
        access.refused(What::Stay, audit_reason(why), handle, None);
        handle.mailbox.evict(why);
    }
    if recent.len() >= REMEMBERED_MAX {
        recent.pop_front();
    }
    recent.push_back((user, revocation.valid_from_s, handles.len()));
}

/// Evicts the connection if its client has lost access. Otherwise, after an ACL change, asks its task to recheck its subscriptions.
fn check_connection(
    access: &Access,
    policy: &Policy,
    rules_changed: bool,
    handle: &Handle,
    wakes: &mut Wakes,
) {
    let Some(identity) = handle.identity() else {
        return;
    };
    if let Some(why) = access.eviction_reason(policy, &identity, &handle.peer) {
        access.refused(What::Stay, audit_reason(why), handle, None);
        handle.mailbox.evict_among(wakes, why);
    } else if rules_changed && !identity.subject.is_superuser {
        handle.mailbox.post_rules_changed(wakes);
    }
}
