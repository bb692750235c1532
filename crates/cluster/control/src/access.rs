//! Replicates changes to users, ACL rules and bans, and compiles them into the policy that this node enforces.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use magpie_access::{Change, Changed, Effect, Policy, Rule};
use magpie_partitions::Error;
use magpie_state::control::{ControlAnswer, ControlCommand};
use magpie_task::{Live, OpaqueArc};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::budget::Budget;
use crate::group::ControlGroup;
use crate::group::currency::Currency;
use crate::members::Members;
use crate::this_node::ThisNode;

/// A confirmation may wait for an earlier one. Each takes up to three round trips, and a commit two.
const COMMITS_PER_CONFIRMATION: u32 = 3;
/// How often the leader looks for revocations that have ended, or that lie in the future.
const TIDY_EVERY: Duration = Duration::from_secs(5);
/// The pause between the changes that end many revocations.
const TIDY_PAUSE: Duration = Duration::from_millis(100);

/// Users, ACL rules and bans. Cheap to clone.
#[derive(Clone)]
pub struct Access {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) control: ControlGroup,
    pub(crate) members: Members,
    pub(crate) budget: Budget,
    /// The policy compiled from the locally applied tables.
    pub(crate) policy: watch::Sender<Arc<Policy>>,
    pub(crate) currency: Currency,
    /// See [`token_validity_s`](Self::token_validity_s).
    pub(crate) token_validity: Arc<Live<Option<Duration>>>,
    /// Whether the locally applied state contains this node, so that the policy is no older than its join.
    pub(crate) is_policy_known: Arc<AtomicBool>,
    /// Whether the locally applied state contains this incarnation, so that the policy is no older than this start.
    pub(crate) is_policy_current: Arc<AtomicBool>,
}

impl Access {
    pub(crate) fn new(members: &Members, budget: &Budget) -> Self {
        Self {
            node: members.node.clone(),
            control: members.control.clone(),
            members: members.clone(),
            budget: budget.clone(),
            policy: watch::Sender::default(),
            currency: Currency::default(),
            token_validity: Arc::default(),
            is_policy_known: Arc::default(),
            is_policy_current: Arc::default(),
        }
    }

    /// The time by which bans end, in Unix milliseconds.
    pub fn ban_time_ms(&self) -> u64 {
        self.node.groups.clock().earlier().ms()
    }

