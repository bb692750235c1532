//! Commits the client's marker requests. Its other requests run in `connection::history`.
//!
//! A marker request runs in a task of its own, so that it waits for no read, and takes effect even if a DISCONNECT follows at once.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use futures::FutureExt as _;
use magpie_cluster::Hurry;
use magpie_codec::TopicName;
use magpie_session::Ticket;
use tokio::sync::{oneshot, watch};

use crate::chats::{MarkerRequest, MarkerState};
use crate::connection::requester::Requester;
use crate::delivery::history::request::Reply;
use crate::delivery::history::{Code, Failure};
use crate::limits::token_bucket::TokenBucket;
use crate::task;

/// The marker requests of a connection that are not answered yet, in order.
pub(crate) struct MarkerRequests {
    /// Unlike a read, a marker request above this rate or the limit on open requests is not refused: reading pauses.
    pub(crate) rate: TokenBucket,
    paused_until: Option<Instant>,
    open: VecDeque<(
        OpenMarkerRequest,
        oneshot::Receiver<Result<MarkerState, Failure>>,
    )>,
    done: u64,
    /// Resolves when the latest marker request is done that [depends on its order](MarkerRequest::is_ordered).
    last_ordered: Option<oneshot::Receiver<()>>,
    /// While this exists, the marker requests at QoS 0 may wait for those of other connections.
    patience: Option<watch::Sender<()>>,
}

pub(crate) struct OpenMarkerRequest {
    pub(crate) ticket: Option<Ticket>,
    pub(crate) reply: Reply,
    /// The answer to the previous marker request of the same chat, which may have committed later than this one.
    previous: Option<MarkerState>,
}

impl MarkerRequests {
    pub(crate) const fn new(rate: TokenBucket) -> Self {
        Self {
            rate,
            paused_until: None,
            open: VecDeque::new(),
            done: 0,
            last_ordered: None,
            patience: None,
        }
    }

    pub(crate) fn start(
        &mut self,
        client: &Requester<'_>,
        chat: TopicName,
        mark: MarkerRequest,
        ticket: Option<Ticket>,
        reply: Reply,
        now: Instant,
    ) {
        let user = client.permissions.username().cloned();
        let (Some(user), Some(by)) = (user, client.handle.client().cloned()) else {
            return;
        };
        let pause = self.rate.take(1, now);
        self.paused_until = now.checked_add(pause);
        let is_full = self.open() + 1 >= client.node.config.history.pending_requests;
        if !pause.is_zero() || is_full {
            magpie_metrics::CHAT_MARKS_THROTTLED_TOTAL.increment(1);
        }
        // Marks are answered in order, so one that cannot wait hurries the earlier ones.
        let can_wait = ticket.is_none() && mark.only_reads() && !is_full;
        let hurry = can_wait.then(|| self.until_hurried());
        if !can_wait {
            self.hurry();
        }
        let (chats, (reply_to, result)) = (Arc::clone(&client.node.chats), oneshot::channel());
        let (ending, ended) = oneshot::channel();
        let previous = mark.is_ordered().then(|| self.last_ordered.replace(ended));
        let open = OpenMarkerRequest {
            ticket,
            reply,
            previous: None,
        };
        self.open.push_back((open, result));
        let authorized = chats.authorize_mark(client.permissions, &chat);
        task::spawn(async move {
            if let Some(previous) = previous.flatten() {
                let _ = previous.await;
            }
            let marked = match authorized {
                Ok(()) => chats.mark(user, chat, by, mark, hurry).await,
                Err(failure) => Err(failure),
            };
            // The connection may have closed.
            let _ = reply_to.send(marked);
            drop(ending);
        });
    }

    /// Has the open marks committed at once, because something waits for them. The end of the connection does this too.
    pub(crate) fn hurry(&mut self) {
        self.patience = None;
    }

    fn until_hurried(&mut self) -> Hurry {
        let mut patience = self.patience.get_or_insert_default().subscribe();
        Box::pin(async move { drop(patience.changed().await) })
    }

    pub(crate) fn open(&self) -> usize {
        self.open.len()
    }

    pub(crate) fn paused_until(&self, now: Instant) -> Option<Instant> {
        self.paused_until.filter(|until| *until > now)
    }

    pub(crate) fn is_unused(&self, now: Instant) -> bool {
        self.open.is_empty() && self.rate.full_at() <= now
    }

    pub(crate) fn begun(&self) -> u64 {
        self.done + self.open.len() as u64
    }

    pub(crate) const fn has_done(&self, count: u64) -> bool {
        self.done >= count
    }

    /// Takes the first mark, once it has its result.
    pub(crate) fn poll_done(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Option<(OpenMarkerRequest, Result<MarkerState, Failure>)> {
        let Poll::Ready(result) = self.open.front_mut()?.1.poll_unpin(cx) else {
            return None;
        };
        self.done += 1;
        let stopping = |_| Err(Failure::new(Code::Unavailable, "the node is stopping"));
        let (mut mark, mut result) = (self.open.pop_front()?.0, result.unwrap_or_else(stopping));
        if let Ok(marked) = &mut result {
            let is_newer = |it: &MarkerState| marked.index.is_some() && it.index > marked.index;
            if let Some(newer) = mark.previous.take().filter(is_newer) {
                *marked = newer;
            }
            let later = self.open.iter_mut().map(|it| &mut it.0);
            for later in later.filter(|it| it.reply.message.topic == mark.reply.message.topic) {
                later.previous = Some(marked.clone());
            }
        }
        Some((mark, result))
    }
}
