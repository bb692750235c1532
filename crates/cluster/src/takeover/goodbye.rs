//! A client that says goodbye and comes back at once. If the new connection were attached before the old one is detached, the partition would take
//! that for a broken connection: it would publish the will that DISCONNECT discards, keep a session that DISCONNECT ends, and refuse a SUBSCRIBE
//! that came before it.

use std::time::Duration;

use magpie_codec::Text;
use magpie_state::partition::PartitionState;
use magpie_state::{ClientId, NodeLife};
use tokio::sync::oneshot;
use tonic::{Code, Request, Status};

use super::Takeover;
use crate::groups::{LED_WITHIN, group_of};
use crate::rpc::Purpose;
use crate::{Event, proto};

/// An older connection that takes longer to go is taken over.
const LEAVE_WITHIN: Duration = Duration::from_secs(1);

impl Takeover {
    /// Returns when no older connection of the client is just ending, or when that takes too long. Who has no connection, as far as its
    /// partition knows, does not wait.
    pub(super) async fn let_leave(&self, client: &ClientId) {
        let parts = &self.inner.parts;
        let group = group_of(self.partition_of(client));
        let leaving = async {
            while tokio::time::timeout(LEAVE_WITHIN, self.have_left(client))
                .await
                .is_err()
                // Nor could the new connection be attached: it would be a race when there is a leader.
                && !parts.leaders.confirmed_within(group, LED_WITHIN)
            {}
        };
        let _ = tokio::time::timeout(parts.deadline / 2, leaving).await;
    }

    async fn have_left(&self, client: &ClientId) {
        let parts = &self.inner.parts;
        let holder = self.holder(client).await;
        let Some(holder) = holder.filter(|it| parts.membership.is_reachable(*it)) else {
            return;
        };
        if holder == parts.life {
            return self.has_left(client).await;
        }
        let channel = parts.channels.to(holder.node, Purpose::Waiting);
        let mut sessions = proto::sessions_client::SessionsClient::new(channel);
        let mut request = Request::new(proto::LeftRequest {
            client: client.to_string(),
        });
        request.set_timeout(LEAVE_WITHIN);
        // A node that cannot tell, or is of an older version, is not waited for. One that has not told in time is: by whoever asked for it.
        if let Err(status) = sessions.left(request).await
            && matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded)
        {
            std::future::pending::<()>().await;
        }
    }

    /// Who holds the client's connection: as a replica here knows, or else the leader.
    async fn holder(&self, client: &ClientId) -> Option<NodeLife> {
        let group = self.inner.parts.groups.current(self.partition_of(client));
        let attachment = match group {
            Some(group) => group.with_state(|state: &PartitionState| state.attachment(client)),
            None => self.look_up(client, 0).await.ok()??.attached,
        };
        attachment.map(|(_, holder)| holder)
    }

    /// Returns when no connection of the client on this node is on its way out, and what was detached is committed.
    async fn has_left(&self, client: &ClientId) {
        let (left, has_left) = oneshot::channel();
        let event = Event::Leaving {
            client: client.clone(),
            left,
        };
        if self.inner.parts.events.send(event).await.is_ok() {
            // Without an answer the node stops.
            let _ = has_left.await;
        }
        self.inner.detaching.settled(client).await;
    }

    /// Another node is about to attach the client.
    pub(crate) async fn serve_left(
        &self,
        request: proto::LeftRequest,
    ) -> Result<proto::LeftReply, Status> {
        let client = Text::try_from(request.client)
            .map_err(|_| Status::invalid_argument("not a client id"))?;
        let client = ClientId(client);
        let left = self.has_left(&client);
        match tokio::time::timeout(LEAVE_WITHIN, left).await {
            Ok(()) => Ok(proto::LeftReply {}),
            Err(_) => Err(Status::deadline_exceeded("it is still on its way out")),
        }
    }
}
