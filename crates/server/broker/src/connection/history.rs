//! Answers the client's requests to `$history/`, `$chats/` and `$timeline/`, on this connection only. Neither a request nor its answer is stored or routed.
//!
//! Requests run one at a time and in order, beside the connection's other work. Each waits until the packets before it are acknowledged, so it
//! sees the client's own messages, and a page that follows a SUBSCRIBE leaves no gap before the live messages.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use futures::future::BoxFuture;
use magpie_audit::What;
use magpie_cluster::HistoryWindow;
use magpie_codec::{Message, ReasonCode, TopicName};
use magpie_session::{Answer, Barrier, chat_topic, history_topic, timeline_topic};

use super::Driver;
use super::requester::Requester;
use crate::chats::MarkerRequest;
use crate::chats::connection::marker_requests::MarkerRequests;
use crate::chats::connection::watches::Watches;
use crate::chats::request::{Answered, ChatRead, ChatRequest, Live};
use crate::delivery::history::request::{Reply, Request};
use crate::delivery::history::{Code, Failure};
use crate::limits::token_bucket::TokenBucket;
use crate::publish::Outgoing;

/// The unanswered requests of a connection.
pub(super) struct HistoryRequests {
    pub(super) rate: TokenBucket,
    queue: VecDeque<Arc<Queued>>,
    /// The read of the first request.
    running: Option<Running>,
    pub(super) marks: MarkerRequests,
    watches: Watches,
}

/// A request within the connection's limits.
enum Admitted {
    Read(Read),
    Mark(TopicName, MarkerRequest),
}

/// A request that waits for its turn.
enum Read {
    History(Request),
    Chats(ChatRead),
}

struct Queued {
    request: Read,
    reply: Reply,
    after: Barrier,
    /// The number of marks that the connection had begun before it.
    marks: u64,
    /// The size of the request's message.
    bytes: usize,
    arrived: Instant,
}

struct Running {
    /// The permissions under which the read started.
    windows: Vec<Vec<HistoryWindow>>,
    answer: BoxFuture<'static, Result<Answered, Failure>>,
}

impl From<ChatRequest> for Admitted {
    fn from(request: ChatRequest) -> Self {
        match request {
            ChatRequest::Read(read) => Self::Read(Read::Chats(read)),
            ChatRequest::Mark(chat, mark) => Self::Mark(chat, mark),
        }
    }
}

impl Read {
    fn cost(&self) -> u64 {
        match self {
            Self::History(it) => it.cost(),
            Self::Chats(it) => it.cost(),
        }
    }

    const fn kind(&self) -> Option<&'static str> {
        match self {
            Self::History(it) => Some(it.kind()),
            Self::Chats(it) => it.kind(),
        }
    }

    /// The client's current permission for each topic of the request.
    fn windows(&self, client: &mut Requester<'_>) -> Vec<Vec<HistoryWindow>> {
        match self {
            Self::History(it) => it.topics().map(|it| client.uncleared_windows(it)).collect(),
            // A list reads the cleared positions together with the markers.
            Self::Chats(it) => it.topics().iter().map(|it| client.windows(it)).collect(),
        }
    }

    const fn live(&self) -> Option<(Live, &TopicName)> {
        match self {
            Self::History(_) => None,
            Self::Chats(it) => it.live(),
        }
    }
}

impl Driver {
    /// `None` if the client has made no request lately, or the connection has closed.
    pub(super) fn requests(&mut self) -> Option<(&mut HistoryRequests, Requester<'_>)> {
        let client = Requester {
            node: &self.node,
            handle: &self.handle,
            session: &mut self.session,
            permissions: self.permissions.as_mut()?,
            out: &mut self.out,
        };
        Some((self.history.as_mut()?, client))
    }

    #[cold]
    pub(super) fn request_history(&mut self, outgoing: &Outgoing, now: Instant) {
        self.history.get_or_insert_with(|| {
            let rate = TokenBucket::new(
                self.node.current.get().history.requests_per_second.into(),
                now,
            );
            Box::new(HistoryRequests {
                rate,
                queue: VecDeque::new(),
                running: None,
                marks: MarkerRequests::new(rate),
                watches: Watches::default(),
            })
        });
        if let Some((requests, mut client)) = self.requests()
            && !requests.accept(&mut client, outgoing, now)
        {
            // No other limit slows down a client whose requests are refused.
            self.rate.count(&self.node, 1, 0, now);
        }
    }

    /// Returns whether it made progress.
    pub(super) fn poll_history(&mut self, cx: &mut Context<'_>) -> bool {
        let Some((requests, mut client)) = self.requests() else {
            return false;
        };
        let has_notices = requests.watches.poll(&mut client, cx);
        if let Some(marked) = requests.marks.poll_done(cx) {
            self.answer_mark(marked);
            return true;
        }
        requests.poll_reads(&mut client, cx) || has_notices
    }

    pub(super) fn check_watches(&mut self) {
        if let Some((requests, mut client)) = self.requests() {
            requests.watches.check(&mut client);
        }
    }
}

impl HistoryRequests {
    pub(super) fn has_unanswered(&self) -> bool {
        !self.queue.is_empty() || self.marks.open() > 0
    }

    /// The approximate memory of the requests that wait.
    pub(super) fn held_bytes(&self) -> usize {
        self.queue.iter().map(|it| it.bytes).sum()
    }

    /// Whether dropping this loses nothing.
    pub(super) fn is_unused(&self, now: Instant) -> bool {
        self.queue.is_empty()
            && self.watches.is_empty()
            && self.marks.is_unused(now)
            && self.rate.full_at() <= now
    }

