//! Membership changes, elections and leadership transfer of one group.
//!
//! This module only carries out changes. `control` decides which nodes should be members and which should lead.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use magpie_state::{NodeId, StateMachine};
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, InitializeError, RaftError};
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use tracing::Instrument as _;

use super::entry::{self, Membership, Vote};
use super::group::RaftGroup;
use super::{LogRange, RawAccess, read_log};

/// The members of a group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    /// The voting members. During joint consensus, the union of the old and the new set.
    pub voters: BTreeSet<NodeId>,
    /// The members that replicate the log without voting.
    pub learners: BTreeSet<NodeId>,
    /// Whether the group is in joint consensus, which needs a majority of both the old and the new voters.
    pub is_joint: bool,
    /// The old and the new voters during joint consensus.
    pub joint: Option<[BTreeSet<NodeId>; 2]>,
    /// Index of the entry that set this membership; 0 if the group was never initialized.
    pub index: u64,
}

impl Members {
    pub(super) fn new(membership: &Membership, index: Option<u64>) -> Self {
        let sets = membership.get_joint_config().iter();
        let sets = sets.map(|set| set.iter().copied().map(NodeId).collect::<BTreeSet<_>>());
        Self {
            voters: membership.voter_ids().map(NodeId).collect(),
            learners: membership.non_write_voter_ids().map(NodeId).collect(),
            is_joint: membership.get_joint_config().len() > 1,
            joint: Vec::from_iter(sets).try_into().ok(),
            index: index.unwrap_or(0),
        }
    }

    /// Voters and learners.
    pub fn all(&self) -> impl Iterator<Item = NodeId> {
        self.voters.union(&self.learners).copied()
    }

    /// How many of the voters that `count` the group can lose and still commit; `None` if they are
    /// no majority.
    pub fn spare_voters(&self, counts: impl Fn(NodeId) -> bool) -> Option<u32> {
        let spare = |voters: &BTreeSet<NodeId>| {
            let counted = voters.iter().filter(|node| counts(**node)).count();
            u32::try_from(counted.checked_sub(voters.len() / 2 + 1)?).ok()
        };
        match &self.joint {
            Some([old, new]) => spare(old).min(spare(new)),
            None => spare(&self.voters),
        }
    }
}

/// Why a membership change or leadership transfer failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembersError {
    /// This node is not the leader.
    #[error("this node is not the leader of the group")]
    NotLeader {
        /// The leader, if one is known.
        leader: Option<NodeId>,
    },
    /// Another change is in progress, or the leader has not yet committed an entry in its term. Retry later.
    #[error("another membership change is in progress")]
    InProgress,
    /// The change is invalid, or the transfer did not complete. Contains the reason.
    #[error("{0}")]
    Refused(String),
    /// The change may have been committed, in whole or in part. Check [`RaftGroup::members`].
    #[error("the outcome of the membership change is unknown")]
    Unknown,
    /// The group is stopped.
    #[error("the group is stopped")]
    Stopped,
}

impl<M: StateMachine> RaftGroup<M> {
    /// The effective membership, which may not be committed yet.
    pub fn members(&self) -> Members {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let stored = &metrics.membership_config;
        let index = stored.log_id().as_ref().map(|id| id.index);
        Members::new(stored.membership(), index)
    }

    /// Whether no other node is a member. Unlike [`members`](Self::members), it is accurate right after the start.
    pub async fn is_alone(&self) -> bool {
        let count = self
            .inner
            .raft
            .with_raft_state(|state| state.membership_state.effective().nodes().count());
        matches!(count.await, Ok(1))
    }

    /// Reads the commands that follow the applied ones, up to about `bytes_max` bytes. Only a replica that [is alone](Self::is_alone) is
    /// certain to commit them.
    ///
    /// # Errors
    /// The log cannot read an entry.
    pub async fn read_unapplied(&self, _: RawAccess, bytes_max: usize) -> io::Result<LogRange> {
        let range = self.applied() + 1..self.log_range().end;
        let last = range.end.saturating_sub(1);
        read_log::read(&self.inner.store, range, last, 0..0, bytes_max).await
    }

