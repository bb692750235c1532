//! The chats that the client watches. A watch ends with the notice `stale` when it has missed notices, or has lost its permission.

use std::task::{Context, Poll};

use futures::stream::{self, BoxStream, StreamExt as _};
use magpie_access::{Action, Modes};
use magpie_codec::{QoS, TopicName};

use super::Driver;
use super::chats::denied;
use crate::chats::markers::require_receipts;
use crate::chats::request::{Live, plain_notice};
use crate::chats::watches::{Batch, Notices};
use crate::delivery::history::{Code, Failure};

/// The most watches of one connection.
const WATCHES_MAX: usize = 16;

/// One watched chat.
pub(super) struct Watch {
    chat: TopicName,
    /// It ends when the watch has missed notices.
    notices: BoxStream<'static, Batch>,
}

impl Driver {
    /// Checks a request when its turn has come. A watch replaces an earlier one of its chat.
    pub(super) fn begin_live(&mut self, live: Live, chat: &TopicName) -> Result<(), Failure> {
        self.node.chats.require_live_chats()?;
        if let (Live::Watch | Live::Unwatch, Some(history)) = (live, &mut self.history) {
            history.watches.retain(|it| it.chat != *chat);
            if live == Live::Unwatch {
                return Ok(());
            }
            if history.watches.len() >= WATCHES_MAX {
                let error = format!(
                    "a connection may watch at most {WATCHES_MAX} chats: end a watch first"
                );
                return Err(Failure::new(Code::RateLimited, error));
            }
        }
        self.may_watch(chat)?;
        let (access, permissions) = (&self.node.access, self.permissions.as_mut());
        if live == Live::Typing
            && !permissions.is_some_and(|it| it.may_publish(access, chat, QoS::AtLeastOnce, false))
        {
            return Err(Failure::new(
                Code::NotAuthorized,
                "the user may not publish to this chat",
            ));
        }
        Ok(())
    }

    /// Begins to forward notices, unless the permission has ended during the read of the members.
    pub(super) fn add_watch(&mut self, chat: &TopicName, notices: Notices) -> Result<(), Failure> {
        self.may_watch(chat)?;
        let notices =
            stream::unfold(notices, async |mut it| Some((it.recv().await.ok()?, it))).boxed();
        if let Some(history) = &mut self.history {
            history.watches.push(Watch {
                chat: chat.compact(),
                notices,
            });
        }
        Ok(())
    }

    /// Forwards one batch of notices, and returns whether there was one. A client that does not read falls behind.
    pub(super) fn poll_watches(&mut self, cx: &mut Context<'_>) -> bool {
        let can_write = self.can_write();
        let Some(history) = self.history.as_mut().filter(|_| can_write) else {
            return false;
        };
        let ready =
            history
                .watches
                .iter_mut()
                .find_map(|it| match it.notices.poll_next_unpin(cx) {
                    Poll::Ready(batch) => Some((it.chat.clone(), batch)),
                    Poll::Pending => None,
                });
        let Some((chat, batch)) = ready else {
            return false;
        };
        let Some(batch) = batch.filter(|_| self.may_watch(&chat).is_ok()) else {
            self.end_watch(&chat);
            return true;
        };
        let user = self.user();
        for (notice, _) in batch.iter().filter(|(_, typist)| *typist != user) {
            self.send_notice(notice);
        }
        true
    }

    /// Ends the watches whose permission has ended.
    pub(super) fn check_watches(&mut self) {
        let chats = self
            .history
            .iter()
            .flat_map(|it| &it.watches)
            .map(|it| it.chat.clone());
        for chat in Vec::from_iter(chats.filter(|it| self.may_watch(it).is_err())) {
            self.end_watch(&chat);
        }
    }

    fn end_watch(&mut self, chat: &TopicName) {
        if let Some(history) = &mut self.history {
            history.watches.retain(|it| it.chat != *chat);
        }
        metrics::counter!("magpie_chat_watches_ended_total").increment(1);
        if let Some(notice) = plain_notice(chat.as_str(), "stale") {
            self.send_notice(&notice);
        }
    }

    fn may_watch(&self, chat: &TopicName) -> Result<(), Failure> {
        let permissions = self.permissions.as_ref().ok_or_else(denied)?;
        require_receipts(
            permissions
                .memberships()
                .and_then(|it| it.has_receipts(chat.as_str())),
        )?;
        let (policy, subject) = (self.node.access.policy(), &permissions.identity().subject);
        let is_allowed = policy.undenied(subject, Action::Subscribe, chat.as_str()) != Modes::NONE;
        is_allowed.then_some(()).ok_or_else(denied)
    }
}
