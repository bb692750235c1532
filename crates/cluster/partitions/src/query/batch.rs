//! Sends the small queries that are ready for one node at the same moment in one call, whichever partitions and clients they are for.
//!
//! Their results share a message too, unless one takes much longer than the others.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, FusedStream, Stream, StreamExt as _};
use magpie_rpc::{MESSAGE_BYTES_MAX, PeerChannel};
use magpie_state::NodeId;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::proto;
use crate::proto::partitions_client::PartitionsClient;

/// The most queries in one call.
pub const BATCH_QUERIES_MAX: usize = 256;
/// A larger query is sent alone.
const QUERY_BYTES_MAX: usize = 8 << 10;
/// The longest that a result waits for the others of its call.
const COMBINE_WITHIN: Duration = Duration::from_millis(10);
/// A message of this size takes no further results.
const COMBINED_BYTES: usize = 256 << 10;

/// The queries that are about to be sent, by node. Cheap to clone.
#[derive(Clone, Default)]
pub struct Batches(Arc<Mutex<HashMap<NodeId, Vec<Waiting>>>>);

struct Waiting {
    query: proto::BatchedQuery,
    /// Dropping it fails the query.
    reply_to: oneshot::Sender<Batched>,
}

/// The outcome of a query that has not failed.
pub(super) enum Batched {
    Answered(Bytes),
    /// The caller must send it: it is large, or it has no company.
    Alone,
}

impl Batches {
    /// Returns `None` if the query has failed. The node gives it up after `within`.
    pub(super) async fn send(
        &self,
        node: NodeId,
        channel: &PeerChannel,
        method: &str,
        request: &impl prost::Message,
        within: Duration,
    ) -> Option<Batched> {
        if request.encoded_len() > QUERY_BYTES_MAX {
            return Some(Batched::Alone);
        }
        let query = proto::BatchedQuery {
            method: method.to_owned(),
            request: request.encode_to_vec().into(),
            within_ms: u32::try_from(within.as_millis()).unwrap_or(u32::MAX),
        };
        let (reply_to, reply) = oneshot::channel();
        let waiting = Waiting { query, reply_to };
        self.0.lock().entry(node).or_default().push(waiting);
        // The other queries that are ready get added first, above all those of the caller's task.
        tokio::task::yield_now().await;
        self.flush(node, channel);
        reply.await.ok()
    }

    fn flush(&self, node: NodeId, channel: &PeerChannel) {
        let mut waiting = self.0.lock().remove(&node).unwrap_or_default();
        while !waiting.is_empty() {
            let some = waiting.split_off(waiting.len().saturating_sub(BATCH_QUERIES_MAX));
            magpie_task::spawn(call(channel.clone(), some));
        }
    }
}

/// Puts the results of a call into as few messages as their times and sizes allow.
pub fn combine_results(
    results: impl FusedStream<Item = proto::BatchResult> + Unpin,
) -> impl Stream<Item = proto::BatchResult> {
    stream::unfold(results, async |mut results| {
        let mut first = results.next().await?;
        let mut bytes = first.encoded_len();
        let deadline = Instant::now() + COMBINE_WITHIN;
        while bytes < COMBINED_BYTES
            && let Ok(Some(other)) = timeout_at(deadline, results.next()).await
        {
            bytes += other.encoded_len();
            first.others.push(other);
        }
        Some((first, results))
    })
}

async fn call(channel: PeerChannel, waiting: Vec<Waiting>) {
    let (queries, mut replies): (Vec<_>, Vec<_>) = waiting
        .into_iter()
        .map(|it| (it.query, Some(it.reply_to)))
        .unzip();
    let within = Duration::from_millis(
        queries
            .iter()
            .map(|it| it.within_ms)
            .max()
            .unwrap_or(0)
            .into(),
    );
    if queries.len() == 1 {
        for reply_to in replies.into_iter().flatten() {
            let _ = reply_to.send(Batched::Alone);
        }
        return;
    }
    super::count_call();
    let calling = async {
        let mut client =
            PartitionsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let mut results = client
            .batch(proto::BatchRequest { queries })
            .await?
            .into_inner();
        while let Some(mut first) = results.message().await? {
            let others = std::mem::take(&mut first.others);
            for proto::BatchResult { number, reply, .. } in others.into_iter().chain([first]) {
                let reply_to = replies.get_mut(number as usize).and_then(Option::take);
                // The caller may have stopped waiting.
                let _ = reply_to
                    .zip(reply)
                    .map(|(to, reply)| to.send(Batched::Answered(reply)));
            }
        }
        Ok::<_, tonic::Status>(())
    };
    // The queries that have no result by then fail.
    let _ = tokio::time::timeout(within, calling).await;
}
