//! Asks the node of a client's current connection before the next one attaches.
//!
//! A client may send DISCONNECT and reconnect at once. If the attach came first, the partition would treat the old connection as broken. It
//! would publish the will that DISCONNECT discards, keep a session that DISCONNECT ends, and refuse a SUBSCRIBE sent just before.
//!
//! A client may also give up on a slow CONNECT and connect elsewhere. The abandoned CONNECT must not take over that newer connection.
//!
//! This node's view of the current connection may be stale. So an attach names the connection that was asked about,
//! and the partition rejects it if the client has another one.

use std::time::Duration;

use magpie_codec::Text;
use magpie_partitions::interface::group_ids::group_of;
use magpie_partitions::{Attach, Error, Event, Timeout};
use magpie_state::partition::{PartitionState, StoredSession};
use magpie_state::{ClientId, Epoch, NodeIncarnation};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{CONFIRM_WITHIN, Takeover};
use crate::proto;

/// How often a waiting attach checks that the other node is still reachable.
const LOOK_EVERY: Duration = Duration::from_millis(100);

impl Takeover {
    /// Waits, for a limited time, until no older connection of the client is closing. Returns the epoch of the connection that was attached,
    /// or epoch 0 if there was none. The attach `began` at that time; `index` is a log index that the lookup must include.
    /// For a Clean Start, it also returns the session that it found, if that queues messages.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if the client has connected again since.
    pub(super) async fn wait_for_closing(
        &self,
        attach: &Attach,
        began: Instant,
        index: u64,
    ) -> Result<(Epoch, Option<Box<StoredSession>>), Error> {
        let client = &attach.client;
        let mut discarded = None;
        let mut known = Epoch::default();
        let asking = async {
            let (epoch, holder) = if attach.clean_start {
                let session = self.session(client, index).await?;
                let attached = session.attached;
                discarded = Some(session).filter(|it| it.queueing().next().is_some());
                attached?
            } else {
                self.attachment(client, index).await?
            };
            known = epoch;
            tokio::select! {
                biased;
                () = self.until_unreachable(holder, began) => None,
                has_newer = self.ask_holder(client, holder, began) => Some(has_newer),
            }
        };
        match tokio::time::timeout(self.closing_wait(), asking).await {
            Ok(Some(true)) => Err(Error::NotProposed("the client has a newer connection")),
            _ => Ok((known, discarded)),
        }
    }

    /// An older connection that takes longer than this to close is taken over.
    fn closing_wait(&self) -> Duration {
        self.inner.partitions.config.publish_deadline / 2
    }

    async fn until_unreachable(&self, holder: NodeIncarnation, began: Instant) {
        let control = &self.inner.control;
        // The attach may have been delayed by a network partition, after which the pings take a moment to succeed again.
        if Attach::is_overdue(began.elapsed()) && !control.has_ended(holder) {
            tokio::time::sleep(CONFIRM_WITHIN + self.inner.members.idle_commit_time()).await;
        }
        while self.inner.members.is_reachable(holder) && !control.service_of(holder).is_withdrawn {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Waits for the connections that are closing on `holder`. Returns whether the client has a newer connection there.
    async fn ask_holder(&self, client: &ClientId, holder: NodeIncarnation, began: Instant) -> bool {
        let parts = &self.inner;
        if holder == parts.partitions.local {
            return self.has_left(client, began.elapsed()).await;
        }
        let group = group_of(self.partition_of(client));
        let calls = &parts.partitions.calls;
        loop {
            let request = proto::LeftRequest {
                client: client.to_string(),
                waited_ms: u32::try_from(began.elapsed().as_millis()).unwrap_or(u32::MAX),
            };
            match calls.node(holder.node, request, Timeout::Never).await {
                // The holder may have a shorter deadline. Without a leader, the attach could not
                // commit either, and would race the detach after the election.
                Err(error)
                    if error.code() == Some(Code::DeadlineExceeded)
                        && !parts.partitions.leaders.is_led(group) => {}
                reply => return reply.is_ok_and(|it| it.has_newer),
            }
        }
    }

    /// The client's attachment, according to the local replica or else the leader.
    async fn attachment(&self, client: &ClientId, index: u64) -> Option<(Epoch, NodeIncarnation)> {
        let group = self
            .inner
            .partitions
            .groups
            .current(self.partition_of(client));
        match group.filter(|it| it.applied() >= index) {
            Some(group) => {
                group.with_state(|state: &PartitionState| state.sessions().attachment(client))
            }
            None => self.look_up(client, index).await.ok()??.attached,
        }
    }

    /// As [`attachment`](Self::attachment), but copies the whole session.
    async fn session(&self, client: &ClientId, index: u64) -> Option<Box<StoredSession>> {
        let groups = &self.inner.partitions.groups;
        let group = groups.current(self.partition_of(client));
        match group.filter(|it| it.applied() >= index) {
            Some(group) => group.with_state(|state| state.sessions().get(client).map(Box::new)),
            None => self.look_up(client, index).await.ok()?,
        }
    }

    /// Returns when no connection of the client on this node is closing, and its detaches are committed. The result is whether the client
    /// has a connection here that is newer than an attach which has `waited` so long.
    async fn has_left(&self, client: &ClientId, waited: Duration) -> bool {
        let asked = Instant::now();
        // The broker closes a slow attach that turns out to be abandoned. A takeover before that would publish its will.
        let pending = &self.inner.pending;
        pending.wait_for_overdue(client, self.closing_wait()).await;
        let (left, has_left) = oneshot::channel();
        let event = Event::Leaving {
            client: client.clone(),
            waited: waited + asked.elapsed(),
            left,
        };
        // Both fail only when the node stops.
        let _ = self.inner.events.send(event).await;
        if has_left.await == Ok(true) {
            return true;
        }
        self.inner.detaching.settled(client).await;
        false
    }

    /// Serves a `Left` call from a node that is about to attach the client.
    pub(crate) async fn serve_left(
        &self,
        request: proto::LeftRequest,
    ) -> Result<proto::LeftReply, Status> {
        self.inner.partitions.check_formed()?;
        let client = Text::try_from(request.client)
            .map_err(|_| Status::invalid_argument("not a client id"))?;
        let client = ClientId(client);
        let left = self.has_left(&client, Duration::from_millis(request.waited_ms.into()));
        match tokio::time::timeout(self.closing_wait(), left).await {
            Ok(has_newer) => Ok(proto::LeftReply { has_newer }),
            Err(_) => Err(Status::deadline_exceeded("the connection is still closing")),
        }
    }
}
