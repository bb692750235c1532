//! Sends batches of heartbeats on streams that stay open, which costs less than a call for each (ADR 49).
//!
//! A stream has at most one batch in flight, so no batch waits for the reply to another.

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::proto::{HeartbeatsReply, HeartbeatsRequest};
use super::wire::Client;

/// A stream is closed when it has been unused for this many rounds.
const UNUSED_ROUNDS_MAX: u8 = 5;

/// The open streams that have no batch in flight, the most recently used last.
#[derive(Default)]
pub(super) struct Streams(Mutex<Vec<Stream>>);

struct Stream {
    node: u64,
    requests: mpsc::Sender<HeartbeatsRequest>,
    replies: Streaming<HeartbeatsReply>,
    unused_rounds: u8,
}

impl Streams {
    /// Sends a batch to `node`, and returns the reply. If the caller stops waiting, the stream is closed, so that a late reply cannot be
    /// mistaken for that of a later batch.
    pub(super) async fn send(
        &self,
        node: u64,
        client: &mut Client,
        batch: HeartbeatsRequest,
    ) -> Result<HeartbeatsReply, Status> {
        // An open stream may have failed or ended since its last use.
        if let Some(stream) = self.take(node)
            && stream.requests.try_send(batch.clone()).is_ok()
            && let Ok(reply) = self.receive(stream).await
        {
            return Ok(reply);
        }
        let (requests, sent) = mpsc::channel(1);
        // The channel is new, so it has room.
        let _ = requests.try_send(batch.clone());
        match client.stream_heartbeats(ReceiverStream::new(sent)).await {
            Ok(replies) => {
                let stream = Stream {
                    node,
                    requests,
                    replies: replies.into_inner(),
                    unused_rounds: 0,
                };
                self.receive(stream).await
            }
            Err(status) if status.code() == Code::Unimplemented => {
                Ok(client.heartbeats(batch).await?.into_inner())
            }
            Err(status) => Err(status),
        }
    }

    /// Counts a round, and closes the streams that are no longer used.
    pub(super) fn close_unused(&self) {
        self.0.lock().retain_mut(|stream| {
            stream.unused_rounds += 1;
            stream.unused_rounds <= UNUSED_ROUNDS_MAX
        });
    }

    fn take(&self, node: u64) -> Option<Stream> {
        let mut streams = self.0.lock();
        let place = streams.iter().rposition(|it| it.node == node)?;
        Some(streams.remove(place))
    }

    async fn receive(&self, mut stream: Stream) -> Result<HeartbeatsReply, Status> {
        let reply = stream.replies.message().await?;
        let reply = reply.ok_or_else(|| Status::unavailable("the node has no running group"))?;
        stream.unused_rounds = 0;
        self.0.lock().push(stream);
        Ok(reply)
    }
}
