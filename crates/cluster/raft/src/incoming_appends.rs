//! The requests of an append stream on a follower. Its failure is the first sign that a leader's process has exited (ADR 13).

use std::sync::Arc;

use futures::FutureExt as _;
use futures::stream::{self, BoxStream, StreamExt as _};
use openraft::raft::AppendEntriesRequest;
use tokio::sync::Notify;
use tonic::Status;
use tracing::Span;

use super::entry::Types;
use super::lineage::Lineage;
use super::proto::AppendRequest;
use super::wire;

/// A request, with the lineage of its leader if it is the first.
type Append = (AppendEntriesRequest<Types>, Option<Lineage>);
type Received = BoxStream<'static, Result<AppendRequest, Status>>;

/// Decodes the requests. A transport error or a malformed request notifies `broken` and ends them, and the leader opens a new stream.
pub(super) fn decode(
    received: Received,
    broken: Arc<Notify>,
    span: Span,
) -> BoxStream<'static, Append> {
    let incoming = Incoming {
        received: received.fuse(),
        broken,
        span,
    };
    let next = |mut it: Incoming| async move { Some((it.next().await?, it)) };
    stream::unfold(incoming, next).boxed()
}

struct Incoming {
    received: stream::Fuse<Received>,
    broken: Arc<Notify>,
    span: Span,
}

impl Incoming {
    async fn next(&mut self) -> Option<Append> {
        let request = self.received.next().await?.and_then(|mut request| {
            let lineage = request.lineage.take();
            Ok((wire::to_append(request)?, lineage))
        });
        if let Err(status) = &request {
            tracing::debug!(parent: &self.span, %status, "append stream failed");
            self.broken.notify_one();
        }
        request.ok()
    }
}

impl Drop for Incoming {
    /// A failed connection also drops the replies, upon which openraft drops the requests, possibly before it has read the error.
    fn drop(&mut self) {
        while let Some(Some(_)) = self.next().now_or_never() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_reported_even_if_the_stream_is_dropped_unread() {
        let is_reported = |received: Received| {
            let broken = Arc::new(Notify::new());
            drop(decode(received, Arc::clone(&broken), Span::none()));
            broken.notified().now_or_never().is_some()
        };
        let failed = stream::iter([Err(Status::unknown("broken pipe"))]);
        assert!(is_reported(failed.boxed()));
        assert!(!is_reported(stream::pending().boxed()));
        assert!(!is_reported(stream::empty().boxed()));
    }
}
