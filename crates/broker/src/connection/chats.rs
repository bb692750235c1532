//! The connection's part in chats: commits the client's marks, and sends it notices. Its other requests run in `history`.
//!
//! A mark runs in a task of its own, so that it waits for no read, and takes effect even if a DISCONNECT follows at once.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use futures::FutureExt as _;
use magpie_access::{Action, Modes};
use magpie_cluster::Hurry;
use magpie_codec::{Message, PublishHeader, ReasonCode, Text, TopicName, publish_bytes};
use magpie_session::{Answer, Ticket};
use tokio::sync::{oneshot, watch};

use super::Driver;
use crate::auth::memberships::UserMemberships;
use crate::chats::request::{ChatRequest, plain_notice};
use crate::chats::{MarkRequest, Marked};
use crate::delivery::history::request::Reply;
use crate::delivery::history::{Code, Failure};
use crate::limits::token_bucket::TokenBucket;
use crate::task;

/// The marks of a connection that are not answered yet, in order.
pub(super) struct Marks {
    /// Unlike a read, a mark above this rate or the limit on open requests is not refused: reading pauses.
    rate: TokenBucket,
    paused_until: Option<Instant>,
    open: VecDeque<(OpenMark, oneshot::Receiver<Result<Marked, Failure>>)>,
    done: u64,
    /// Resolves when the latest change of a mute is done. Unlike read markers, mutes depend on their order.
    last_mute: Option<oneshot::Receiver<()>>,
    /// While this exists, the marks at QoS 0 may wait for those of other connections.
    patience: Option<watch::Sender<()>>,
}

pub(super) struct OpenMark {
    ticket: Option<Ticket>,
    reply: Reply,
    /// The answer to the previous mark of the same chat, which may have committed later than this one.
    previous: Option<Marked>,
}

impl Marks {
    pub(super) const fn new(rate: TokenBucket) -> Self {
        Self {
            rate,
            paused_until: None,
            open: VecDeque::new(),
            done: 0,
            last_mute: None,
            patience: None,
        }
    }

    /// Has the open marks committed at once, because something waits for them. The end of the connection does this too.
    pub(super) fn hurry(&mut self) {
        self.patience = None;
    }

    fn until_hurried(&mut self) -> Hurry {
        let mut patience = self.patience.get_or_insert_default().subscribe();
        Box::pin(async move { drop(patience.changed().await) })
    }

    pub(super) fn open(&self) -> usize {
        self.open.len()
    }

    pub(super) fn paused_until(&self, now: Instant) -> Option<Instant> {
        self.paused_until.filter(|until| *until > now)
    }

    pub(super) fn is_unused(&self, now: Instant) -> bool {
        self.open.is_empty() && self.rate.full_at() <= now
    }

    pub(super) fn begun(&self) -> u64 {
        self.done + self.open.len() as u64
    }

    pub(super) const fn has_done(&self, count: u64) -> bool {
        self.done >= count
    }

