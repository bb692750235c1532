//! Sends the small calls that are ready for one node at the same moment in one request, whichever
//! partitions and clients they are for.
//!
//! Their results share a message too, unless one takes much longer than the others.

use std::time::Duration;

use futures::stream::{self, BoxStream, FusedStream, FuturesUnordered, Stream, StreamExt as _};
use magpie_rpc::{CallError, Channels, Incoming, Payload, PeerChannel, Rounds, StreamCall, Waiter};
use magpie_state::NodeId;
use prost::Message as _;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Status};

use super::Calls;
use crate::proto::{BatchRequest, BatchResult, BatchedQuery};

/// The most calls in one batch.
const QUERIES_MAX: usize = 256;
/// A larger request is sent alone.
const QUERY_BYTES_MAX: usize = 8 << 10;
/// The longest that a result waits for the others of its batch.
const COMBINE_WITHIN: Duration = Duration::from_millis(10);
/// A message of this size takes no further results.
const COMBINED_BYTES: usize = 256 << 10;

const NO_RESULT: CallError = CallError::unknown("the batch has ended without a result");

/// The reply to a call. `None` means that the caller must send it, because it is large or has no
/// company.
type Outcome = Result<Option<Payload>, CallError>;

/// The calls that are about to be sent, by node.
pub(super) struct Batches(Rounds<NodeId, BatchedQuery, Outcome>);

impl Batches {
    pub(super) fn new(channels: Channels) -> Self {
        Self(Rounds::new(QUERIES_MAX, move |node, waiters| {
            if waiters.len() == 1 {
                for (_, reply_to) in waiters {
                    let _ = reply_to.send(Ok(None));
                }
            } else {
                // A call may wait for a replica, so the next batch does not wait for this one.
                magpie_task::spawn(send_batch(channels.forwarding(node), waiters));
            }
            Box::pin(async {})
        }))
    }

    pub(super) async fn send(
        &self,
        node: NodeId,
        name: &str,
        request: &Payload,
        within: Duration,
    ) -> Outcome {
        if request.encoded_len() > QUERY_BYTES_MAX {
            return Ok(None);
        }
        let query = BatchedQuery {
            method: name.to_owned(),
            request: request.to_bytes(),
            within_ms: u32::try_from(within.as_millis()).unwrap_or(u32::MAX),
        };
        let reply = async { self.0.ask(node, query).await.unwrap_or(Err(NO_RESULT)) };
        CallError::within(Some(within), reply).await
    }
}

async fn send_batch(channel: PeerChannel, waiters: Vec<Waiter<BatchedQuery, Outcome>>) {
    let (queries, mut replies): (Vec<_>, Vec<_>) = waiters
        .into_iter()
        .map(|(query, reply_to)| (query, Some(reply_to)))
        .unzip();
    let within_ms = queries.iter().map(|it| it.within_ms).max().unwrap_or(0);
    let within = Duration::from_millis(within_ms.into());
    super::count_call(BatchRequest::METHOD);
    let exchange = exchange(channel, BatchRequest { queries }, &mut replies);
    if let Err(cause) = CallError::within(Some(within), exchange).await {
        for reply_to in replies.into_iter().flatten() {
            let _ = reply_to.send(Err(cause.clone()));
        }
    }
}

async fn exchange(
    channel: PeerChannel,
    request: BatchRequest,
    replies: &mut [Option<oneshot::Sender<Outcome>>],
) -> Result<(), CallError> {
    let mut results = magpie_rpc::open(channel, stream::iter([request]), None).await?;
    while let Some(mut first) = results.message().await? {
        let others = std::mem::take(&mut first.others);
        for result in others.into_iter().chain([first]) {
            let outcome = match result.reply {
                Some(reply) => Ok(Some(reply.into())),
                None => Err(CallError::Failed(Status::unavailable(result.error))),
            };
            let waiting = replies.get_mut(result.number as usize);
            if let Some(reply_to) = waiting.and_then(Option::take) {
                // The caller may have stopped waiting.
                let _ = reply_to.send(outcome);
            }
        }
    }
    Ok(())
}

/// Serves the calls of a batch concurrently.
pub(crate) async fn serve_batch(
    calls: &Calls,
    request: Request<Incoming<BatchRequest>>,
) -> Result<BoxStream<'static, Result<BatchResult, Status>>, Status> {
    let queries = request.into_inner().single().await?.queries;
    if queries.len() > QUERIES_MAX {
        return Err(Status::invalid_argument("too many queries"));
    }
    let handlers = calls.handlers();
    let handlers = handlers.ok_or_else(|| Status::unavailable("the node is stopping"))?;
    let results = (0..).zip(queries).map(|(number, query)| {
        let within = Duration::from_millis(query.within_ms.into());
        let reply = handlers.serve(&query.method, query.request.into());
        async move {
            let reply = async { reply.await.map_err(CallError::Failed) };
            let mut result = BatchResult {
                number,
                ..BatchResult::default()
            };
            match CallError::within(Some(within), reply).await {
                Ok(reply) => result.reply = Some(reply.to_bytes()),
                Err(cause) => result.error = cause.to_string(),
            }
            result
        }
    });
    let results = FuturesUnordered::from_iter(results);
    Ok(combine_results(results).map(Ok).boxed())
}

/// Puts the results of a batch into as few messages as their times and sizes allow.
pub(super) fn combine_results(
    results: impl FusedStream<Item = BatchResult> + Unpin,
) -> impl Stream<Item = BatchResult> {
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
