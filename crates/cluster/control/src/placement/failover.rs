//! Fast failover: starts an election at once when a leader's process has exited.
//!
//! An unresponsive leader may only be slow, so its followers normally wait for its lease and an election timeout. When the process has
//! exited, its host closes its connections and refuses new ones. A follower that sees both gives up the lease and asks for votes; the other
//! followers have seen the same.
//!
//! Safety does not depend on this detection: a leader that is still alive is replaced as in any election. A host that fails completely
//! refuses nothing, so the lease applies.

use std::collections::BTreeSet;
use std::time::Duration;

use magpie_raft::{RaftGroup, Registry};
use magpie_state::{NodeId, StateMachine};
use magpie_task::OpaqueArc;

use crate::this_node::ThisNode;

const LOG: &str = "magpie_cluster::control::failover";

/// The time for all connection attempts to one leader.
const DIAL_WITHIN: Duration = Duration::from_millis(500);
/// An exiting process may still accept or reset connections for a moment, so it is dialled several times with growing pauses.
const DIALS_MAX: u32 = 6;
const DIAL_PAUSE: Duration = Duration::from_millis(15);
/// Candidates start `TURN` apart, because the first may lack entries that another has. Each makes `LOOKS` attempts with growing pauses,
/// because the others may not have noticed the failure yet, or the vote may split.
const TURN: Duration = Duration::from_millis(50);
const LOOKS: u32 = 9;

/// Replaces leaders whose process has exited.
#[derive(Clone)]
pub(crate) struct Failover {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) registry: Registry,
}

impl Failover {
    /// Checks the leaders of the local groups whenever a leader's stream breaks, until the node stops.
    pub(crate) async fn run_failover(self) {
        let broken = self.registry.broken();
        loop {
            tokio::select! {
                () = self.node.stop.cancelled() => return,
                () = broken.notified() => {}
            }
            let within = self.node.config.for_round_trips(DIAL_WITHIN, 1);
            // A leader that is alive takes all attempts, and must not delay the failover of another.
            let checks = self.leaders_elsewhere().into_iter().map(async |leader| {
                if is_gone(within, || self.node.channels.is_refused(leader, within)).await {
                    tracing::info!(target: LOG, node = %leader, "a leader's process has exited, starting failover");
                    self.fail_over_groups(leader);
                }
            });
            futures::future::join_all(checks).await;
        }
    }

    /// The other nodes that lead a group with a local replica.
    fn leaders_elsewhere(&self) -> BTreeSet<NodeId> {
        let groups = &self.node.groups;
        let control = groups.control().and_then(|group| group.leader());
        let partitions = groups.partitions();
        let leaders = partitions.iter().filter_map(|(_, group)| group.leader());
        leaders
            .chain(control)
            .filter(|leader| *leader != self.node.id())
            .collect()
    }

    fn fail_over_groups(&self, gone: NodeId) {
        if let Some(control) = self.node.groups.control() {
            self.fail_over_group(control.clone(), gone);
        }
        for (_, group) in self.node.groups.partitions() {
            self.fail_over_group(group, gone);
        }
    }

    fn fail_over_group<M: StateMachine>(&self, group: RaftGroup<M>, gone: NodeId) {
        if group.leader() != Some(gone) {
            return;
        }
        let voters = group.members().voters;
        let others: Vec<NodeId> = voters.into_iter().filter(|node| *node != gone).collect();
        let Some(place) = others.iter().position(|node| *node == self.node.id()) else {
            // A learner cannot be a candidate.
            return;
        };
        // Rotates the first candidate by group, to spread the leaderships.
        let first = group.group().0 as usize % others.len();
        let turn = (others.len() + place - first) % others.len();
        let this = self.clone();
        magpie_task::spawn(async move {
            let all = u32::try_from(others.len()).unwrap_or(u32::MAX);
            let mut pause = TURN * u32::try_from(turn).unwrap_or(u32::MAX);
            if this.node.config.is_standby {
                // It would have to hand the group over again.
                pause += this.node.config.election_timeout;
            }
            let mut term = group.leadership().term;
            for look in 1..=LOOKS {
                // Repeated, because a message that the leader sent earlier may be processed only now and renew the lease.
                group.give_up_lease_of(gone).await;
                tokio::select! {
                    () = this.node.stop.cancelled() => return,
                    () = group.stopped() => return,
                    () = tokio::time::sleep(pause) => {}
                }
                pause = TURN * all * look;
                let now = group.leadership();
                let is_led = now.leader.is_some_and(|leader| leader != gone);
                // A new term means that another candidate is campaigning, which gets one more turn to win.
                if !is_led && now.term == std::mem::replace(&mut term, now.term) {
                    group.stand().await;
                }
            }
        });
    }
}

/// Whether one of several connection attempts is refused.
async fn is_gone<F: Future<Output = Option<bool>>>(
    within: Duration,
    is_refused: impl Fn() -> F,
) -> bool {
    let dials = async {
        for dial in 1..DIALS_MAX {
            if is_refused().await == Some(true) {
                return true;
            }
            tokio::time::sleep(DIAL_PAUSE * dial).await;
        }
        is_refused().await == Some(true)
    };
    tokio::time::timeout(within, dials).await == Ok(true)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_refusal_shows_an_exit_and_it_may_follow_a_reset() {
        let exiting = RefCell::new([Some(false), None, Some(true)].into_iter());
        assert!(is_gone(DIAL_WITHIN, || ready(exiting.borrow_mut().next().flatten())).await);
        assert!(!is_gone(DIAL_WITHIN, || ready(Some(false))).await);
        assert!(!is_gone(DIAL_WITHIN, || ready(None)).await);
        assert!(!is_gone(DIAL_WITHIN, pending).await);
    }
}
