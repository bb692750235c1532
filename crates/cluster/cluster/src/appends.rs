//! The leader's end of other nodes' streams to a partition.
//!
//! On the path of a message, it receives a batch from another node's stream, validates it, proposes it, and returns the result once it is
//! applied. Deduplication is left to the state machine, and retries to the sender.

use magpie_control::{ControlGroup, Members};
use magpie_partitions::query::{no_replica, partition_id};
use magpie_partitions::stream::{Appended, check, propose_append};
use magpie_partitions::{Partitions, proto};
use magpie_raft::ProposeError;
use magpie_rpc::{Incoming, Peer};
use magpie_state::{NodeId, NodeIncarnation};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status};

/// Capacity of the response queue to one sender. It must exceed the sender's window.
const ANSWERS: usize = 64;

/// Serves other nodes' writes to the partitions that have a local replica.
#[derive(Clone)]
pub(crate) struct Appends {
    pub(crate) partitions: Partitions,
    /// Decides which incarnations are over.
    pub(crate) control: ControlGroup,
    /// Decides which nodes may send a partition's outbox.
    pub(crate) members: Members,
}

impl Appends {
    pub(crate) async fn serve(
        &self,
        request: Request<Incoming<proto::AppendBatch>>,
    ) -> Result<ReceiverStream<Result<proto::AppendAnswer, Status>>, Status> {
        let stream = Peer::of(&request)?.id();
        let (answers, answered) = mpsc::channel(ANSWERS);
        magpie_task::spawn(
            self.clone()
                .take_batches(stream, request.into_inner(), answers),
        );
        Ok(ReceiverStream::new(answered))
    }
    /// Proposes one sender's batches in order, until either side closes the call.
    async fn take_batches(
        self,
        stream: NodeIncarnation,
        mut batches: Incoming<proto::AppendBatch>,
        answers: mpsc::Sender<Result<proto::AppendAnswer, Status>>,
    ) {
        let Ok(Some(hello)) = batches.message().await else {
            return;
        };
        let Ok(partition) = partition_id(hello.partition) else {
            return;
        };
        let stream = match hello.outbox_of {
            None => stream,
            Some(source) => match self.outbox_of(source, stream.node) {
                Some(outbox) => outbox,
                None => {
                    let refusal =
                        Status::permission_denied("the sender does not host that partition");
                    let _ = answers.send(Err(refusal)).await;
                    return;
                }
            },
        };
        let Some(group) = self.partitions.groups.partition(partition) else {
            let _ = answers.send(Err(no_replica())).await;
            return;
        };
        let index = self.partitions.groups.any_index(partition);
        loop {
            let batch = tokio::select! {
                () = self.partitions.stop.cancelled() => return,
                batch = batches.message() => match batch {
                    Ok(Some(batch)) => batch,
                    Ok(None) | Err(_) => return,
                },
            };
            if !stream.is_outbox() && self.control.has_ended(stream) {
                // Another partition may already have reassigned this incarnation's sessions, so none of its batches may commit any more.
                return;
            }
            if let Err(error) = check(stream, &batch) {
                tracing::error!(node = %stream.node, %partition, %error, "refused an invalid batch from another node");
                let refusal = Status::invalid_argument(error.to_string());
                let _ = answers.send(Err(refusal)).await;
                return;
            }
            let seq = batch.seq;
            let answers = answers.clone();
            propose_append(&group, index.as_deref(), stream, batch, move |outcome| {
                let answer = match outcome {
                    Ok(Appended {
                        index,
                        answer,
                        last_words,
                    }) => proto::AppendAnswer {
                        seq,
                        answer: answer.encode(),
                        leader: 0,
                        last_words: last_words.into_iter().map(Into::into).collect(),
                        index,
                    },
                    Err(ProposeError::NotLeader { leader }) => proto::AppendAnswer {
                        seq,
                        leader: leader.map_or(0, |leader| leader.0),
                        ..Default::default()
                    },
                    // The sender will resend the batch, here or elsewhere. The partition drops duplicates.
                    Err(_) => proto::AppendAnswer {
                        seq,
                        ..Default::default()
                    },
                };
                // The queue holds a whole window. Only a sender that exceeds its window loses responses.
                let _ = answers.try_send(Ok(answer));
            })
            .await;
        }
    }

    /// The stream identity of a partition's outbox, if `sender` may lead that partition.
    fn outbox_of(&self, source: u32, sender: NodeId) -> Option<NodeIncarnation> {
        let source = partition_id(source).ok()?;
        self.members
            .may_lead(source, sender)
            .then(|| NodeIncarnation::outbox(source))
    }
}
