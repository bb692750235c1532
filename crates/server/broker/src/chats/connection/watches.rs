//! The chats that the client watches. A watch ends with the notice `stale` when it has missed notices, or has lost its permission.

use std::task::{Context, Poll};

use futures::stream::{self, BoxStream, StreamExt as _};
use magpie_codec::{QoS, TopicName};

use crate::chats::request::{Live, plain_notice};
use crate::chats::watches::{Batch, Notices};
use crate::connection::requester::Requester;
use crate::delivery::history::{Code, Failure};

/// The most watches of one connection.
const WATCHES_MAX: usize = 16;

/// The watches of one connection.
#[derive(Default)]
pub(crate) struct Watches(Vec<Watch>);

struct Watch {
    chat: TopicName,
    /// It ends when the watch has missed notices.
    notices: BoxStream<'static, Batch>,
}

impl Watches {
    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Checks a request when its turn has come. A watch replaces an earlier one of its chat.
    pub(crate) fn begin_live(
        &mut self,
        client: &mut Requester<'_>,
        live: Live,
        chat: &TopicName,
    ) -> Result<(), Failure> {
        if let Live::Watch | Live::Unwatch = live {
            self.0.retain(|it| it.chat != *chat);
            if live == Live::Unwatch {
                return Ok(());
            }
            if self.0.len() >= WATCHES_MAX {
                let error = format!(
                    "a connection may watch at most {WATCHES_MAX} chats: end a watch first"
                );
                return Err(Failure::new(Code::RateLimited, error));
            }
        }
        client.may_watch(chat)?;
        let access = &client.node.access;
        let permissions = &mut client.permissions;
        if live == Live::Typing && !permissions.may_publish(access, chat, QoS::AtLeastOnce, false) {
            return Err(Failure::new(
                Code::NotAuthorized,
                "the user may not publish to this chat",
            ));
        }
        Ok(())
    }

    /// Begins to forward notices, unless the permission has ended during the read of the members.
    pub(crate) fn add(
        &mut self,
        client: &Requester<'_>,
        chat: &TopicName,
        notices: Notices,
    ) -> Result<(), Failure> {
        client.may_watch(chat)?;
        let notices =
            stream::unfold(notices, async |mut it| Some((it.recv().await.ok()?, it))).boxed();
        let chat = chat.compact();
        self.0.push(Watch { chat, notices });
        Ok(())
    }

    /// Forwards one batch of notices, and returns whether there was one. A client that does not read falls behind.
    pub(crate) fn poll(&mut self, client: &mut Requester<'_>, cx: &mut Context<'_>) -> bool {
        if !client.out.can_write(client.node) {
            return false;
        }
        let mut watches = self.0.iter_mut();
        let ready = watches.find_map(|it| match it.notices.poll_next_unpin(cx) {
            Poll::Ready(batch) => Some((it.chat.clone(), batch)),
            Poll::Pending => None,
        });
        let Some((chat, batch)) = ready else {
            return false;
        };
        let Some(batch) = batch.filter(|_| client.may_watch(&chat).is_ok()) else {
            self.end(client, &chat);
            return true;
        };
        let user = client.permissions.username().cloned();
        for (notice, _) in batch.iter().filter(|(_, typist)| *typist != user) {
            client.send_notice(notice);
        }
        true
    }

    /// Ends the watches whose permission has ended.
    pub(crate) fn check(&mut self, client: &mut Requester<'_>) {
        let chats = self.0.iter().map(|it| it.chat.clone());
        for chat in Vec::from_iter(chats.filter(|it| client.may_watch(it).is_err())) {
            self.end(client, &chat);
        }
    }

    fn end(&mut self, client: &mut Requester<'_>, chat: &TopicName) {
        self.0.retain(|it| it.chat != *chat);
        magpie_metrics::CHAT_WATCHES_ENDED_TOTAL.increment(1);
        if let Some(notice) = plain_notice(chat.as_str(), "stale") {
            client.send_notice(&notice);
        }
    }
}