    /// Bootstraps the group with these voters. Only one node may ever do so for a group. It has no effect on a replica that is already
    /// initialized.
    ///
    /// # Errors
    /// [`MembersError::Refused`] if this node is not among the voters; [`MembersError::Stopped`].
    pub async fn initialize(&self, voters: &BTreeSet<NodeId>) -> Result<(), MembersError> {
        let members: BTreeMap<u64, ()> = voters.iter().map(|node| (node.0, ())).collect();
        match self.inner.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(RaftError::APIError(error)) => Err(MembersError::Refused(error.to_string())),
            Err(RaftError::Fatal(_)) => Err(MembersError::Stopped),
        }
    }

    /// Adds a learner, unless `node` is already a member. Only the leader can do so. Returns when the change is committed, which may be
    /// before the learner has caught up (see [`metrics`](Self::metrics)).
    ///
    /// # Errors
    /// See [`MembersError`].
    pub async fn add_learner(&self, node: NodeId) -> Result<(), MembersError> {
        if self.members().all().any(|member| member == node) {
            return Ok(());
        }
        let change = ChangeMembers::AddNodes(BTreeMap::from([(node.0, ())]));
        self.change(change, true).await
    }

    /// Changes the membership to these voters and learners, with joint consensus if the voters change. Only the leader can do so. New
    /// voters should have caught up as learners, or commits may stall until they have.
    ///
    /// # Errors
    /// See [`MembersError`]. The change may take several entries, some of which may be committed; calling it again continues from there.
    pub async fn change_members(
        &self,
        voters: &BTreeSet<NodeId>,
        learners: &BTreeSet<NodeId>,
    ) -> Result<(), MembersError> {
        let ids = |nodes: &BTreeSet<NodeId>| nodes.iter().map(|node| node.0).collect();
        let wanted: BTreeSet<NodeId> = voters.union(learners).copied().collect();
        let now: BTreeSet<NodeId> = self.members().all().collect();
        for node in wanted.difference(&now) {
            self.add_learner(*node).await?;
        }
        let members = self.members();
        if members.voters != *voters || members.is_joint {
            let change = ChangeMembers::ReplaceAllVoters(ids(voters));
            self.change(change, true).await?;
        }
        let now: BTreeSet<NodeId> = self.members().all().collect();
        let gone: BTreeSet<NodeId> = now.difference(&wanted).copied().collect();
        if !gone.is_empty() {
            self.change(ChangeMembers::RemoveNodes(ids(&gone)), false)
                .await?;
        }
        Ok(())
    }

    async fn change(
        &self,
        change: ChangeMembers<u64, ()>,
        retain: bool,
    ) -> Result<(), MembersError> {
        match self.inner.raft.change_membership(change, retain).await {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(error)) => Err(match error {
                ClientWriteError::ForwardToLeader(forward) => MembersError::NotLeader {
                    leader: forward.leader_id.map(NodeId),
                },
                ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_)
                    | ChangeMembershipError::UncommittedLeaderLog(_),
                ) => MembersError::InProgress,
                ClientWriteError::ChangeMembershipError(error) => {
                    MembersError::Refused(error.to_string())
                }
                _ => MembersError::Unknown,
            }),
            Err(RaftError::Fatal(_)) => Err(MembersError::Stopped),
        }
    }

    /// Ends the lease of the leader `gone`, whose process is known to have exited. This follower can then vote or start an election without
    /// waiting for the lease to expire. It has no effect if the node has since voted for another leader.
    pub async fn give_up_lease_of(&self, gone: NodeId) {
        // A follower's only reaction to a transfer to another node is to end the lease.
        self.assume_transfer(gone, gone).await;
    }

    /// Starts an election that overrides the lease of `leader`, as if that had handed over to this
    /// voter. It is an ordinary election otherwise, which a follower with a short log loses.
    pub async fn take_over_from(&self, leader: NodeId) {
        if !self.inner.candidacy.is_suspended() {
            self.assume_transfer(leader, self.inner.node).await;
        }
    }

    async fn assume_transfer(&self, from: NodeId, to: NodeId) {
        let vote = self.inner.raft.metrics().borrow_watched().vote;
        if vote.leader_id.voted_for != from.0 {
            return;
        }
        let transfer = TransferLeaderRequest::new(vote, to.0, None);
        // An error means that the group is stopped.
        let _ = self.inner.raft.handle_transfer_leader(transfer).await;
    }

    /// Starts a pre-vote, and an election if that succeeds. This node must be a voter.
    pub async fn stand(&self) {
        if !self.inner.candidacy.is_suspended() {
            // An error means that the group is stopped.
            let _ = self.inner.raft.trigger().elect(true).await;
        }
    }

    /// Transfers leadership to `to`, a voter that has caught up, and waits until the leader of a later term is known. Proposals are
    /// rejected meanwhile.
    ///
    /// # Errors
    /// [`MembersError::NotLeader`]; [`MembersError::Refused`] if no other node has taken over after `within`, or after an election
    /// timeout if that is shorter. This node then starts an election, so that the group stays available, and waits up to `within` again for
    /// the result.
    pub async fn transfer_leader(&self, to: NodeId, within: Duration) -> Result<(), MembersError> {
        let before = self.leadership();
        if before.leader == Some(to) {
            return Ok(());
        }
        if !before.is_here {
            return Err(MembersError::NotLeader {
                leader: before.leader,
            });
        }
        // Use a separate task, so that a failed transfer is cleaned up even if the caller stops waiting.
        let group = self.clone();
        let transfer = async move {
            let requested = group.inner.raft.trigger().transfer_leader(to.0).await;
            requested.map_err(|_| MembersError::Stopped)?;
            if !group.has_leader_after(before.term, within).await? {
                group.end_transfer(before.term, to).await;
                group.has_leader_after(before.term, within).await?;
            } else if !group.is_leader() {
                // Otherwise openraft has given up before `within`, and this node was elected again.
                return Ok(());
            }
            Err(MembersError::Refused(format!(
                "the leadership transfer to node {to} timed out"
            )))
        };
        let transfer = magpie_task::spawn(transfer.instrument(self.inner.span.clone()));
        transfer.await.unwrap_or(Err(MembersError::Stopped))
    }

    /// Waits up to `within` for the leader of a term after `term`, and returns whether one became known.
    async fn has_leader_after(&self, term: u64, within: Duration) -> Result<bool, MembersError> {
        let mut leadership = self.watch_leadership();
        let changed = leadership.wait_for(|now| now.term > term && now.leader.is_some());
        match tokio::time::timeout(within, changed).await {
            Ok(Ok(_)) => Ok(true),
            Ok(Err(_)) => Err(MembersError::Stopped),
            Err(_) => Ok(false),
        }
    }

    /// Ends this node's leadership of `term` after a failed transfer, and starts an election.
    ///
    /// openraft would reject proposals for a whole election timeout, which may be longer than the caller allows (ADR 2). Until then it steps
    /// down only for a higher vote, so this node votes for `to` in the next term. That is safe: the vote counts only if `to` requests it, and
    /// openraft compares the logs then.
    async fn end_transfer(&self, term: u64, to: NodeId) {
        let request = VoteRequest {
            vote: Vote::new(term.saturating_add(1), to.0),
            last_log_id: Some(entry::log_id(term, u64::MAX)),
            leadership_transfer_from: Some(Vote::new_committed(term, self.inner.node.0)),
        };
        // An error means that the group is stopped.
        let _ = self.inner.raft.vote(request).await;
        self.stand().await;
    }
}
