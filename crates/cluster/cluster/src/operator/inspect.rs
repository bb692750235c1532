//! Operator access to sessions: listing, inspecting and deleting them.
//!
//! The HTTP API calls these methods. They do not check permissions, and changes take the same replicated paths as those of clients.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::BoxFuture;
use magpie_codec::{QoS, Text, TopicFilter};
use magpie_delivery::queued::Queued;
use magpie_delivery::sessions::Sessions;
use magpie_partitions::Partitions;
use magpie_partitions::query::{partition_id, replica, unavailable};
use magpie_state::partition::{PartitionState, SessionSummary, StoredSession};
use magpie_state::{
    ClientId, Epoch, Incarnation, NodeId, NodeIncarnation, PartitionId, Position, Record,
};
use tonic::Status;

use crate::{Attach, Error, Fetch, Fetched, proto};

/// The most rows in one response.
const ROWS_MAX: usize = 1000;
/// Counting a session's queued messages stops at these limits.
const WAITING_MESSAGES_MAX: u64 = 100_000;
const WAITING_BYTES_MAX: u64 = 64 << 20;
/// The timeout of a request to a leader.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// The size of a session's queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WaitingMessages {
    /// Unacknowledged messages that are in flight, or have not expired.
    pub messages: u64,
    /// Bytes of their payloads.
    pub bytes: u64,
    /// False if counting stopped at a limit, so that there may be more.
    pub is_complete: bool,
}

/// Lists, searches and ends sessions for operators. Cheap to clone.
#[derive(Clone)]
pub struct Inspector {
    pub(super) partitions: Partitions,
    sessions: Sessions,
    pub(super) queued: Queued,
}

impl Inspector {
    /// Creates the handle; it starts no task.
    pub(crate) fn new(partitions: &Partitions, sessions: Sessions, queued: Queued) -> Self {
        Self {
            partitions: partitions.clone(),
            sessions,
            queued,
        }
    }