    /// Acknowledges a request and queues it. A read that is invalid or exceeds a limit is answered at once. A mark is acknowledged when it is done.
    /// Returns false if the request is refused.
    fn accept(&mut self, client: &mut Requester<'_>, outgoing: &Outgoing, now: Instant) -> bool {
        let reply = client.reply_to(&outgoing.message);
        let request = match self.admit(client, &outgoing.message, now) {
            Ok(Admitted::Mark(chat, mark)) => {
                self.marks
                    .start(client, chat, mark, outgoing.ticket, reply, now);
                return true;
            }
            Ok(Admitted::Read(request)) => Ok(request),
            Err(failure) => Err(failure),
        };
        if let Some(ticket) = outgoing.ticket {
            let accepted = Answer::Published(Ok(ReasonCode::Success));
            client.session.handle_answer(ticket, accepted, now);
        }
        match request {
            Ok(request) => {
                self.marks.hurry();
                self.queue.push_back(Arc::new(Queued {
                    request,
                    reply,
                    after: client.session.barrier(),
                    marks: self.marks.begun(),
                    bytes: outgoing.message.bytes(),
                    arrived: now,
                }));
                true
            }
            Err(failure) => {
                client.send_answer(&reply, Err(failure));
                false
            }
        }
    }

    fn admit(
        &mut self,
        client: &mut Requester<'_>,
        message: &Message,
        now: Instant,
    ) -> Result<Admitted, Failure> {
        let topic = message.topic.as_str();
        let payload = &message.payload;
        // A list is parsed only once it is admitted, because that visits all of the user's chats.
        let of_chat = chat_topic(topic).filter(|it| !it.is_empty());
        let of_chat = of_chat.map(|chat| client.parse_chat_request(chat, payload));
        let config = &client.node.config.history;
        if let Some(Ok(mark @ ChatRequest::Mark(..))) = of_chat {
            return Ok(mark.into());
        }
        let open = self.queue.len();
        if open >= config.pending_requests {
            let error = format!("{open} requests are unanswered: wait for their answers");
            return Err(Failure::new(Code::RateLimited, error));
        }
        if !self.rate.try_take(1, now) {
            let error = format!(
                "more than {} requests per second: retry later",
                self.rate.per_s()
            );
            return Err(Failure::new(Code::RateLimited, error));
        }
        let request = match (of_chat, history_topic(topic)) {
            (Some(request), _) => request?.into(),
            (None, Some(topic)) => Admitted::Read(Read::History(Request::parse(topic, payload)?)),
            (None, None) => match timeline_topic(topic) {
                Some(rest) => client.parse_timeline_request(rest, payload)?.into(),
                None => client.parse_chat_request("", payload)?.into(),
            },
        };
        if let Admitted::Read(request) = &request {
            // A list may overdraw the bucket, which delays the next request.
            self.rate.take(request.cost() - 1, now);
        }
        Ok(request)
    }

    /// Starts or advances the first request.
    fn poll_reads(&mut self, client: &mut Requester<'_>, cx: &mut Context<'_>) -> bool {
        let Some(first) = self.queue.front().cloned() else {
            return false;
        };
        let Some(running) = &mut self.running else {
            magpie_failpoint::case!(
                "only a marker holds back a request",
                !self.marks.has_done(first.marks) && client.session.has_acknowledged(first.after)
            );
            // A client that does not read its answers gets no further ones.
            let may_start = self.marks.has_done(first.marks)
                && client.session.has_acknowledged(first.after)
                && client.out.can_write(client.node);
            if may_start {
                self.start(client, first);
            }
            return may_start;
        };
        let Poll::Ready(answer) = running.answer.as_mut().poll(cx) else {
            return false;
        };
        let windows = self.running.take().map(|it| it.windows);
        // If the permissions changed during the read, the request runs again under the new ones.
        if windows == Some(first.request.windows(client)) {
            self.queue.pop_front();
            let answer = answer.and_then(|(payload, notices)| {
                let watch = first.request.live().zip(notices);
                watch.map_or(Ok(()), |((_, chat), notices)| {
                    self.watches.add(client, chat, notices)
                })?;
                Ok(payload)
            });
            client.send_answer(&first.reply, answer);
            if let Some(kind) = first.request.kind() {
                let durations = magpie_metrics::HISTORY_REQUEST_DURATION_SECONDS.with(kind);
                durations.record(first.arrived.elapsed());
            }
        }
        true
    }

    fn start(&mut self, client: &mut Requester<'_>, queued: Arc<Queued>) {
        let windows = queued.request.windows(client);
        // A member may use a chat without the permission to read its history.
        if let Read::History(request) = &queued.request
            && let Some((denied, _)) = request.topics().zip(&windows).find(|(_, it)| it.is_empty())
        {
            let access = &client.node.access;
            let topic = Some(denied.as_str());
            access.refused(What::History, "no rule allows it", client.handle, topic);
        }
        let node = Arc::clone(client.node);
        let permitted = windows.clone();
        let checked = queued.request.live().map_or(Ok(()), |(live, chat)| {
            self.watches.begin_live(client, live, chat)
        });
        let answer = Box::pin(async move {
            checked?;
            let envelope = &queued.reply.envelope;
            let bytes = node.config.history.answer_bytes();
            match &queued.request {
                Read::History(it) => {
                    let answering = it.answer(&node.history, permitted, envelope, bytes);
                    Ok((answering.await?, None))
                }
                Read::Chats(it) => it.answer(&node.chats, permitted, envelope, bytes).await,
            }
        });
        let memory = client.node.memory.clone();
        let bytes_of = |it: &Result<Answered, _>| it.as_ref().map_or(0, |it| it.0.len());
        let answer = Box::pin(async move { memory.read(answer, bytes_of).await });
        self.running = Some(Running { windows, answer });
    }
}
