//! Answers the client's requests to `$history/` and `$chats/`, on this connection only. Neither a request nor its answer is stored or routed.
//!
//! Requests run one at a time and in order, beside the connection's other work. Each waits until the packets before it are acknowledged, so it
//! sees the client's own messages, and a page that follows a SUBSCRIBE leaves no gap before the live messages.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use futures::future::BoxFuture;
use magpie_audit::What;
use magpie_cluster::HistoryWindow;
use magpie_codec::{
    Message, MessageProperties, PublishHeader, ReasonCode, TopicName, VARIABLE_INT_MAX,
    publish_bytes,
};
use magpie_session::{Answer, Barrier, chat_topic, history_topic};

use super::Driver;
use super::chats::Marks;
use super::watches::Watch;
use crate::chats::MarkRequest;
use crate::chats::request::{Answered, ChatRead, ChatRequest, Live};
use crate::delivery::history::request::{Envelope, Reply, Request, id_of};
use crate::delivery::history::{Code, Failure, count_request};
use crate::limits::token_bucket::TokenBucket;
use crate::metrics::DropCause;
use crate::publish::Outgoing;

/// A payload can lengthen a packet's Remaining Length by this many bytes.
const LENGTH_BYTES_MAX: usize = 3;

/// The unanswered requests of a connection.
pub(super) struct HistoryRequests {
    rate: TokenBucket,
    queue: VecDeque<Arc<Queued>>,
    /// The read of the first request.
    running: Option<Running>,
    pub(super) marks: Marks,
    pub(super) watches: Vec<Watch>,
}

/// A request within the connection's limits.
enum Admitted {
    Read(Read),
    Mark(TopicName, MarkRequest),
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

    const fn live(&self) -> Option<(Live, &TopicName)> {
        match self {
            Self::History(_) => None,
            Self::Chats(it) => it.live(),
        }
    }
}

impl HistoryRequests {
    /// Whether dropping this loses nothing.
    pub(super) fn is_unused(&self, now: Instant) -> bool {
        self.queue.is_empty()
            && self.watches.is_empty()
            && self.marks.is_unused(now)
            && self.rate.full_at() <= now
    }
}

impl Driver {
    /// Acknowledges a request and queues it. A read that is invalid or exceeds a limit is answered at once. A mark is acknowledged when it is done.
    #[cold]
    pub(super) fn request_history(&mut self, outgoing: &Outgoing, now: Instant) {
        let reply = self.reply_to(&outgoing.message);
        let request = match self.admit_request(&outgoing.message, now) {
            Ok(Admitted::Mark(chat, mark)) => {
                return self.start_mark(chat, mark, outgoing.ticket, reply, now);
            }
            Ok(Admitted::Read(request)) => Ok(request),
            Err(failure) => Err(failure),
        };
        if let Some(ticket) = outgoing.ticket {
            let accepted = Answer::Published(Ok(ReasonCode::Success));
            self.session.handle_answer(ticket, accepted, now);
        }
        match request {
            Ok(request) => {
                let after = self.session.barrier();
                if let Some(history) = &mut self.history {
                    history.marks.hurry();
                    let marks = history.marks.begun();
                    history.queue.push_back(Arc::new(Queued {
                        request,
                        reply,
                        after,
                        marks,
                    }));
                }
            }
            Err(failure) => {
                // No other limit slows down a client whose requests are refused.
                self.is_too_fast(1, 0, now);
                self.send_answer(&reply, Err(failure));
            }
        }
    }

    fn admit_request(&mut self, message: &Message, now: Instant) -> Result<Admitted, Failure> {
        let (topic, payload) = (message.topic.as_str(), &message.payload);
        // A list is parsed only once it is admitted, because that visits all of the user's chats.
        let of_chat = chat_topic(topic).filter(|it| !it.is_empty());
        let of_chat = of_chat.map(|chat| self.parse_chat_request(chat, payload));
        let config = &self.node.config.history;
        let history = self.history.get_or_insert_with(|| {
            let rate = TokenBucket::new(config.requests_per_second.into(), now);
            Box::new(HistoryRequests {
                rate,
                queue: VecDeque::new(),
                running: None,
                marks: Marks::new(rate),
                watches: Vec::new(),
            })
        });
        if let Some(Ok(mark @ ChatRequest::Mark(..))) = of_chat {
            return Ok(mark.into());
        }
        let open = history.queue.len();
        if open >= config.pending_requests {
            let error = format!("{open} requests are unanswered: wait for their answers");
            return Err(Failure::new(Code::RateLimited, error));
        }
        if !history.rate.try_take(1, now) {
            let error = format!(
                "more than {} requests per second: retry later",
                config.requests_per_second
            );
            return Err(Failure::new(Code::RateLimited, error));
        }
        let request = match (of_chat, history_topic(topic)) {
            (Some(request), _) => request?.into(),
            (None, Some(topic)) => Admitted::Read(Read::History(Request::parse(topic, payload)?)),
            (None, None) => self.parse_chat_request("", payload)?.into(),
        };
        if let (Admitted::Read(request), Some(history)) = (&request, &mut self.history) {
            // A list may overdraw the bucket, which delays the next request.
            history.rate.take(request.cost() - 1, now);
        }
        Ok(request)
    }

