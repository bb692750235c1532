//! The message that blocks a sink in one partition, and an operator's order to give it up. The order is not replicated: it holds only while
//! this leader still fails on that message, and its result is the dead letter.

use std::time::Duration;

use magpie_failpoint::wall_ms;
use magpie_sink::Event;
use magpie_state::PartitionId;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::Sinks;
use super::status::note;
use crate::partitions::archive::serve::archive_of;
use crate::partitions::groups::Groups;
use crate::partitions::sink_notes::Blocked;
use crate::{Error, proto};

/// Every report of every partition may have a topic.
const TOPIC_BYTES_MAX: usize = 256;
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

impl Blocked {
    pub(super) fn by(event: &Event) -> Self {
        let topic = event.message.topic.as_str();
        Self {
            id: event.id,
            topic: topic[..topic.floor_char_boundary(TOPIC_BYTES_MAX)].to_owned(),
            since_ms: wall_ms(),
            error: String::new(),
            skip: CancellationToken::new(),
            skipped: CancellationToken::new(),
        }
    }
}

impl From<Blocked> for proto::BlockingMessage {
    fn from(blocked: Blocked) -> Self {
        Self {
            id: blocked.id.to_string(),
            topic: blocked.topic,
            since_ms: blocked.since_ms,
            error: blocked.error,
        }
    }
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
        let asking = handle.partitions.asking();
        let reply = asking
            .leader(PartitionId(self.partition), request, SKIPPED_WITHIN)
            .await;
        let unknown = Error::Unknown("the partition's leader has not confirmed the skip");
        reply.map(|it| it.is_skipped).ok_or(unknown)
    }
}

crate::query!(SkipMessageRequest -> SkipMessageReply: skip_message, serve_skip);

/// Passes the order to the delivery, and waits for its commit. The caller limits the time.
async fn serve_skip(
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
