//! Draining: the node refuses new clients and transfers its leaderships, so that stopping it interrupts no client of another node.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use magpie_partitions::Readiness;
use magpie_raft::RaftGroup;
use magpie_state::StateMachine;

use super::Health;
use magpie_task::Backoff;

const LOG: &str = "magpie_cluster::control::operations";

impl Health {
    /// Transfers Raft leaderships to other nodes, so that stopping this node interrupts no client. Takes at most `deadline`.
    pub fn hand_over(&self, deadline: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.is_draining.store(true, Ordering::Relaxed);
            self.is_returning.store(false, Ordering::Relaxed);
            if !self.is_out() {
                self.set_readiness(Readiness::NotReady(super::DRAINING.into()));
            }
            let partitions = self.node.groups.partitions();
            let moves = || {
                futures::future::join_all(partitions.iter().map(|(_, group)| self.give_away(group)))
            };
            let all = async {
                moves().await;
                if let Some(control) = self.node.groups.control() {
                    self.give_away(control).await;
                }
                // An election that had begun before the drain may have been won meanwhile.
                moves().await;
            };
            if tokio::time::timeout(deadline, all).await.is_err() {
                tracing::info!(target: LOG, "not all leaderships were handed over in time");
            }
        })
    }

    /// Undoes [`hand_over`](Self::hand_over). The leaders learn of it with their next ping, and return the partitions that prefer this node.
    pub fn undrain(&self) {
        self.is_draining.store(false, Ordering::Relaxed);
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed) || self.node.config.is_standby
    }

    pub(crate) fn is_returning(&self) -> bool {
        self.is_returning.load(Ordering::Relaxed)
    }

    /// The last leader of a partition without a majority has no successor.
    pub(super) fn must_give_away<M: StateMachine>(&self, group: &RaftGroup<M>) -> bool {
        group.is_leader() && !self.node.leaders.outages.contains_group(group.group())
    }

    pub(super) async fn give_away<M: StateMachine>(&self, group: &RaftGroup<M>) {
        while self.must_give_away(group) {
            let members = group.members();
            let metrics = group.metrics();
            let mut others = members
                .voters
                .iter()
                .filter(|node| **node != self.node.id());
            if members.voters.len() < 2 {
                return;
            }
            if let Some(heir) = others.find(|node| self.members.can_take(&metrics, **node)) {
                let within = self.node.config.election_timeout;
                if let Err(error) = group.transfer_leader(*heir, within).await {
                    tracing::debug!(target: LOG, group = %group.group(), %error, "leadership not handed over");
                }
            }
            if group.is_leader() {
                Backoff::Prompt.pause().await;
            }
        }
    }
}
