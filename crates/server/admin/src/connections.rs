//! Limits HTTP connections in such a way that a health check always gets through.
//!
//! A new connection is never refused. At the limit it displaces the connection that has been idle the longest; a connection that is still sending
//! the head of its request counts as idle. Only an authorized API request protects its connection, and fewer of these may run than there are
//! connections, so there is always one to displace.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::error::ApiError;

/// Connections beyond `http.max_connections`. A new connection outlasts so many later ones even while all others run API requests.
pub(crate) const SPARE: usize = 16;

/// All connections of one server.
pub(crate) struct Connections {
    slots: Arc<Semaphore>,
    requests: Arc<Semaphore>,
    /// The connections that may be displaced, by their turn: the longest idle first.
    idle: Mutex<BTreeMap<u64, CancellationToken>>,
    next_turn: AtomicU64,
    /// Held while a connection is admitted, so that one listener cannot take the slot that the other has freed.
    admitting: tokio::sync::Mutex<()>,
}

/// One connection's share of the limit, which is released on drop.
pub(crate) struct Connection {
    all: Arc<Connections>,
    /// Cancelled when the connection has to close.
    pub(crate) displaced: CancellationToken,
    /// Its key in `idle`; changes only under that lock.
    turn: AtomicU64,
    _slot: OwnedSemaphorePermit,
}

/// A running API request, which keeps its connection out of `idle`.
struct Running {
    connection: Arc<Connection>,
    _permit: OwnedSemaphorePermit,
}

impl Connections {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        let max = max.min(Semaphore::MAX_PERMITS - SPARE);
        Arc::new(Self {
            slots: Arc::new(Semaphore::new(max + SPARE)),
            requests: Arc::new(Semaphore::new(max)),
            idle: Mutex::default(),
            // Turn 0 means none yet.
            next_turn: AtomicU64::new(1),
            admitting: tokio::sync::Mutex::default(),
        })
    }

    /// Admits a connection. At the limit, this waits until the displaced one has closed.
    pub(crate) async fn admit(self: &Arc<Self>) -> Arc<Connection> {
        let _admitting = self.admitting.lock().await;
        if self.slots.available_permits() == 0
            && let Some((_, longest_idle)) = self.idle.lock().pop_first()
        {
            magpie_metrics::HTTP_REFUSED_TOTAL.increment(1);
            longest_idle.cancel();
        }
        let slot = Arc::clone(&self.slots).acquire_owned().await;
        magpie_metrics::HTTP_CONNECTIONS.handle().increment(1);
        let connection = Arc::new(Connection {
            all: Arc::clone(self),
            displaced: CancellationToken::new(),
            turn: AtomicU64::new(0),
            _slot: slot.expect("the semaphore is never closed"),
        });
        connection.mark_used();
        connection
    }
}

impl Connection {
    /// Makes this connection the last to be displaced.
    pub(crate) fn mark_used(&self) {
        let mut idle = self.all.idle.lock();
        let turn = self.all.next_turn.fetch_add(1, Ordering::Relaxed);
        idle.remove(&self.turn.swap(turn, Ordering::Relaxed));
        idle.insert(turn, self.displaced.clone());
    }

    fn leave_idle(&self) {
        let mut idle = self.all.idle.lock();
        idle.remove(&self.turn.load(Ordering::Relaxed));
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.leave_idle();
        magpie_metrics::HTTP_CONNECTIONS.handle().decrement(1);
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.connection.mark_used();
    }
}

/// Middleware for authorized requests: protects the connection until the response is complete, or answers 503 at the limit.
pub(crate) async fn protect(request: Request, next: Next) -> Response {
    let Some(connection) = request.extensions().get::<Arc<Connection>>().cloned() else {
        return next.run(request).await;
    };
    let Ok(permit) = Arc::clone(&connection.all.requests).try_acquire_owned() else {
        magpie_metrics::HTTP_REFUSED_TOTAL.increment(1);
        let why = "too many concurrent requests: try again, or raise http.max_connections";
        return ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why).into_response();
    };
    connection.leave_idle();
    let running = Running {
        connection,
        _permit: permit,
    };
    let response = next.run(request).await;
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    // A streamed response, such as a trace, runs until its body is dropped.
    response.map(|body| {
        Body::from_stream(body.into_data_stream().inspect(move |_| {
            let _ = &running;
        }))
    })
}
