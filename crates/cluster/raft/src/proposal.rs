//! The outcome of a proposal: the callback that openraft completes, and the errors that a proposer sees.
//!
//! The errors distinguish "certainly not proposed" from "unknown". The broker may reject a PUBLISH only in the first case.

use magpie_state::NodeId;
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;

use super::entry::{Reply, Types};

/// Why a proposal returned no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node is not the leader, is transferring leadership, or has not heard from a quorum within its lease. The last also happens
    /// right after an election. The command was not proposed, so a retry here or elsewhere is safe.
    #[error("not the leader of the group")]
    NotLeader {
        /// The leader, if one is known.
        leader: Option<NodeId>,
    },
    /// The command may have been proposed, and may be committed now or later.
    #[error("the command may or may not be committed")]
    Unknown,
    /// The group is stopped. The command was not proposed.
    #[error("the group is stopped")]
    Stopped,
    /// The command needs a newer data format than the cluster has, as far as this node knows. It was not proposed.
    #[error("the command needs data format {0}")]
    TooNew(magpie_state::Version),
    /// The command exceeds [`RaftGroup::command_bytes_max`](crate::RaftGroup::command_bytes_max). It was not proposed.
    #[error("a command of {bytes} bytes is too long")]
    TooLong {
        /// The length of the command.
        bytes: usize,
    },
}

/// The responder that openraft completes with a proposal's result. It calls its function exactly once: with `None` if it is dropped without
/// a result.
pub(super) struct Completion<T> {
    done: Option<Box<dyn FnOnce(Option<T>) + Send>>,
}

impl<T> Completion<T> {
    pub(super) fn new(done: impl FnOnce(Option<T>) + Send + 'static) -> Self {
        Self {
            done: Some(Box::new(done)),
        }
    }
}

impl<T> Drop for Completion<T> {
    fn drop(&mut self) {
        if let Some(done) = self.done.take() {
            done(None);
        }
    }
}

impl<T> openraft::raft::responder::Responder<Types, T> for Completion<T>
where
    T: openraft::OptionalSend + 'static,
{
    fn on_complete(mut self, result: T) {
        if let Some(done) = self.done.take() {
            done(Some(result));
        }
    }
}

/// Converts openraft's result into the entry's index and the state machine's answer, or a [`ProposeError`].
pub(super) fn outcome<A: 'static>(
    result: Option<ClientWriteResult<Types>>,
) -> Result<(u64, A), ProposeError> {
    match result {
        Some(Ok(response)) => {
            let index = response.log_id.index;
            let reply: Reply = response.data;
            reply
                .into_answer()
                .map(|answer| (index, answer))
                .ok_or(ProposeError::Unknown)
        }
        // The command was rejected before it became an entry. An entry that is truncated later is reported as `LogEntryDiscarded` instead.
        Some(Err(ClientWriteError::ForwardToLeader(forward))) => Err(ProposeError::NotLeader {
            leader: forward.leader_id.map(NodeId),
        }),
        Some(Err(_)) | None => Err(ProposeError::Unknown),
    }
}
