//! The messenger's part of one connection, and the authorization of its requests to `$chats/`.

pub(crate) mod marker_requests;
pub(crate) mod memberships;
pub(crate) mod watches;

use magpie_cluster::HistoryWindow;
use magpie_codec::{Text, TopicFilter, TopicName};

use super::ChatQuery;
use super::auth::without_cleared;
use super::list::{is_silenced, selects};
use super::markers::require_receipts;
use super::request::{Candidates, ChatRequest};
use crate::connection::requester::Requester;
use crate::delivery::history::{Code, Failure};

impl Requester<'_> {
    /// From its first request on, the client gets notices, so it misses no change after that request's read.
    pub(crate) fn parse_chat_request(
        &mut self,
        chat: &str,
        payload: &[u8],
    ) -> Result<ChatRequest, Failure> {
        let user = self.user()?;
        self.session.listen_to_chats();
        let permissions = &*self.permissions;
        let (policy, subject) = (self.node.access.policy(), &permissions.identity().subject);
        let is_denied = |chat: &str| policy.hides(subject, chat);
        if !chat.is_empty() && is_denied(chat) {
            return Err(denied());
        }
        let candidates = |user: &Text, query: &ChatQuery| {
            let page = self.node.chats.known_page(user, query);
            let mut topics: Vec<TopicName> = match &page {
                Some(page) => page.topics().cloned().collect(),
                None => self.chats(query.filter.as_ref()).collect(),
            };
            topics.retain(|it| !is_denied(it.as_str()));
            topics.sort_unstable();
            let silenced = topics.iter();
            let silenced = silenced.filter(|it| is_silenced(&policy, subject, it.as_str()));
            Candidates {
                silenced: silenced.cloned().collect(),
                topics,
                page,
            }
        };
        let packet_bytes_max = self.session.packet_bytes_max().unwrap_or(u32::MAX);
        ChatRequest::parse(chat, payload, user, packet_bytes_max as usize, candidates)
    }

    /// `rest` is what follows `$timeline/`.
    pub(crate) fn parse_timeline_request(
        &self,
        rest: &str,
        payload: &[u8],
    ) -> Result<ChatRequest, Failure> {
        let (policy, subject) = (
            self.node.access.policy(),
            &self.permissions.identity().subject,
        );
        ChatRequest::parse_timeline(rest, payload, self.user()?, |filter| {
            let visible = self
                .chats(filter)
                .filter(|it| !policy.hides(subject, it.as_str()));
            let mut topics = Vec::from_iter(visible);
            topics.sort_unstable();
            topics
        })
    }

    fn user(&self) -> Result<Text, Failure> {
        let error = "chats are only for clients with an authenticated user name";
        let user = self.permissions.username().cloned();
        user.ok_or_else(|| Failure::new(Code::NotAuthorized, error))
    }

    /// The chats that the connection knows, and that `filter` selects.
    fn chats(&self, filter: Option<&TopicFilter>) -> impl Iterator<Item = TopicName> {
        let memberships = self.permissions.memberships().into_iter();
        let filters = memberships.flat_map(|it| it.subscriptions()).map(|it| it.0);
        let selected = filters.filter(move |it| selects(filter, it.as_str()));
        selected.filter_map(|it| it.as_str().try_into().ok())
    }

    fn may_watch(&self, chat: &TopicName) -> Result<(), Failure> {
        let permissions = &*self.permissions;
        require_receipts(
            permissions
                .memberships()
                .and_then(|it| it.has_receipts(chat.as_str())),
        )?;
        let (policy, subject) = (self.node.access.policy(), &permissions.identity().subject);
        let is_allowed = !policy.hides(subject, chat.as_str());
        is_allowed.then_some(()).ok_or_else(denied)
    }

    /// The parts of the [readable history](Self::windows) that the user has not cleared.
    pub(crate) fn uncleared_windows(&mut self, topic: &TopicName) -> Vec<HistoryWindow> {
        let windows = self.windows(topic);
        match self.permissions.memberships() {
            Some(memberships) => without_cleared(windows, memberships.cleared(topic.as_str())),
            None => windows,
        }
    }
}

fn denied() -> Failure {
    Failure::new(Code::NotAuthorized, "an ACL rule denies this chat")
}
