//! Sends frequent calls on streams that stay open, which costs less than a request for each
//! (ADR 13).
//!
//! A stream has at most one call in flight, so no call waits for the reply to another.

use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use magpie_state::NodeId;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status};

use crate::{CallError, Guard, Incoming, Peer, PeerChannel, StreamCall};

/// A stream is closed when it has been unused for this many rounds.
const UNUSED_ROUNDS_MAX: u8 = 5;

/// The server's side of a stream of calls: one reply for each request, in order.
pub type Replies<R> = BoxStream<'static, Result<R, Status>>;

/// The client's open streams for one method. All calls to a node
/// must use the same [`Purpose`](super::Purpose), because a stream stays on its connection.
pub struct CallStreams<C: StreamCall>(Mutex<Pool<C>>);

struct Pool<C: StreamCall> {
    /// The entries that have no call in flight, the most recently used last.
    idle: Vec<Idle<C>>,
    /// The number of calls of [`CallStreams::close_all`].
    generation: u64,
}

struct Idle<C: StreamCall> {
    node: NodeId,
    stream: (mpsc::Sender<C>, Incoming<C::Reply>),
    unused_rounds: u8,
}

impl<C: StreamCall + Clone> CallStreams<C> {
    /// Sends a request to `node`, and returns the reply. A new stream uses `channel`. The
    /// request may arrive twice.
    ///
    /// If the caller stops waiting, the stream is closed, so that a late reply cannot be mistaken
    /// for that of a later request.
    ///
    /// # Errors
    /// A new stream has failed.
    pub async fn call(
        &self,
        node: NodeId,
        request: C,
        channel: impl FnOnce() -> PeerChannel,
    ) -> Result<C::Reply, CallError> {
        let (idle, generation) = self.take(node);
        // An open stream may have failed or ended since its last use.
        if let Some((requests, mut replies)) = idle.map(|it| it.stream)
            && requests.try_send(request.clone()).is_ok()
            && let Ok(Some(reply)) = replies.message().await
        {
            self.keep(node, (requests, replies), generation);
            return Ok(reply);
        }
        let (requests, sent) = mpsc::channel(1);
        // The channel is new, so it has capacity.
        let _ = requests.try_send(request);
        let mut replies = crate::open(channel(), ReceiverStream::new(sent), None).await?;
        let reply = replies.message().await?;
        let reply = reply.ok_or_else(|| Status::unavailable("the node is stopping"))?;
        self.keep(node, (requests, replies), generation);
        Ok(reply)
    }

    /// Counts a round, and closes the streams that are no longer used.
    pub fn close_unused(&self) {
        self.0.lock().idle.retain_mut(|it| {
            it.unused_rounds += 1;
            it.unused_rounds <= UNUSED_ROUNDS_MAX
        });
    }

    /// Makes later calls open new streams, which present the current secrets. Calls in flight
    /// complete.
    pub fn close_all(&self) {
        let mut pool = self.0.lock();
        pool.idle.clear();
        pool.generation += 1;
    }

    fn take(&self, node: NodeId) -> (Option<Idle<C>>, u64) {
        let mut pool = self.0.lock();
        let place = pool.idle.iter().rposition(|it| it.node == node);
        (place.map(|at| pool.idle.remove(at)), pool.generation)
    }

    fn keep(&self, node: NodeId, stream: (mpsc::Sender<C>, Incoming<C::Reply>), generation: u64) {
        let mut pool = self.0.lock();
        if pool.generation == generation {
            pool.idle.push(Idle {
                node,
                stream,
                unused_rounds: 0,
            });
        }
    }
}

impl<C: StreamCall> Default for CallStreams<C> {
    fn default() -> Self {
        Self(Mutex::new(Pool {
            idle: Vec::new(),
            generation: 0,
        }))
    }
}

impl Guard {
    /// Answers each request of a [`CallStreams`] client. Each passes the doorkeeper, because the
    /// caller may have been declared down since it opened the stream. The stream ends with
    /// `stopped`, because a server that stops waits for it.
    ///
    /// # Errors
    /// See [`Peer::of`].
    pub fn answer_each<Q, R, F>(
        &self,
        request: Request<impl Stream<Item = Result<Q, Status>> + Send + 'static>,
        stopped: impl Future<Output = ()> + Send + 'static,
        answer: impl Fn(Peer, Q) -> F + Send + 'static,
    ) -> Result<Replies<R>, Status>
    where
        Q: Send + 'static,
        F: Future<Output = Result<R, Status>> + Send + 'static,
    {
        let peer = Peer::of(&request)?;
        let guard = self.clone();
        let requests = request.into_inner().take_until(stopped);
        let replies = requests.then(move |request| {
            let admitted = guard.ask_doorkeeper(&peer).and(request);
            let answering = admitted.map(|it| answer(peer, it));
            async move { answering?.await }
        });
        Ok(replies.boxed())
    }
}
