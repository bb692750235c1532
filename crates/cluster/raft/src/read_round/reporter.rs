//! One replica's answer in a read round. It uses none of openraft's metrics, which lag.

use std::sync::Arc;
use std::time::Duration;

use magpie_state::NodeId;
use openraft::{RaftState, ServerState};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::any_driver::Raft;
use crate::entry::{self, Types, Vote};
use crate::proto::VoteReport;
use crate::rollback::ReplicaGuard;
use crate::{commit_notices, wire};

/// The whole batch waits for a stalled group, so it is left out after this time.
const CORE_WITHIN: Duration = Duration::from_millis(100);

/// Reports a replica's vote, and a leader's commit index.
pub(crate) struct Reporter {
    node: NodeId,
    raft: Raft,
    guard: Arc<ReplicaGuard>,
    /// The highest read index that this node has given out.
    highest: watch::Sender<u64>,
    /// The last report as the leader.
    last: Mutex<VoteReport>,
}

impl Reporter {
    pub(crate) fn new(
        node: NodeId,
        raft: Raft,
        guard: Arc<ReplicaGuard>,
        highest: watch::Sender<u64>,
    ) -> Self {
        Self {
            node,
            raft,
            guard,
            highest,
            last: Mutex::default(),
        }
    }

    /// `None` if the replica abstains.
    pub(crate) async fn report(&self) -> Option<VoteReport> {
        let vote = self.guard.trusted_vote()?;
        if vote.leader_id.voted_for != self.node.0 {
            return Some(VoteReport {
                vote: Some(wire::vote(&vote)),
                ..VoteReport::default()
            });
        }
        if let Some(report) = self.unchanged(&vote) {
            return Some(report);
        }
        let report = tokio::time::timeout(CORE_WITHIN, self.ask_core());
        let report = report.await.ok()??;
        commit_notices::release(&self.highest, report.committed?);
        self.last.lock().clone_from(&report);
        Some(report)
    }

    /// `with_raft_state` would log an error whenever the caller has stopped waiting.
    async fn ask_core(&self) -> Option<VoteReport> {
        let (reply_to, reply) = oneshot::channel();
        let request = move |state: &RaftState<Types>| drop(reply_to.send(of_leader(state)));
        self.raft.external_request(request).await.ok()?;
        reply.await.ok()?
    }

    /// Spares an idle group its wake-up: without a new vote or entry, nothing can have committed,
    /// and the voters are the same.
    fn unchanged(&self, vote: &Vote) -> Option<VoteReport> {
        let last = self.last.lock();
        let is_idle = last.committed? == self.guard.store.last()?.index;
        (is_idle && last.vote == Some(wire::vote(vote))).then(|| last.clone())
    }
}

/// Runs in openraft's core task, so that all values are of the same moment.
fn of_leader(state: &RaftState<Types>) -> Option<VoteReport> {
    let vote = state.vote_ref();
    let committed = state.cluster_committed()?;
    // Before its first commit, a leader does not know how far its predecessors have committed.
    let is_established = state.server_state == ServerState::Leader
        && entry::term_of(committed) == vote.leader_id.term;
    let members = state.membership_state.effective();
    let is_settled = members.log_id().is_some_and(|it| it <= *committed)
        && members.membership().get_joint_config().len() == 1;
    (is_established && is_settled).then(|| VoteReport {
        vote: Some(wire::vote(vote)),
        committed: Some(committed.index),
        voters: members.voter_ids().collect(),
    })
}
