//! Routes each incoming call by its path to the handler that a feature has registered.
//!
//! A call passes the [`Guard`] before its request is read. The paths without a handler go to Raft's
//! generated services.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::Grpc;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use tower::{ServiceExt as _, service_fn};

use crate::payload::PayloadCodec;
use crate::{Call, Guard, Incoming, MESSAGE_BYTES_MAX, Method, Payload, Replies, StreamCall};

/// The handlers of all calls that a node serves.
pub struct Handlers {
    guard: Guard,
    /// By path, and also by batch name, which has no slash.
    entries: BTreeMap<&'static str, Entry>,
    generated: Routes,
}

#[derive(Clone)]
struct Entry {
    method: &'static Method,
    handler: Handler,
}

#[derive(Clone)]
enum Handler {
    Unary(Unary),
    Stream(Streamed),
}

type Erased<Q, R> = Arc<dyn Fn(Request<Q>) -> BoxFuture<'static, Result<R, Status>> + Send + Sync>;
type Unary = Erased<Payload, Payload>;
type Streamed = Erased<Streaming<Payload>, Replies<Payload>>;

/// An `async fn(&S, R) -> Result<T, Status>` whose future is `Send`.
pub trait Serve<'a, S: 'a, R, T>:
    Fn(&'a S, R) -> Self::Future + Copy + Send + Sync + 'static
{
    /// The future that the function returns.
    type Future: Future<Output = Result<T, Status>> + Send + 'a;
}

impl<'a, S: 'a, R, T, F, O> Serve<'a, S, R, T> for F
where
    F: Fn(&'a S, R) -> O + Copy + Send + Sync + 'static,
    O: Future<Output = Result<T, Status>> + Send + 'a,
{
    type Future = O;
}

impl Handlers {
    /// Creates a table that has only the `generated` services, which bring their own guards.
    pub fn new(guard: &Guard, generated: Routes) -> Self {
        Self {
            guard: guard.clone(),
            entries: BTreeMap::new(),
            generated: generated.prepare(),
        }
    }

    /// Serves a call, for other nodes and for this one.
    pub fn add<C: Call, S: Send + Sync + 'static>(
        &mut self,
        state: &Arc<S>,
        serve: impl for<'a> Serve<'a, S, C, C::Reply>,
    ) {
        let state = Arc::clone(state);
        let handler: Unary = Arc::new(move |request| {
            let state = Arc::clone(&state);
            let request = request.into_inner().into_message();
            Box::pin(async move { serve(&state, request?).await.map(Payload::new) })
        });
        self.insert(C::METHOD, Handler::Unary(handler));
    }

    /// As [`add`](Self::add), for a handler that needs the [`Peer`](crate::Peer) or the metadata.
    /// Only other nodes supply those.
    pub fn add_with_peer<C: Call, S: Send + Sync + 'static>(
        &mut self,
        state: &Arc<S>,
        serve: impl for<'a> Serve<'a, S, Request<C>, C::Reply>,
    ) {
        let state = Arc::clone(state);
        let handler: Unary = Arc::new(move |request| {
            let state = Arc::clone(&state);
            Box::pin(async move {
                let (metadata, extensions, payload) = request.into_parts();
                let request = Request::from_parts(metadata, extensions, payload.into_message()?);
                serve(&state, request).await.map(Payload::new)
            })
        });
        self.insert(C::METHOD, Handler::Unary(handler));
    }

    /// Serves a stream. Its replies must end when the node stops, because the server waits for them.
    pub fn add_stream<C, S, R>(
        &mut self,
        state: &Arc<S>,
        serve: impl for<'a> Serve<'a, S, Request<Incoming<C>>, R>,
    ) where
        C: StreamCall,
        S: Send + Sync + 'static,
        R: Stream<Item = Result<C::Reply, Status>> + Send + 'static,
    {
        let state = Arc::clone(state);
        let handler: Streamed = Arc::new(move |request| {
            let state = Arc::clone(&state);
            let request = request.map(Incoming::new);
            Box::pin(async move {
                let replies = serve(&state, request).await?;
                Ok(replies.map(|reply| reply.map(Payload::new)).boxed())
            })
        });
        self.insert(C::METHOD, Handler::Stream(handler));
    }

    fn insert(&mut self, method: &'static Method, handler: Handler) {
        let entry = Entry { method, handler };
        for name in method.batch_name.into_iter().chain([method.path]) {
            let earlier = self.entries.insert(name, entry.clone());
            debug_assert!(earlier.is_none(), "{name} has two handlers");
        }
    }

    /// The paths and batch names that have a handler, in order.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.entries.keys().copied()
    }

    /// Serves a call from this node, or one from a batch that the guard has accepted. `name` is its
    /// path or its batch name.
    pub fn serve(
        &self,
        name: &str,
        request: Payload,
    ) -> BoxFuture<'static, Result<Payload, Status>> {
        match self.entries.get(name).map(|it| &it.handler) {
            Some(Handler::Unary(serve)) => serve(Request::new(request)),
            _ => Box::pin(async { Err(Status::unimplemented("this node has no such call")) }),
        }
    }

    /// Serves an HTTP/2 request of another node.
    pub(crate) fn route(
        &self,
        request: http::Request<Body>,
    ) -> BoxFuture<'static, http::Response<Body>> {
        let Some(entry) = self.entries.get(request.uri().path()) else {
            let response = self.generated.clone().oneshot(request);
            return Box::pin(async { response.await.unwrap_or_else(|never| match never {}) });
        };
        let handler = entry.handler.clone();
        let admitted = self.admit(entry.method, request);
        Box::pin(async move {
            match admitted {
                Ok(request) => handler.respond(request).await,
                Err(refusal) => refusal.into_http(),
            }
        })
    }

    fn admit(
        &self,
        method: &Method,
        request: http::Request<Body>,
    ) -> Result<http::Request<Body>, Status> {
        let (metadata, extensions, body) = Request::from_http(request).into_parts();
        let head = Request::from_parts(metadata, extensions, ());
        let peer = self.guard.admit(&head, !method.is_for_strangers)?;
        let (metadata, mut extensions, ()) = head.into_parts();
        extensions.insert(peer);
        let mut request = http::Request::new(body);
        *request.headers_mut() = metadata.into_headers();
        *request.extensions_mut() = extensions;
        Ok(request)
    }
}

impl Handler {
    fn respond(self, request: http::Request<Body>) -> BoxFuture<'static, http::Response<Body>> {
        let mut grpc = Grpc::new(PayloadCodec).max_decoding_message_size(MESSAGE_BYTES_MAX);
        match self {
            Self::Unary(serve) => {
                let service = service_fn(move |request| respond_with(serve(request)));
                Box::pin(async move { grpc.unary(service, request).await })
            }
            Self::Stream(serve) => {
                let service = service_fn(move |request| respond_with(serve(request)));
                Box::pin(async move { grpc.streaming(service, request).await })
            }
        }
    }
}

fn respond_with<T: 'static>(
    reply: BoxFuture<'static, Result<T, Status>>,
) -> BoxFuture<'static, Result<Response<T>, Status>> {
    Box::pin(async { reply.await.map(Response::new) })
}
