//! The message that blocks a sink in one partition, and an operator's order to give it up. The order is not replicated: it holds only while
//! this leader still fails on that message, and its result is the dead letter.

use std::time::Duration;

use magpie_partitions::Error;
use magpie_partitions::groups::Groups;
use magpie_rpc::CallError;
use magpie_state::PartitionId;
use tonic::Status;

use super::Sinks;
use super::status::note;
use crate::proto;
use crate::replica::serve::archive_of;

const SKIPPED_WITHIN: Duration = Duration::from_secs(5);

/// A message that has failed when it was sent alone. Its partition sends no later one until it is accepted or skipped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockingMessage {
    /// The partition whose backlog waits.
    pub partition: u16,
    /// The message id.
    pub id: String,
    /// Its topic, up to 256 bytes of it.
    pub topic: String,
    /// When the present leader first failed on it, in Unix milliseconds.
    pub since_ms: u64,
    /// The last failure.
    pub error: String,
}

impl BlockingMessage {
    pub(super) fn of(partition: u16, reported: proto::BlockingMessage) -> Self {
        Self {
            partition,
            id: reported.id,
            topic: reported.topic,
            since_ms: reported.since_ms,
            error: reported.error,
        }
    }

    /// Makes it a dead letter. Returns false if it no longer blocks the sink.
    pub(crate) async fn skip(self, handle: &Sinks, sink: u64) -> Result<bool, Error> {
        let request = proto::SkipMessageRequest {
            partition: self.partition.into(),
            sink,
            message_id: self.id,
        };
        let calls = &handle.partitions.calls;
        let reply = calls
            .leader(PartitionId(self.partition), request, SKIPPED_WITHIN)
            .await;
        match reply {
            Ok(reply) => Ok(reply.is_skipped),
            Err(CallError::NotSent(_)) => Err(Error::NotProposed(
                "the partition's leader cannot be reached; repeat the request",
            )),
            Err(_) => Err(Error::Unknown(
                "the partition's leader has not confirmed the skip",
            )),
        }
    }
}

/// Passes the order to the delivery, and waits for its commit. The caller limits the time.
pub(crate) async fn serve_skip(
    groups: &Groups,
    request: proto::SkipMessageRequest,
) -> Result<proto::SkipMessageReply, Status> {
    let archive = archive_of(groups, request.partition)?;
    let blocked = note(&archive, request.sink, |notes| notes.blocked.clone());
    let blocked = blocked.filter(|it| it.id.to_string() == request.message_id);
    if let Some(blocked) = &blocked {
        blocked.skip.cancel();
        blocked.skipped.cancelled().await;
    }
    Ok(proto::SkipMessageReply {
        is_skipped: blocked.is_some(),
    })
}
