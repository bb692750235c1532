//! Proposes commands to the control group and gets its read index from any node, by forwarding to the leader.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use magpie_partitions::interface::group_ids::CONTROL;
use magpie_partitions::{Error, Timeout};
use magpie_raft::ProposeError;
use magpie_rpc::{Purpose, StreamCall};
use magpie_state::control::{ControlAnswer, ControlCommand, Service};
use magpie_state::{NodeId, NodeIncarnation};
use magpie_task::Backoff;
use tonic::Status;

use super::ControlGroup;
use crate::proto;

impl ControlGroup {
    /// Proposes a command, and retries until it is committed or the publish deadline passes. Every control command is idempotent. The
    /// caller must ensure that no newer command overtakes one whose outcome is unknown.
    ///
    /// # Errors
    /// [`Error::TooNew`] if the cluster's data format lacks the command, [`Error::NotProposed`] if no leader was found,
    /// [`Error::Unknown`] if the leader did not respond, [`Error::Stopping`].
    pub async fn propose(&self, command: ControlCommand) -> Result<(u64, ControlAnswer), Error> {
        // The leader checks too. One that refuses after this check only lags, so that is retried.
        if let Some(unmet) = command.requirement().filter(|it| !self.allows(it.version)) {
            return Err(Error::TooNew(unmet));
        }
        let deadline = self.node.config.publish_deadline;
        let was_sent = AtomicBool::new(false);
        let attempts = async {
            let command = command.encode();
            loop {
                if let Some(answer) = self.attempt(command.clone(), &was_sent).await {
                    return answer;
                }
                Backoff::Prompt.pause().await;
            }
        };
        tokio::select! {
            () = self.node.stop.cancelled() => Err(Error::Stopping),
            outcome = tokio::time::timeout(deadline, attempts) => outcome.map_err(|_| {
                if was_sent.load(Ordering::Relaxed) {
                    Error::Unknown("the control group does not answer")
                } else {
                    Error::NotProposed("the control group has no leader")
                }
            }),
        }
    }

    async fn attempt(&self, command: Bytes, was_sent: &AtomicBool) -> Option<(u64, ControlAnswer)> {
        if let Some(control) = self.node.groups.control().filter(|group| group.is_leader()) {
            was_sent.store(true, Ordering::Relaxed);
            return self.bounded(control.propose(command)).await?.ok();
        }
        let leader = self
            .control_leader()
            .filter(|leader| *leader != self.node.id())?;
        // The deadline may end this attempt at any point.
        let was_sent_before = was_sent.swap(true, Ordering::Relaxed);
        let request = proto::ProposeRequest { command };
        let call = self.node.calls.node(leader, request, Timeout::Never);
        let reply = match self.bounded(call).await? {
            Ok(reply) => reply,
            Err(error) => {
                was_sent.store(
                    was_sent_before || error.may_have_arrived(),
                    Ordering::Relaxed,
                );
                return None;
            }
        };
        if reply.answer.is_empty() {
            if reply.leader != 0 {
                self.node.leaders.hint(CONTROL, NodeId(reply.leader));
            }
            return None;
        }
        let answer = serde_json::from_slice(&reply.answer).ok()?;
        Some((reply.index, answer))
    }

    pub(crate) async fn serve_proposal(
        &self,
        request: proto::ProposeRequest,
    ) -> Result<proto::ProposeReply, Status> {
        Ok(self.propose_here(request.command).await)
    }

    /// Proposes a command that another member forwarded. It is never forwarded again.
    pub async fn propose_here(&self, command: Bytes) -> proto::ProposeReply {
        if let Err(error) = ControlCommand::decode(&command) {
            // An undecodable command in the log would stop every node.
            return reply_of(0, &ControlAnswer::Refused(error.to_string()));
        }
        let leader = |leader: Option<NodeId>| proto::ProposeReply {
            leader: leader.map_or(0, |leader| leader.0),
            ..Default::default()
        };
        let Some(control) = self.node.groups.control().filter(|group| group.is_leader()) else {
            return leader(
                self.control_leader()
                    .filter(|leader| *leader != self.node.id()),
            );
        };
        match self.bounded(control.propose(command)).await {
            Some(Ok((index, answer))) => reply_of(index, &answer),
            Some(Err(ProposeError::NotLeader { leader: other })) => leader(other),
            Some(Err(_)) | None => leader(None),
        }
    }

