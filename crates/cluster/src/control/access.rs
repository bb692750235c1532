//! Replicates changes to users, ACL rules and bans, and compiles them into the policy that this node enforces.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use magpie_access::{Change, Changed, Policy};
use magpie_state::control::{ControlAnswer, ControlCommand};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::ControlPlane;
use crate::Error;

/// How recently the local policy was known to be current.
#[derive(Default)]
pub(super) struct Confirmation {
    /// The policy has every change that was committed before this time.
    as_of: Mutex<Option<Instant>>,
    /// Held while a read index is requested and applied, so that concurrent callers share the result.
    round: tokio::sync::Mutex<()>,
}

impl ControlPlane {
    /// Resolves when the local policy has every change that was committed more than `age_max` before this call.
    pub(crate) async fn confirm_policy(&self, age_max: Duration) {
        let Confirmation { as_of, round } = &self.inner.policy_confirmation;
        let called = Instant::now();
        let is_confirmed = || as_of.lock().is_some_and(|at| at + age_max >= called);
        if is_confirmed() {
            return;
        }
        let _round = round.lock().await;
        if !is_confirmed() {
            let began = Instant::now();
            self.wait_applied(self.read_index().await).await;
            *as_of.lock() = Some(began);
        }
    }

    /// Watches the newest locally applied policy.
    pub(crate) fn policy(&self) -> watch::Receiver<Arc<Policy>> {
        self.inner.policy.subscribe()
    }

    /// Commits a change, and waits until it is applied locally.
    pub(crate) async fn change_access(&self, change: Change) -> Result<Changed, Error> {
        let (index, answer) = self.propose(ControlCommand::Access(change)).await?;
        // The change is committed, so a slow local apply is not an error.
        let within = self.inner.config.publish_deadline;
        let _ = tokio::time::timeout(within, self.wait_applied(index)).await;
        match answer {
            ControlAnswer::Access(changed) => Ok(changed),
            ControlAnswer::Refused(why) => Err(Error::Refused(why)),
            answer => Err(Error::Refused(format!("{answer:?}"))),
        }
    }

    /// Recompiles the policy if the tables have changed. This runs on a blocking thread, so only callers that wait for the change are
    /// delayed.
    pub(super) async fn follow_policy(&self) {
        let known = Arc::clone(&self.inner.policy.borrow());
        let here = self.local();
        let (is_recorded, tables) = self.state(|state| {
            let tables = state.access();
            let recorded = state.members().get(&here.node);
            (
                recorded.is_some_and(|member| member.incarnation == here.incarnation),
                (tables.revision() != known.revision()).then(|| tables.snapshot()),
            )
        });
        if let Some(tables) = tables {
            let compiled = magpie_task::spawn_blocking(move || known.followed_by(tables));
            // It fails only when the runtime is going down.
            let Ok(policy) = compiled.await else { return };
            self.inner.policy.send_replace(Arc::new(policy));
        }
        if is_recorded {
            self.inner.is_policy_current.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the policy includes everything committed before this start. Until then no client may connect, because a node without the ACL
    /// rules would allow everything.
    pub(super) fn is_policy_current(&self) -> bool {
        self.inner.is_policy_current.load(Ordering::Relaxed)
    }
}