    /// Lists up to `limit` (at most 1000) sessions after `after`, ordered by Client Identifier. The result reflects earlier changes.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if the sessions of a partition cannot be read.
    pub fn sessions<'a>(
        &'a self,
        after: Option<&'a ClientId>,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<SessionSummary>, Error>> {
        Box::pin(async move {
            let limit = limit.min(ROWS_MAX);
            let partitions = self.partitions.all();
            let asked = partitions.map(|partition| self.sessions_of(partition, after, limit));
            let mut all: Vec<SessionSummary> = futures::future::try_join_all(asked)
                .await?
                .into_iter()
                .flatten()
                .collect();
            all.sort_unstable_by(|a, b| a.client.cmp(&b.client));
            all.truncate(limit);
            Ok(all)
        })
    }

    async fn sessions_of(
        &self,
        partition: PartitionId,
        after: Option<&ClientId>,
        limit: usize,
    ) -> Result<Vec<SessionSummary>, Error> {
        self.partitions.outages().check([partition])?;
        let at_least = self.partitions.current_index(partition).await?;
        if let Some(group) = self.partitions.groups.current(partition)
            && self
                .partitions
                .await_applied(&group, at_least)
                .await
                .is_ok()
        {
            return Ok(
                group.with_state(|state: &PartitionState| state.sessions().after(after, limit))
            );
        }
        let unknown = || Error::NotProposed("cannot read the sessions of a partition");
        let request = proto::ListRequest {
            partition: u32::from(partition.0),
            after: after.map(ToString::to_string),
            limit: u32::try_from(limit).unwrap_or(u32::MAX),
            at_least,
        };
        let reply = self
            .partitions
            .calls
            .leader(partition, request, ANSWER_WITHIN);
        let rows = reply.await.map_err(|_| unknown())?.sessions.into_iter();
        rows.map(|row| summary(row).ok_or_else(unknown)).collect()
    }

    /// The session of a client, if there is one. The result reflects earlier changes.
    ///
    /// # Errors
    /// [`Error::NotProposed`] without a quorum, and those of [`session_as_known`](Self::session_as_known).
    pub fn session<'a>(
        &'a self,
        client: &'a ClientId,
    ) -> BoxFuture<'a, Result<Option<Box<StoredSession>>, Error>> {
        Box::pin(async move {
            let partition = self.partitions.of_client(client);
            let index = self.partitions.current_index(partition).await?;
            self.sessions.takeover.look_up(client, index).await
        })
    }

    /// As [`session`](Self::session), but the result may be stale if the partition has no leader.
    ///
    /// # Errors
    /// [`Error::Unknown`] if no replica responds, [`Error::Stopping`].
    pub fn session_as_known<'a>(
        &'a self,
        client: &'a ClientId,
    ) -> BoxFuture<'a, Result<Option<Box<StoredSession>>, Error>> {
        Box::pin(async move {
            let index = self
                .partitions
                .index_now(self.partitions.of_client(client))
                .await;
            self.sessions.takeover.look_up(client, index).await
        })
    }

    /// Counts a session's queued messages by reading them, up to a limit.
    ///
    /// # Errors
    /// As `fetch`.
    pub fn waiting<'a>(
        &'a self,
        session: &'a StoredSession,
    ) -> BoxFuture<'a, Result<WaitingMessages, Error>> {
        Box::pin(async move {
            let mut waiting = WaitingMessages {
                is_complete: true,
                ..WaitingMessages::default()
            };
            let queueing = session.queueing();
            let partitions = queueing.flat_map(|it| self.partitions.of_filter(&it.filter));
            let partitions = Vec::from_iter(BTreeSet::from_iter(partitions));
            self.catch_up(&partitions).await?;
            let mut expired = WaitingMessages::default();
            for partition in partitions {
                self.count_waiting(session, partition, &mut waiting, &mut expired)
                    .await?;
            }
            Ok(waiting)
        })
    }

    /// The expired messages are counted apart, because they count towards the limits too.
    async fn count_waiting(
        &self,
        session: &StoredSession,
        partition: PartitionId,
        waiting: &mut WaitingMessages,
        expired: &mut WaitingMessages,
    ) -> Result<(), Error> {
        let since: Vec<(&TopicFilter, Position)> = session
            .queueing()
            .filter(|it| self.partitions.of_filter(&it.filter).contains(&partition))
            .map(|it| {
                let here = it.since.iter().find(|(of, _)| *of == partition);
                (
                    &it.filter,
                    here.map_or(Position::START, |(_, since)| *since),
                )
            })
            .collect();
        let Some(lowest) = since.iter().map(|(_, since)| *since).min() else {
            return Ok(());
        };
        let cursor = session.cursors.iter().find(|it| it.partition == partition);
        let mut fetch = Fetch {
            filters: since.iter().map(|(filter, _)| (*filter).clone()).collect(),
            after: lowest.max(cursor.map_or(Position::START, |cursor| cursor.floor)),
            bytes_max: usize::MAX,
        };
        let inflight = session
            .inflight
            .iter()
            .filter(|it| it.partition == partition);
        let inflight = BTreeSet::from_iter(inflight.map(|it| it.position));
        let now = self.partitions.clock.later();
        loop {
            let Fetched { items, upto, .. } = self.queued.fetch(partition, &fetch).await?;
            if items.is_empty() {
                return Ok(());
            }
            for item in items {
                let belongs = item.qos > QoS::AtMostOnce
                    && cursor.is_none_or(|cursor| !cursor.is_done(item.position))
                    && since.iter().any(|(filter, since)| {
                        *since < item.position && filter.matches(&item.message.topic)
                    });
                if belongs {
                    let has_expired =
                        now.has_passed(item.expires_ms()) && !inflight.contains(&item.position);
                    let count = if has_expired {
                        &mut *expired
                    } else {
                        &mut *waiting
                    };
                    count.messages += 1;
                    count.bytes += item.message.payload.len() as u64;
                }
            }
            // Only an empty page marks the end.
            fetch.after = upto;
            if waiting.messages + expired.messages >= WAITING_MESSAGES_MAX
                || waiting.bytes + expired.bytes >= WAITING_BYTES_MAX
            {
                waiting.is_complete = false;
                return Ok(());
            }
        }
    }

    /// Ends a client's session and its connection, like a Clean Start connection that disconnects at once. The session is gone when this
    /// returns. Returns false if there was no session, or if `owner` names a user who does not own it.
    ///
    /// # Errors
    /// As `attach`.
    pub fn end_session<'a>(
        &'a self,
        client: &'a ClientId,
        owner: Option<&'a str>,
    ) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async move {
            let is_meant = |it: &StoredSession| owner.is_none() || it.owner.as_deref() == owner;
            let Some(session) = self.session(client).await?.filter(|it| is_meant(it)) else {
                return Ok(false);
            };
            let attach = Attach {
                client: client.clone(),
                clean_start: true,
                session_expiry_s: 0,
                will: None,
                owner: session.owner,
                replaces_foreign: false,
                // No quota applies, because this session ends at once.
                user_sessions_max: Some(0),
            };
            let deleted = Record::MarkDeleted {
                client: client.clone(),
            };
            let attached = self.sessions.attach_with(attach, Some(deleted)).await?;
            let undo = attached.undo(client.clone());
            let detached = self.sessions.takeover.begin_detach(undo, None);
            match tokio::time::timeout(self.partitions.config.publish_deadline, detached).await {
                Ok(Ok(())) => Ok(true),
                Ok(Err(_)) => Err(Error::Stopping),
                Err(_) => Err(Error::Unknown("the client's partition did not answer")),
            }
        })
    }
}