    /// The answer goes to the request's own topic. A Response Topic is ignored, because other clients could subscribe to it.
    fn reply_to(&self, request: &Message) -> Reply {
        let correlation = request
            .properties
            .as_ref()
            .and_then(|it| it.correlation_data.as_ref());
        let message = Message {
            properties: correlation.map(|data| {
                Box::new(MessageProperties {
                    correlation_data: Some(Bytes::copy_from_slice(data)),
                    ..MessageProperties::default()
                })
            }),
            ..Message::new(request.topic.compact(), Bytes::new())
        };
        let head_bytes = publish_bytes(self.session.version(), &PublishHeader::default(), &message);
        let packet_bytes_max = self.session.packet_bytes_max().unwrap_or(VARIABLE_INT_MAX) as usize;
        let envelope = Envelope {
            id: id_of(&request.payload),
            bytes_max: head_bytes.map_or(0, |it| {
                packet_bytes_max.saturating_sub(it + LENGTH_BYTES_MAX)
            }),
        };
        Reply { message, envelope }
    }

    /// Returns whether it made progress.
    #[inline]
    pub(super) fn poll_history(&mut self, cx: &mut Context<'_>) -> bool {
        self.history.is_some() && (self.poll_watches(cx) | self.poll_requests(cx))
    }

    /// Starts or advances the first request.
    fn poll_requests(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(history) = &mut self.history else {
            return false;
        };
        if let Some(marked) = history.marks.poll_done(cx) {
            self.answer_mark(marked);
            return true;
        }
        let Some(first) = history.queue.front().cloned() else {
            return false;
        };
        let Some(running) = &mut history.running else {
            magpie_failpoint::case!(
                "only a marker holds back a request",
                !history.marks.has_done(first.marks) && self.session.has_acknowledged(first.after)
            );
            // A client that does not read its answers gets no further ones.
            let may_start = history.marks.has_done(first.marks)
                && self.session.has_acknowledged(first.after)
                && self.can_write();
            if may_start {
                self.start_request(first);
            }
            return may_start;
        };
        let Poll::Ready(answer) = running.answer.as_mut().poll(cx) else {
            return false;
        };
        let windows = history.running.take().map(|it| it.windows);
        // If the permissions changed during the read, the request runs again under the new ones.
        if windows == Some(self.request_windows(&first.request)) {
            if let Some(history) = &mut self.history {
                history.queue.pop_front();
            }
            let answer = answer.and_then(|(payload, notices)| {
                let watch = first.request.live().zip(notices);
                watch.map_or(Ok(()), |((_, chat), notices)| self.add_watch(chat, notices))?;
                Ok(payload)
            });
            self.send_answer(&first.reply, answer);
        }
        true
    }

    fn start_request(&mut self, queued: Arc<Queued>) {
        let windows = self.request_windows(&queued.request);
        // A member may use a chat without the permission to read its history.
        if let Read::History(request) = &queued.request
            && let Some((denied, _)) = request.topics().zip(&windows).find(|(_, it)| it.is_empty())
        {
            self.audit(What::History, "no rule allows it", denied.as_str());
        }
        let (node, permitted) = (Arc::clone(&self.node), windows.clone());
        let checked = queued
            .request
            .live()
            .map_or(Ok(()), |(live, chat)| self.begin_live(live, chat));
        let answer = Box::pin(async move {
            checked?;
            let (envelope, bytes) = (&queued.reply.envelope, node.config.history.answer_bytes());
            match &queued.request {
                Read::History(it) => {
                    let answering = it.answer(&node.history, permitted, envelope, bytes);
                    Ok((answering.await?, None))
                }
                Read::Chats(it) => it.answer(&node.chats, permitted, envelope, bytes).await,
            }
        });
        if let Some(history) = &mut self.history {
            history.running = Some(Running { windows, answer });
        }
    }

    /// The client's current permission for each topic of a request.
    fn request_windows(&mut self, request: &Read) -> Vec<Vec<HistoryWindow>> {
        let (node, permissions) = (&self.node, &mut self.permissions);
        let windows_of = |topic: &TopicName| {
            let partition = node.cluster.partition_of(topic);
            let permissions = permissions.as_mut();
            permissions.map_or_else(Vec::new, |it| {
                it.history_windows(&node.access, topic.as_str(), partition)
            })
        };
        match request {
            Read::History(it) => it.topics().map(windows_of).collect(),
            Read::Chats(it) => it.topics().iter().map(windows_of).collect(),
        }
    }

    pub(super) fn send_answer(&mut self, reply: &Reply, answer: Result<Vec<u8>, Failure>) {
        count_request("mqtt", &answer);
        let payload = answer.unwrap_or_else(|failure| reply.envelope.failure(failure));
        // [MQTT-3.1.2-24]
        if payload.len() > reply.envelope.bytes_max {
            return self.node.metrics.dropped.count(DropCause::TooLarge, 1);
        }
        let message = Message {
            payload: payload.into(),
            ..reply.message.clone()
        };
        self.send_message(&PublishHeader::default(), &message);
    }
}
