//! Linearizable reads with Raft's ReadIndex protocol, batched.
//!
//! In each round, a quorum confirms that this node is still the leader, by replying to heartbeats sent after the round began. Requests that
//! arrive during a round share the next one, so every result comes from a round that began after its request. Safety depends on no clock or
//! lease, so it also holds for a leader whose process was paused.

use std::time::Duration;

use magpie_state::NodeId;
use openraft::LinearizerOption;
use openraft::errors::{LinearizableReadError, RaftError};
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{Instrument as _, Span};

use super::any_driver::Raft;
use super::commit_notices;

/// The capacity of the request queue. Further callers wait to enter it.
const WAITING_MAX: usize = 4096;

/// Why a read index request, or a wait for the applied state, failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This node is not the leader.
    #[error("not the leader of the group")]
    NotLeader {
        /// The leader, if one is known.
        leader: Option<NodeId>,
    },
    /// No quorum confirmed the leadership in time.
    #[error("no quorum of the group responded")]
    NoQuorum,
    /// The group is stopped.
    #[error("the group is stopped")]
    Stopped,
}

type Answer = oneshot::Sender<Result<u64, ReadError>>;

/// The queue of a group's read index requests. After the group has stopped, requests fail with [`ReadError::Stopped`].
#[derive(Clone)]
pub(super) struct ReadQueue {
    waiting: mpsc::Sender<Answer>,
}

impl ReadQueue {
    /// Starts the task that runs the rounds; it ends when the queue is dropped. `highest` gets the read indexes.
    pub(super) fn start(
        raft: Raft,
        within: Duration,
        highest: watch::Sender<u64>,
        span: Span,
    ) -> Self {
        let (waiting, requests) = mpsc::channel(WAITING_MAX);
        magpie_task::spawn(run(raft, within, highest, requests).instrument(span));
        Self { waiting }
    }

    pub(super) async fn read_index(&self) -> Result<u64, ReadError> {
        let (answer, answered) = oneshot::channel();
        self.waiting
            .send(answer)
            .await
            .map_err(|_| ReadError::Stopped)?;
        answered.await.map_err(|_| ReadError::Stopped)?
    }
}

async fn run(
    raft: Raft,
    within: Duration,
    highest: watch::Sender<u64>,
    mut requests: mpsc::Receiver<Answer>,
) {
    let mut round = Vec::new();
    while requests.recv_many(&mut round, WAITING_MAX).await > 0 {
        let outcome = confirm(&raft, within).await;
        if let Ok(index) = outcome {
            commit_notices::release(&highest, index);
        }
        for answer in round.drain(..) {
            // The send fails if the caller has stopped waiting.
            let _ = answer.send(outcome.clone());
        }
    }
}

async fn confirm(raft: &Raft, within: Duration) -> Result<u64, ReadError> {
    let option = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(within);
    // openraft's timeout starts when its core task handles the request. The outer one also covers a core task that is stalled.
    let round = tokio::time::timeout(within * 2, raft.get_read_linearizer(option)).await;
    match round {
        Err(_) => Err(ReadError::NoQuorum),
        Ok(Ok(linearizer)) => Ok(linearizer.read_log_id().index()),
        Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
            Err(ReadError::NotLeader {
                leader: forward.leader_id.map(NodeId),
            })
        }
        Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) => {
            Err(ReadError::NoQuorum)
        }
        Ok(Err(RaftError::Fatal(_))) => Err(ReadError::Stopped),
    }
}
