//! Operator access to sessions and retained messages: listing, inspecting and deleting them.
//!
//! The HTTP API calls these methods. They do not check permissions, and changes take the same replicated paths as those of clients.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use magpie_codec::{Message, QoS, Text, TopicFilter, TopicName};
use magpie_rpc::MESSAGE_BYTES_MAX;
use magpie_state::partition::{PartitionState, SessionSummary, StoredSession};
use magpie_state::{
    ClientId, Epoch, Incarnation, LogMessage, NodeId, NodeIncarnation, PartitionId, Position,
    Publish, Record, Version,
};
use tonic::{Request, Status};

use crate::api::Cluster;
use crate::interface::group_ids::group_of;
use crate::partitions::groups::Groups;
use crate::partitions::query::{partition_id, replica};
use crate::stream::Done;
use crate::{Attach, Error, Fetch, Fetched, proto};

/// The most rows in one response.
const ROWS_MAX: usize = 1000;
/// Counting a session's queued messages stops at these limits.
const WAITING_MESSAGES_MAX: u64 = 100_000;
const WAITING_BYTES_MAX: u64 = 64 << 20;
/// The timeout of a request to a leader.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// The longest wait for a read index, and for a replica to apply it. After that, the result may be stale.
const FRESH_WITHIN: Duration = Duration::from_secs(1);

/// The size of a session's queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WaitingMessages {
    /// Unacknowledged messages, including those in flight.
    pub messages: u64,
    /// Bytes of their payloads.
    pub bytes: u64,
    /// False if counting stopped at a limit, so that there may be more.
    pub is_complete: bool,
}

