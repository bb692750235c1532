//! Makes one call on a given channel.
//!
//! The control plane uses these functions, because it chooses the channels itself: it also calls
//! strangers, and tries routes. All other crates use `magpie_partitions::Calls`, which is built on
//! them.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Streaming};

use crate::payload::PayloadCodec;
use crate::{Call, CallError, Incoming, Method, Payload, PeerChannel, StreamCall};

/// Sends a request once, and waits for the reply. Without a timeout, the caller bounds the wait.
///
/// # Errors
/// [`CallError`].
pub async fn call<C: Call>(
    channel: PeerChannel,
    request: C,
    within: Option<Duration>,
) -> Result<C::Reply, CallError> {
    let reply = send(channel, C::METHOD, Payload::new(request), within).await?;
    Ok(reply.into_message()?)
}

/// Opens a stream, and returns its replies. The timeout ends when the node has accepted the stream.
///
/// # Errors
/// [`CallError`].
pub async fn open<C: StreamCall>(
    channel: PeerChannel,
    requests: impl Stream<Item = C> + Send + 'static,
    within: Option<Duration>,
) -> Result<Incoming<C::Reply>, CallError> {
    let requests = requests.map(Payload::new).boxed();
    let replies = open_stream(channel, C::METHOD, requests, within).await?;
    Ok(Incoming::new(replies))
}

/// As [`call`], for a request without its type.
pub fn send(
    channel: PeerChannel,
    method: &'static Method,
    request: Payload,
    within: Option<Duration>,
) -> BoxFuture<'static, Result<Payload, CallError>> {
    let mut request = Request::new(request);
    if let Some(within) = within {
        // The node stops working on the call even if this one cannot cancel it.
        request.set_timeout(within);
    }
    Box::pin(attempt(method, within, async move {
        let mut client = ready_client(channel, method).await?;
        let path = PathAndQuery::from_static(method.path);
        let response = client.unary(request, path, PayloadCodec).await?;
        Ok(response.into_inner())
    }))
}

fn open_stream(
    channel: PeerChannel,
    method: &'static Method,
    requests: BoxStream<'static, Payload>,
    within: Option<Duration>,
) -> BoxFuture<'static, Result<Streaming<Payload>, CallError>> {
    let request = Request::new(Requests(requests));
    Box::pin(attempt(method, within, async move {
        let mut client = ready_client(channel, method).await?;
        let path = PathAndQuery::from_static(method.path);
        let response = client.streaming(request, path, PayloadCodec).await?;
        Ok(response.into_inner())
    }))
}

async fn attempt<T>(
    method: &Method,
    within: Option<Duration>,
    call: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CallError> {
    let outcome = CallError::within(within, call).await;
    outcome.inspect_err(|cause| tracing::debug!(call = method.path, %cause, "a call has failed"))
}

async fn ready_client(
    channel: PeerChannel,
    method: &Method,
) -> Result<Grpc<PeerChannel>, CallError> {
    let mut client = Grpc::new(channel).max_decoding_message_size(method.reply_bytes_max);
    let readiness = client.ready().await;
    readiness.map_err(|error| CallError::NotSent(error.to_string().into()))?;
    Ok(client)
}

/// Hides the lifetime of the boxed stream. With it, the compiler cannot prove that a call is `Send`.
struct Requests(BoxStream<'static, Payload>);

impl Stream for Requests {
    type Item = Payload;

    fn poll_next(
        mut self: std::pin::Pin<&mut Self>,
        cx: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Payload>> {
        self.0.as_mut().poll_next(cx)
    }
}
