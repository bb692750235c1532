//! Keeps HTTP requests within the node's budget for memory.
//!
//! A large body or response needs a reservation, and gets 503 without one. Small ones need none,
//! because `http.max_connections` bounds their sum, so an operator can always look at a full node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::extract::{Request, State};
use axum::http::header::RETRY_AFTER;
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use magpie_broker::{Memory, MemoryAction, Reservation};
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::connections::Connection;
use crate::error::ApiError;
use crate::state::SharedState;

/// A body or response up to this size needs no reservation.
const SMALL_BYTES: u64 = 64 << 10;
/// No route reads a larger body.
const BODY_BYTES_MAX: u64 = 16 << 20;
/// A body is in memory several times: as received, joined, parsed, and encoded for the log.
const BODY_FACTOR: u64 = 5;
/// A client that has not read its response by then loses it, if other requests need the memory.
const READ_WITHIN: Duration = Duration::from_secs(5);
/// These read no stored messages, and must answer at once when memory is short.
const DIAGNOSES: [&str; 4] = [
    "/api/v1/status",
    "/api/v1/alarms",
    "/api/v1/resources",
    "/api/v1/nodes",
];

/// Middleware for authorized requests.
pub(crate) async fn admit(
    State(state): State<SharedState>,
    request: Request,
    next: Next,
) -> Response {
    let memory = &state.memory;
    if memory.usage().is_none() || DIAGNOSES.contains(&request.uri().path()) {
        return next.run(request).await;
    }
    let connection = request.extensions().get::<Arc<Connection>>();
    let displaced = connection.map(|it| it.displaced.clone());
    let is_read = request.method() == Method::GET;
    let response = if is_read {
        let running = Box::pin(next.run(request));
        Some(memory.read(running, |it| length(it) as usize).await)
    } else {
        run_with_body(memory, request, next).await
    };
    let answered = match (response, displaced) {
        (Some(response), Some(displaced)) if length(&response) > SMALL_BYTES => {
            hold(memory, response, displaced, is_read).await
        }
        (response, _) => response,
    };
    answered.unwrap_or_else(|| {
        memory.note(MemoryAction::RefuseRequest, 1);
        let why = "the node is short of memory: try again, or use a smaller body or page";
        let error = ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why);
        ([(RETRY_AFTER, "1")], error).into_response()
    })
}

/// Runs a request with a body. `None` means that its handler has not received all of it.
async fn run_with_body(memory: &Memory, request: Request, next: Next) -> Option<Response> {
    match request.body().size_hint().exact() {
        Some(..=SMALL_BYTES) => return Some(next.run(request).await),
        Some(length) => {
            let _reservation = memory.reserve(length.min(BODY_BYTES_MAX) * BODY_FACTOR)?;
            return Some(next.run(request).await);
        }
        None => {}
    }
    // The reservations must outlast the body, which the handler drops when it has read it.
    let chunked = Arc::new(Chunked::default());
    let (ours, memory, mut length) = (Arc::clone(&chunked), memory.clone(), 0);
    let reserving = move |chunk: Result<Bytes, axum::Error>| {
        let bytes = chunk.as_ref().map_or(0, Bytes::len) as u64;
        // Tiny chunks share a reservation.
        let steps = (length + bytes) / SMALL_BYTES - length / SMALL_BYTES;
        length += bytes;
        if steps > 0 {
            let Some(reservation) = memory.reserve(steps * SMALL_BYTES * BODY_FACTOR) else {
                ours.is_refused.store(true, Ordering::Relaxed);
                return Err(axum::Error::new("memory is short"));
            };
            ours.reservations.lock().push(reservation);
        }
        chunk
    };
    let request = request.map(|body| Body::from_stream(body.into_data_stream().map(reserving)));
    let response = next.run(request).await;
    (!chunked.is_refused.load(Ordering::Relaxed)).then_some(response)
}

/// The memory of a body whose length is not announced.
#[derive(Default)]
struct Chunked {
    reservations: Mutex<Vec<Reservation>>,
    is_refused: AtomicBool,
}

/// 0 for a stream, which is produced as fast as it is read.
fn length(response: &Response) -> u64 {
    response.body().size_hint().exact().unwrap_or(0)
}

/// Reserves the memory of a response until it is written. Only that of a read may be discarded.
async fn hold(
    memory: &Memory,
    response: Response,
    displaced: CancellationToken,
    is_read: bool,
) -> Option<Response> {
    // A buffer that has grown by doubling may be twice as large as its content.
    let reservation = memory.reserve(length(&response) * 2);
    if is_read && reservation.is_none() {
        return None;
    }
    let (parts, body) = response.into_parts();
    let is_sent = CancellationToken::new();
    let unsent = Unsent {
        bytes: axum::body::to_bytes(body, usize::MAX).await.ok()?,
        _reservation: reservation,
        _is_sent: is_sent.clone().drop_guard(),
    };
    tokio::spawn(is_sent.run_until_cancelled_owned(close_if_unread(memory.clone(), displaced)));
    Some(Response::from_parts(
        parts,
        Bytes::from_owner(unsent).into(),
    ))
}

/// A response body that keeps its reservation until its last byte is written.
struct Unsent {
    bytes: Bytes,
    _reservation: Option<Reservation>,
    _is_sent: DropGuard,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

async fn close_if_unread(memory: Memory, displaced: CancellationToken) {
    tokio::time::sleep(READ_WITHIN).await;
    while !memory.is_contended() {
        tokio::time::sleep(READ_WITHIN).await;
    }
    memory.note(MemoryAction::RefuseRequest, 1);
    displaced.cancel();
}