/// Serves another node's request for a page of sessions from the local replica.
pub(crate) async fn serve_list(
    partitions: &Partitions,
    request: proto::ListRequest,
) -> Result<proto::ListReply, Status> {
    let partition = partition_id(request.partition)?;
    let after = request.after.map(Text::try_from).transpose();
    let after = after.map_err(|_| Status::invalid_argument("not a client id"))?;
    let group = replica(&partitions.groups, partition)?;
    let applied = partitions.await_applied(&group, request.at_least).await;
    applied.map_err(unavailable)?;
    let limit = (request.limit as usize).min(ROWS_MAX);
    let sessions = group.with_state(|state: &PartitionState| {
        state.sessions().after(after.map(ClientId).as_ref(), limit)
    });
    Ok(proto::ListReply {
        sessions: sessions.into_iter().map(row).collect(),
    })
}

fn row(session: SessionSummary) -> proto::SessionRow {
    let attached = session.attached.map(|(epoch, holder)| proto::Attachment {
        epoch: epoch.0,
        node: holder.node.0,
        counter: holder.incarnation.counter,
        nonce: holder.incarnation.nonce,
    });
    proto::SessionRow {
        client: session.client.to_string(),
        session: session.session.0,
        attached,
        session_expiry_s: session.session_expiry_s,
        subscriptions: u64::try_from(session.subscriptions).unwrap_or(u64::MAX),
        owner: session
            .owner
            .map_or_else(String::new, |owner| owner.to_string()),
        last_seen_ms: session.last_seen_ms,
    }
}

fn summary(row: proto::SessionRow) -> Option<SessionSummary> {
    let attached = row.attached.map(|attachment| {
        let holder = NodeIncarnation {
            node: NodeId(attachment.node),
            incarnation: Incarnation {
                counter: attachment.counter,
                nonce: attachment.nonce,
            },
        };
        (Epoch(attachment.epoch), holder)
    });
    Some(SessionSummary {
        client: ClientId(Text::try_from(row.client).ok()?),
        session: Epoch(row.session),
        attached,
        session_expiry_s: row.session_expiry_s,
        subscriptions: usize::try_from(row.subscriptions).ok()?,
        last_seen_ms: row.last_seen_ms,
        owner: match row.owner.as_str() {
            "" => None,
            _ => Some(Text::try_from(row.owner).ok()?),
        },
    })
}