    /// Proposes a command, and returns its index unless it is refused.
    pub async fn commit(&self, command: ControlCommand) -> Result<u64, Error> {
        match self.propose(command).await? {
            (_, ControlAnswer::Refused(why)) => Err(Error::Refused(why)),
            (index, _) => Ok(index),
        }
    }

    /// Proposes a command whose answer must be `Done`, and waits so that the next query to this node sees its effect.
    pub(crate) async fn execute(&self, command: ControlCommand) -> Result<(), Error> {
        match self.propose(command).await? {
            (index, ControlAnswer::Done) => {
                // The command is committed, so a timeout is not an error.
                let within = self.node.config.publish_deadline;
                let _ = tokio::time::timeout(within, self.wait_applied(index)).await;
                Ok(())
            }
            (_, ControlAnswer::Refused(why)) => Err(Error::Refused(why)),
            (_, answer) => Err(Error::Refused(format!("{answer:?}"))),
        }
    }

    /// Waits until the local control state has everything that was committed before this call.
    pub async fn catch_up(&self) -> Result<(), Error> {
        let done =
            tokio::time::timeout(self.node.config.publish_deadline, self.until_current()).await;
        done.map_err(|_| Error::NotProposed("the control group has no leader"))
    }

    /// As [`catch_up`](Self::catch_up), without a timeout.
    pub(crate) async fn until_current(&self) {
        self.wait_applied(self.read_index().await).await;
    }

    /// Replaces the service state of the same revision. Returns true if that is known to have
    /// happened. An answer, also a refusal, is applied locally first.
    pub(crate) async fn set_service(&self, id: NodeIncarnation, service: Service) -> bool {
        let NodeIncarnation { node, incarnation } = id;
        let command = ControlCommand::SetService {
            node,
            incarnation,
            service,
        };
        let Ok((index, answer)) = self.propose(command).await else {
            return false;
        };
        self.wait_applied(index).await;
        answer == ControlAnswer::Done
    }

    /// Returns an index of the control log that covers everything committed before this call. Retries until a leader with a quorum responds.
    pub async fn read_index(&self) -> u64 {
        loop {
            if let Some(Some(index)) = self.bounded(self.attempt_read_index()).await {
                return index;
            }
            Backoff::Prompt.pause().await;
        }
    }

    async fn attempt_read_index(&self) -> Option<u64> {
        let leader = self.control_leader()?;
        if leader == self.node.id() {
            return self.read_index_here().await;
        }
        let channel = || self.node.channels.to(leader, Purpose::Forwarding);
        let request = proto::ControlIndexRequest {};
        let reply = self.reads.call(leader, request, channel).await;
        let path = proto::ControlIndexRequest::METHOD.path;
        let reply = reply
            .inspect_err(|cause| self.node.channels.log_failure(path, &leader, cause))
            .ok()?;
        Some(reply.index).filter(|index| *index > 0)
    }

    /// `None` unless this node leads the control group with a quorum.
    pub(crate) async fn read_index_here(&self) -> Option<u64> {
        self.node.groups.control()?.read_index().await.ok()
    }

    /// The best known leader of the control group.
    fn control_leader(&self) -> Option<NodeId> {
        let control = self.node.groups.control();
        control
            .and_then(|group| group.leader())
            .or_else(|| self.node.leaders.leader(CONTROL))
    }

    /// Gives up an attempt as soon as there is a new leader, and otherwise only late: a slow leader
    /// would never finish if it always had to start over.
    async fn bounded<T>(&self, attempt: impl Future<Output = T>) -> Option<T> {
        let mut changes = self.node.leaders.changes();
        let leader = self.control_leader();
        let replaced = async {
            while self.control_leader() == leader {
                changes.next().await;
            }
        };
        tokio::select! {
            biased;
            outcome = attempt => Some(outcome),
            _ = tokio::time::timeout(self.node.config.leaderless_max(), replaced) => None,
        }
    }
}

pub(crate) fn reply_of(index: u64, answer: &ControlAnswer) -> proto::ProposeReply {
    let answer = serde_json::to_vec(answer).expect("plain data always has a JSON form");
    proto::ProposeReply {
        index,
        answer: answer.into(),
        leader: 0,
    }
}