    /// Takes the first mark, once it has its result.
    pub(super) fn poll_done(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Option<(OpenMark, Result<Marked, Failure>)> {
        let Poll::Ready(result) = self.open.front_mut()?.1.poll_unpin(cx) else {
            return None;
        };
        self.done += 1;
        let stopping = |_| Err(Failure::new(Code::Unavailable, "the node is stopping"));
        let (mut mark, mut result) = (self.open.pop_front()?.0, result.unwrap_or_else(stopping));
        if let Ok(marked) = &mut result {
            let is_newer = |it: &Marked| marked.index.is_some() && it.index > marked.index;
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

impl Driver {
    /// From its first request on, the client gets notices, so it misses no change after that request's read.
    pub(super) fn parse_chat_request(
        &mut self,
        chat: &str,
        payload: &[u8],
    ) -> Result<ChatRequest, Failure> {
        let anonymous = || {
            Failure::new(
                Code::NotAuthorized,
                "chats are only for clients with an authenticated user name",
            )
        };
        let user = self.user().ok_or_else(anonymous)?;
        self.session.listen_to_chats();
        let permissions = self.permissions.as_ref().ok_or_else(anonymous)?;
        let (policy, subject) = (self.node.access.policy(), &permissions.identity().subject);
        let is_denied =
            |chat: &str| policy.undenied(subject, Action::Subscribe, chat) == Modes::NONE;
        if !chat.is_empty() && is_denied(chat) {
            return Err(denied());
        }
        let chats = || {
            let filters = permissions
                .memberships()
                .into_iter()
                .flat_map(|it| it.subscriptions());
            let chats = filters.filter_map(|(filter, _)| TopicName::try_from(filter.as_str()).ok());
            chats.filter(|it| !is_denied(it.as_str())).collect()
        };
        ChatRequest::parse(chat, payload, user, chats)
    }

    pub(super) fn start_mark(
        &mut self,
        chat: TopicName,
        mark: MarkRequest,
        ticket: Option<Ticket>,
        reply: Reply,
        now: Instant,
    ) {
        let (Some(user), Some(client), Some(history)) = (
            self.user(),
            self.handle.client().cloned(),
            &mut self.history,
        ) else {
            return;
        };
        let pause = history.marks.rate.take(1, now);
        history.marks.paused_until = now.checked_add(pause);
        let is_full = history.marks.open() + 1 >= self.node.config.history.pending_requests;
        if !pause.is_zero() || is_full {
            metrics::counter!("magpie_chat_marks_throttled_total").increment(1);
        }
        // Marks are answered in order, so one that cannot wait hurries the earlier ones.
        let can_wait = ticket.is_none() && mark.muted_until_ms.is_none() && !is_full;
        let hurry = can_wait.then(|| history.marks.until_hurried());
        if !can_wait {
            history.marks.hurry();
        }
        let (chats, (reply_to, result)) = (Arc::clone(&self.node.chats), oneshot::channel());
        let (ending, ended) = oneshot::channel();
        let previous = mark
            .muted_until_ms
            .and_then(|_| history.marks.last_mute.replace(ended));
        let open = OpenMark {
            ticket,
            reply,
            previous: None,
        };
        history.marks.open.push_back((open, result));
        task::spawn(async move {
            if let Some(previous) = previous {
                let _ = previous.await;
            }
            // The connection may have closed.
            let _ = reply_to.send(chats.mark(user, chat, client, mark, hurry).await);
            drop(ending);
        });
    }

    /// A mark whose outcome is unknown is not acknowledged, so that its client retries.
    pub(super) fn answer_mark(
        &mut self,
        (OpenMark { ticket, reply, .. }, result): (OpenMark, Result<Marked, Failure>),
    ) {
        let answer = match &result {
            Err(failure) if failure.code == Code::Unavailable => Answer::PublishUnknown,
            _ => Answer::Published(Ok(ReasonCode::Success)),
        };
        if let Some(ticket) = ticket {
            let now = Instant::now();
            self.session.handle_answer(ticket, answer, now);
            self.drain(now);
        }
        if self.end.is_none() {
            self.send_answer(&reply, result.map(|it| reply.envelope.marked(&it)));
        }
    }

    /// Tells a listening client of the chats that its user has joined and left. Another part of history counts as a join, because a
    /// device must then fetch its copy again.
    pub(super) fn send_membership_notices(
        &mut self,
        before: Option<&UserMemberships>,
        now: &UserMemberships,
    ) {
        if !self.session.listens_to_chats() {
            return;
        }
        let (earlier, current) = (
            before.into_iter().flat_map(UserMemberships::subscriptions),
            now.subscriptions(),
        );
        let left = earlier.filter(|(filter, _)| now.qos_of(filter).is_none());
        let joined = current.filter(|(filter, _)| {
            before.and_then(|it| it.history_of(filter.as_str())) != now.history_of(filter.as_str())
        });
        let events = (left.map(|it| (it.0, "left"))).chain(joined.map(|it| (it.0, "joined")));
        for notice in events.filter_map(|(filter, event)| plain_notice(filter.as_str(), event)) {
            self.send_chat_notice(&notice);
        }
    }

    /// A client that does not read misses notices.
    pub(super) fn send_chat_notice(&mut self, notice: &Message) {
        if self.session.listens_to_chats() && self.can_write() {
            self.send_notice(notice);
        }
    }

    pub(super) fn send_notice(&mut self, notice: &Message) {
        let header = PublishHeader::default();
        let bytes = publish_bytes(self.session.version(), &header, notice);
        // [MQTT-3.1.2-24]
        let fits = bytes.is_ok_and(|bytes| {
            self.session
                .packet_bytes_max()
                .is_none_or(|max| bytes <= max as usize)
        });
        if fits {
            self.send_message(&header, notice);
        }
    }

    pub(super) fn user(&self) -> Option<Text> {
        self.permissions.as_ref()?.username().cloned()
    }
}

pub(super) fn denied() -> Failure {
    Failure::new(Code::NotAuthorized, "an ACL rule denies this chat")
}
