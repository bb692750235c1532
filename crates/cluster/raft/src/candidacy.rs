//! Keeps a replica from electing itself on the basis of an outdated membership.
//!
//! A node whose replica was removed and later placed again replays the group's history. That may include the time in which it was the only
//! voter, as in a restored cluster or one that has grown from a single node. openraft elects an only voter at once and without asking
//! anybody, so the group would have two leaders.

use std::sync::Arc;

use openraft::RaftState;
use parking_lot::Mutex;

use super::any_driver::Raft;
use super::entry::{Entry, Membership, Payload, Types};

/// Decides whether a replica may start elections.
pub(super) struct Candidacy {
    raft: Raft,
    node: u64,
    /// While elections are off, the log index that the replica must have before they can be turned on.
    suspended: Mutex<Option<u64>>,
}

impl Candidacy {
    /// `raft` must have been started with elections off. They stay off until the first review.
    pub(super) fn new(raft: Raft, node: u64) -> Arc<Self> {
        let suspended = Mutex::new(Some(0));
        Arc::new(Self {
            raft,
            node,
            suspended,
        })
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.suspended.lock().is_some()
    }

    /// Call this before openraft gets a leader's entries.
    pub(super) fn receive_entries(&self, entries: &[Entry]) {
        for entry in entries {
            if let Payload::Membership(membership) = &entry.payload {
                self.receive(entry.log_id.index, membership);
            }
        }
    }

    /// Call this before openraft gets the membership that a leader had at `index`.
    pub(super) fn receive(&self, index: u64, membership: &Membership) {
        if membership.voter_ids().eq([self.node]) {
            let mut suspended = self.suspended.lock();
            *suspended = suspended.max(Some(index));
            self.raft.runtime_config().elect(false);
        }
    }

    /// Turns elections on in the background, if they are off and the membership is not outdated. Call it periodically.
    pub(super) fn review(self: &Arc<Self>) {
        let Some(index) = *self.suspended.lock() else {
            return;
        };
        let (this, node) = (Arc::clone(self), self.node);
        magpie_task::spawn(async move {
            let is_current = this.raft.with_raft_state(move |state| {
                let last = state.log_ids.last().map_or(0, |it| it.index);
                last >= index && !is_outdated(state, node)
            });
            let is_current = is_current.await == Ok(true);
            let mut suspended = this.suspended.lock();
            if suspended.take_if(|it| is_current && *it == index).is_some() {
                this.raft.runtime_config().elect(true);
            }
        });
    }
}

/// Whether the node is the only voter, although another one leads and the log has no entry of that leader yet.
fn is_outdated(state: &RaftState<Types>, node: u64) -> bool {
    let (vote, last) = (state.vote_ref(), state.log_ids.last());
    state.membership_state.effective().voter_ids().eq([node])
        && vote.committed
        && vote.leader_id.voted_for != node
        && last.is_none_or(|it| it.leader_id.term < vote.leader_id.term)
}