    /// Resolves when [`policy`](Self::policy) has every change that was committed more than `age_max` before this call. It asks the control group at
    /// most once per `age_max`, and does not resolve without a quorum.
    pub fn confirm_policy(&self, age_max: Duration) -> BoxFuture<'_, ()> {
        let now = Instant::now();
        self.confirm_policy_as_of(now.checked_sub(age_max).unwrap_or(now))
    }

    /// Resolves when [`policy`](Self::policy) has every change that was committed before `time`,
    /// which must not be in the future. The confirmation continues if the caller times out.
    pub fn confirm_policy_as_of(&self, time: Instant) -> BoxFuture<'_, ()> {
        Box::pin(self.currency.reach(time))
    }

    /// About how long a confirmation can take on idle nodes, by the measured round trips.
    pub fn confirmation_latency(&self) -> Duration {
        self.members.idle_commit_time() * COMMITS_PER_CONFIRMATION
    }

    /// Serves the confirmations, until the node stops.
    pub(crate) async fn keep_confirming(self) {
        let confirming = self.currency.run(|| self.control.until_current());
        self.node.stop.run_until_cancelled(confirming).await;
    }

    /// No node serves clients with a policy that is older than this.
    pub fn policy_age_max(&self) -> Duration {
        self.node.config.lease()
    }

    /// For how many seconds after its `iat` a token can be accepted. `None` if there is no limit,
    /// and until this node has the cluster's settings.
    pub fn token_validity_s(&self) -> Option<u64> {
        let validity = *self.token_validity.get();
        validity.map(|it| it.as_secs() + u64::from(it.subsec_nanos() > 0))
    }

    /// Sets the [validity](Self::token_validity_s), after which open-ended revocations end.
    pub fn set_token_validity(&self, validity: Option<Duration>) {
        self.token_validity.set(validity);
    }

    /// Tidies the revocations of tokens whenever this node leads, until it stops.
    pub(crate) async fn keep_revocations_tidy(self) {
        let tidying = async {
            loop {
                magpie_task::tick(TIDY_EVERY).await;
                // If a change fails, the next round derives it again.
                while let Some(change) = self.tidying()
                    && self.change(change).await.is_ok()
                {
                    tokio::time::sleep(TIDY_PAUSE).await;
                }
            }
        };
        self.node.stop.run_until_cancelled(tidying).await;
    }

    fn tidying(&self) -> Option<Change> {
        let clock = self.node.groups.clock();
        if !self.node.groups.control()?.is_leader() || !clock.is_agreed() {
            return None;
        }
        let validity_s = self.token_validity_s();
        self.control.state(|state| {
            // The clock is read last, so no revocation of this state is newer than the readings.
            let earlier_ms = clock.earlier().ms();
            let later_ms = clock.later_ms();
            let tables = state.access();
            tables.revocation_upkeep(earlier_ms, later_ms, validity_s)
        })
    }

    /// Watches the newest locally applied policy.
    pub fn policy(&self) -> watch::Receiver<Arc<Policy>> {
        self.policy.subscribe()
    }

    /// Changes users, ACL rules or bans in the whole cluster. When this returns, the change is committed and, unless the local replica lags
    /// far behind, in effect on this node. Other nodes follow within a heartbeat.
    ///
    /// # Errors
    /// [`Error::Refused`] with the reason; [`Error::TooNew`], [`Error::NotProposed`], [`Error::Unknown`] (safe to retry), [`Error::Stopping`].
    pub fn change(&self, change: Change) -> BoxFuture<'_, Result<Changed, Error>> {
        Box::pin(async move {
            if self.budget.is_control_full() && self.adds_rows(&change) {
                self.budget.note_refusal();
                let why = if matches!(change, Change::RevokeTokens { .. }) {
                    "the nodes have no memory for further revocations: set or lower auth.jwt_lifetime_max, or raise memory_max"
                } else {
                    "the nodes have no memory for further users or ACL rules: remove data, or raise memory_max"
                };
                return Err(Error::Refused(why.to_owned()));
            }
            let (index, answer) = self.control.propose(ControlCommand::Access(change)).await?;
            // The change is committed, so a slow local apply is not an error.
            let within = self.node.config.publish_deadline;
            let _ = tokio::time::timeout(within, self.control.wait_applied(index)).await;
            match answer {
                ControlAnswer::Access(changed) => Ok(changed),
                ControlAnswer::Refused(why) => Err(Error::Refused(why)),
                answer => Err(Error::Refused(format!("{answer:?}"))),
            }
        })
    }

    /// Whether the ceiling of memory applies to a change. Bans, rules that deny, and the
    /// [first](magpie_access::REVOCATIONS_ASSURED) revocations must always work.
    fn adds_rows(&self, change: &Change) -> bool {
        let allows = |rule: &Rule| rule.effect == Effect::Allow;
        match change {
            Change::SetUser { name, .. } => self
                .control
                .state(|it| it.access().snapshot().user(name).is_none()),
            Change::RevokeTokens { .. } => self
                .control
                .state(|it| it.access().snapshot().exceeds_assured_revocations(change)),
            Change::AddRule { rule } => allows(rule),
            Change::AddRules { rules } => rules.iter().any(allows),
            _ => false,
        }
    }

    /// Recompiles the policy if the tables have changed. This runs on a blocking thread, so only callers that wait for the change are
    /// delayed.
    pub(crate) async fn follow_policy(&self) {
        let known = Arc::clone(&self.policy.borrow());
        let here = self.node.local();
        let (recorded, tables) = self.control.state(|state| {
            let tables = state.access();
            let member = state.members().get(&here.node);
            (
                member.map(|member| member.incarnation),
                (tables.revision() != known.revision()).then(|| tables.snapshot()),
            )
        });
        if let Some(tables) = tables {
            let compiled = magpie_task::spawn_blocking(move || known.followed_by(tables));
            // It fails only when the runtime is going down.
            let Ok(policy) = compiled.await else { return };
            self.policy.send_replace(Arc::new(policy));
        }
        if recorded.is_some() {
            self.is_policy_known.store(true, Ordering::Release);
        }
        if recorded == Some(here.incarnation) {
            self.is_policy_current.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the policy includes everything committed before this node joined. A new node learns of its cluster before it has copied that.
    pub fn is_policy_known(&self) -> bool {
        self.is_policy_known.load(Ordering::Acquire)
    }

    /// Whether the policy includes everything committed before this start. Until then no client may connect, because a node without the ACL
    /// rules would allow everything.
    pub fn is_policy_current(&self) -> bool {
        self.is_policy_current.load(Ordering::Relaxed)
    }
}
