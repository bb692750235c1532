//! Applies changes of users, ACL rules and bans to the clients that are already connected.
//!
//! One task per node follows the policy. It disconnects clients that are banned or whose user changed. It does not know their subscriptions: each
//! connection task rechecks its own.

use std::sync::Arc;

use magpie_access::Policy;
use magpie_audit::What;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::auth::access::{Access, audit_reason};
use crate::handle::Handle;
use crate::mailbox::Wakes;
use crate::registry::Registry;

/// Follows the policy until the node stops. A connection that a pass misses checks the policy itself after it has entered the registry.
pub(crate) async fn run(
    access: Arc<Access>,
    registry: Arc<Registry>,
    mut changes: watch::Receiver<Arc<Policy>>,
    stop: CancellationToken,
) {
    let mut rules_revision = None;
    loop {
        let policy = Arc::clone(&changes.borrow_and_update());
        let revision = policy.rules_revision();
        access.note_rules(revision);
        let rules_changed = rules_revision.is_some_and(|seen| seen != revision);
        rules_revision = Some(revision);
        registry.visit(|handle, wakes| {
            check_connection(&access, &policy, rules_changed, handle, wakes)
        });
        tokio::select! {
            () = stop.cancelled() => return,
            changed = changes.changed() => if changed.is_err() {
                return;
            },
        }
    }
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