impl Cluster {
    /// Lists up to `limit` (at most 1000) sessions after `after`, ordered by Client Identifier. The result reflects earlier changes, except
    /// in a partition that has no leader or lags.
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
            let partitions = (0..self.partitions()).map(PartitionId);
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
        let leaders = &self.inner.leaders;
        if let Some(group) = self.inner.groups.knowing(partition, leaders) {
            let applied = group.wait_applied(self.index_now(partition).await);
            // A lagging replica returns stale data instead of failing.
            let _ = tokio::time::timeout(FRESH_WITHIN, applied).await;
            return Ok(
                group.with_state(|state: &PartitionState| state.sessions_after(after, limit))
            );
        }
        let unknown = || Error::NotProposed("cannot read the sessions of a partition");
        let leader = leaders.leader(group_of(partition));
        let channel = self.inner.channels.forwarding(leader.ok_or_else(unknown)?);
        let mut sessions = proto::sessions_client::SessionsClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX);
        let mut request = Request::new(proto::ListRequest {
            partition: u32::from(partition.0),
            after: after.map(ToString::to_string),
            limit: u32::try_from(limit).unwrap_or(u32::MAX),
        });
        request.set_timeout(ANSWER_WITHIN);
        let reply = sessions.list(request).await.map_err(|_| unknown())?;
        let rows = reply.into_inner().sessions.into_iter();
        rows.map(|row| summary(row).ok_or_else(unknown)).collect()
    }

    /// A read index that covers every change acknowledged before this call; 0 if no leader responds in time.
    pub(crate) async fn index_now(&self, partition: PartitionId) -> u64 {
        let asked = self.parts().read_indexes[usize::from(partition.0)].ask();
        let index = tokio::time::timeout(FRESH_WITHIN, asked).await;
        index.ok().flatten().unwrap_or_default()
    }

    /// The session of a client, if there is one. The result reflects earlier changes, unless the partition has no leader.
    ///
    /// # Errors
    /// [`Error::Unknown`] if no replica responds, [`Error::Stopping`].
    pub fn session<'a>(
        &'a self,
        client: &'a ClientId,
    ) -> BoxFuture<'a, Result<Option<Box<StoredSession>>, Error>> {
        Box::pin(async move {
            let index = self.index_now(self.session_partition(client)).await;
            self.parts().takeover.look_up(client, index).await
        })
    }

    /// Counts a session's queued messages by reading them, up to a limit.
    ///
    /// # Errors
    /// As [`fetch`](Self::fetch).
    pub fn waiting<'a>(
        &'a self,
        session: &'a StoredSession,
    ) -> BoxFuture<'a, Result<WaitingMessages, Error>> {
        Box::pin(async move {
            let mut waiting = WaitingMessages {
                is_complete: true,
                ..WaitingMessages::default()
            };
            for partition in (0..self.partitions()).map(PartitionId) {
                self.count_waiting(session, partition, &mut waiting).await?;
            }
            Ok(waiting)
        })
    }

    async fn count_waiting(
        &self,
        session: &StoredSession,
        partition: PartitionId,
        waiting: &mut WaitingMessages,
    ) -> Result<(), Error> {
        let since: Vec<(&TopicFilter, Position)> = session
            .queueing()
            .filter(|it| self.partitions_of(&it.filter).contains(&partition))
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
        loop {
            let Fetched { items, upto, .. } = self.fetch(partition, &fetch).await?;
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
                    waiting.messages += 1;
                    waiting.bytes += item.message.payload.len() as u64;
                }
            }
            // Only an empty page marks the end.
            fetch.after = upto;
            if waiting.messages >= WAITING_MESSAGES_MAX || waiting.bytes >= WAITING_BYTES_MAX {
                waiting.is_complete = false;
                return Ok(());
            }
        }
    }

    /// Ends a client's session and its connection, like a Clean Start connection that disconnects at once. The session is gone when this
    /// returns. Returns false if there was no session, or if `owner` names a user who does not own it.
    ///
    /// # Errors
    /// As [`attach`](Self::attach).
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
                // No quota applies, because this session ends at once.
                user_sessions_max: Some(0),
            };
            let deleted = Record::MarkDeleted {
                client: client.clone(),
            };
            let attached = self.attach_with(attach, Some(deleted)).await?;
            let undo = attached.undo(client.clone());
            let detached = self.parts().takeover.begin_detach(undo);
            match tokio::time::timeout(self.inner.publish_deadline, detached).await {
                Ok(Ok(())) => Ok(true),
                Ok(Err(_)) => Err(Error::Stopping),
                Err(_) => Err(Error::Unknown("the client's partition did not answer")),
            }
        })
    }

    /// Lists up to `limit` (at most 1000) retained messages whose topics match `filter` and sort after `after`, ordered by topic, and
    /// returns whether there may be more. The result includes messages published before this call, at any QoS.
    ///
    /// # Errors
    /// As [`retained`](Self::retained).
    pub fn retained_list<'a>(
        &'a self,
        filter: &'a TopicFilter,
        after: Option<&'a TopicName>,
        limit: usize,
    ) -> BoxFuture<'a, Result<(Vec<LogMessage>, bool), Error>> {
        Box::pin(async move {
            let limit = limit.clamp(1, ROWS_MAX);
            let settled = self.settle_retained(std::slice::from_ref(filter)).await;
            let asked = settled
                .into_iter()
                .map(|(partition, index)| self.retained_of(partition, index, filter, after, limit));
            let mut all = Vec::new();
            let mut more = false;
            for (items, has_more) in futures::future::try_join_all(asked).await? {
                all.extend(items);
                more |= has_more;
            }
            all.sort_unstable_by(|a, b| a.message.topic.cmp(&b.message.topic));
            more |= all.len() > limit;
            all.truncate(limit);
            Ok((all, more))
        })
    }

    async fn retained_of(
        &self,
        partition: PartitionId,
        at_least: u64,
        filter: &TopicFilter,
        after: Option<&TopicName>,
        limit: usize,
    ) -> Result<(Vec<LogMessage>, bool), Error> {
        let (mut items, mut after) = (Vec::new(), after.cloned());
        let at_least = self.index_now(partition).await.max(at_least);
        loop {
            let page = self
                .retained(partition, filter, at_least, after.as_ref())
                .await?;
            items.extend(page.items.into_iter().map(|it| it.item));
            after = page.next;
            if after.is_none() || items.len() >= limit {
                return Ok((items, after.is_some()));
            }
        }
    }

    /// Removes the retained message of a topic.
    ///
    /// # Errors
    /// [`Error::NotProposed`], [`Error::Unknown`], [`Error::Stopping`].
    pub fn clear_retained<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            // [MQTT-3.3.1-6]: an empty payload removes the retained message.
            let message = Arc::new(Message {
                topic: topic.clone(),
                payload: Bytes::new(),
                properties: None,
                stamp: None,
                sender: None,
            });
            let publish = Publish {
                qos: QoS::AtMostOnce,
                retain: true,
                retain_only: true,
                ..Publish::from_broker(message)
            };
            if let Ok(filter) = TopicFilter::try_from(topic.as_str().to_owned()) {
                // Commits pending retained writes first, so that none of them restores the message.
                self.settle_retained(&[filter]).await;
            }
            self.commit_removal(topic, Record::Publish(publish)).await?;
            Ok(())
        })
    }

    /// Removes the retained message of a topic if `owner` published it, and returns whether it did. Before data format 4, the partition cannot
    /// check the owner, and removes whichever message it has.
    ///
    /// # Errors
    /// As [`clear_retained`](Self::clear_retained).
    pub fn erase_retained<'a>(
        &'a self,
        topic: &'a TopicName,
        owner: &'a Text,
    ) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async move {
            if !self.allows(Version::FOURTH) {
                return self.clear_retained(topic).await.map(|()| true);
            }
            let record = Record::EraseRetained {
                topic: topic.clone(),
                owner: owner.clone(),
            };
            self.commit_removal(topic, record).await
        })
    }

    /// Returns false if the partition refused the record.
    async fn commit_removal(&self, topic: &TopicName, record: Record) -> Result<bool, Error> {
        let stream = self.stream(self.partition_of(topic));
        match stream.commit(&[record]).await? {
            Done::Taken { committed, .. } => Ok(committed.is_whole()),
            Done::NotProposed => Err(Error::NotProposed("the topic's partition has no leader")),
            Done::Unknown => Err(Error::Unknown("the topic's partition did not answer")),
        }
    }
}

/// Serves another node's request for a page of sessions from the local replica.
pub(crate) fn serve_list(
    groups: &Groups,
    request: proto::ListRequest,
) -> Result<proto::ListReply, Status> {
    let partition = partition_id(request.partition)?;
    let after = request.after.map(Text::try_from).transpose();
    let after = after.map_err(|_| Status::invalid_argument("not a client id"))?;
    let group = replica(groups, partition)?;
    let limit = (request.limit as usize).min(ROWS_MAX);
    let sessions = group.with_state(|state: &PartitionState| {
        state.sessions_after(after.map(ClientId).as_ref(), limit)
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
