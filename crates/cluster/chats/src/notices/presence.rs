//! Asks all nodes which users have a connection. The replies also show whether this node has missed notices.

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use magpie_codec::Text;
use magpie_partitions::{Event, Timeout};
use magpie_state::NodeId;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Status;

use super::ChatNotices;
use crate::proto;

/// The most user names in one call.
const USERS_MAX: usize = 2048;
/// A node that takes longer for one call is silent.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

impl ChatNotices {
    /// Whether `cluster.chat_presence` is set.
    pub fn shows_presence(&self) -> bool {
        self.partitions.config.settings.get().chat_presence
    }

    /// Whether each user is online. That is unknown for those without a connection while a node is silent, and not yet declared down.
    pub fn presence<'a>(&'a self, users: &'a [Text]) -> BoxFuture<'a, Vec<Option<bool>>> {
        Box::pin(async move {
            let began = Instant::now();
            let nodes = self.control.state(|state| {
                let up = state
                    .members()
                    .values()
                    .filter(|it| state.is_serving(it.id));
                Vec::from_iter(up.map(|it| it.id))
            });
            let replies = join_all(nodes.iter().map(|it| self.ask_all(*it, users))).await;
            let replies = Vec::from_iter(replies.into_iter().flatten());
            let sent = Vec::from_iter(replies.iter().map(|it| it.0));
            let has_missed = self.losses.lock().handle_poll(began, &nodes, &sent);
            if has_missed {
                self.tell(Event::ChatActivityLost).await;
            }
            let of_user = |at: usize| {
                let is_online = replies.iter().any(|(_, online)| online[at]);
                (is_online || replies.len() == nodes.len()).then_some(is_online)
            };
            (0..users.len()).map(of_user).collect()
        })
    }

    /// Serves a node whose clients watch chats.
    pub(crate) async fn serve_presence(
        &self,
        request: proto::PresenceRequest,
    ) -> Result<proto::PresenceReply, Status> {
        self.partitions.check_formed()?;
        let users: Result<_, _> = request.users.into_iter().map(Text::try_from).collect();
        let users = users.map_err(|_| Status::invalid_argument("not a user name"))?;
        let (online, reply) = oneshot::channel();
        self.tell(Event::Presence { users, online }).await;
        let online = reply
            .await
            .map_err(|_| Status::unavailable("the node is stopping"))?;
        let sent = self.outgoing.lock().sent;
        Ok(proto::PresenceReply {
            online,
            sent: Some(self.number(sent)),
        })
    }

    /// Makes at least one call. Returns `None` if the node is silent.
    async fn ask_all(
        &self,
        node: NodeId,
        mut users: &[Text],
    ) -> Option<(proto::NoticeNumber, Vec<bool>)> {
        let mut online = Vec::new();
        loop {
            let some = users.split_off(..users.len().min(USERS_MAX))?;
            let request = proto::PresenceRequest {
                users: some.iter().map(ToString::to_string).collect(),
            };
            let within = Timeout::Exact(ANSWER_WITHIN + self.members.idle_commit_time());
            let reply = self
                .partitions
                .calls
                .node(node, request, within)
                .await
                .ok()?;
            if reply.online.len() != some.len() {
                return None;
            }
            online.extend(reply.online);
            if users.is_empty() {
                return Some((reply.sent?, online));
            }
        }
    }
}
