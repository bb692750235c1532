//! Commits a receipt when the client acknowledges a message whose publisher has asked for that (ADR 75).
//!
//! The delivery counts as done only after that commit. So after a crash, a persistent session or a
//! share group has either the receipt or the message.

use std::collections::VecDeque;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::BoxFuture;
use magpie_cluster::{Cluster, Error};
use magpie_codec::{Message, MessageId, PacketId, Text};
use magpie_inbox::Origin;
use magpie_session::{Ticket, Token};
use magpie_state::{ClientId, ConnectionRecord, Record};
use magpie_task::Backoff;
use serde_json::json;

use crate::handle::Handle;

/// With this many uncommitted receipts, the client gets no further QoS 1 or 2 message.
const PENDING_MAX: usize = 64;
/// A commit ends with the receipt that reaches this size.
const COMMIT_BYTES: usize = 64 << 10;

/// The uncommitted receipts of one connection, oldest first.
#[derive(Default)]
pub(super) struct Receipts {
    pending: VecDeque<Receipt>,
    /// The commit of the first ones, which returns their number.
    committing: Option<BoxFuture<'static, Result<usize, Error>>>,
}

struct Receipt {
    token: Token,
    id: Text,
    payload: Bytes,
    /// The steps of its delivery that wait for it.
    waiting: Vec<Step>,
}

/// A step after which a message is not sent again.
pub(super) enum Step {
    /// Storing the PUBREC of a persistent session.
    Received(Ticket, PacketId),
    /// Marking the delivery as done.
    Done(Token),
}

impl Receipts {
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.pending.len() >= PENDING_MAX
    }

    pub(super) fn add(
        &mut self,
        cluster: &Cluster,
        handle: &Handle,
        token: Token,
        message: &Message,
    ) {
        let Some((partition, position)) = Origin::from(token).in_log() else {
            return;
        };
        // The publisher of a scheduled message knows only the id that it had while it waited.
        let position = message.scheduled().unwrap_or(position.0);
        let id = MessageId::new(partition.0, position, cluster.id_scheme()).to_string();
        let identity = handle.identity();
        let payload = json!({
            "id": id,
            "topic": message.topic.as_str(),
            "client": handle.client().map(|it| it.0.as_str()),
            "user": identity.as_ref().and_then(|it| it.subject.username.as_deref()),
            "time_ms": cluster.clock.later_ms(),
        });
        self.pending.push_back(Receipt {
            token,
            id: id.try_into().expect("an id is short ASCII text"),
            payload: payload.to_string().into(),
            waiting: Vec::new(),
        });
    }

    /// The steps that wait for the receipt of a delivery, if that is pending.
    pub(super) fn steps_after(&mut self, token: Token) -> Option<&mut Vec<Step>> {
        let receipt = self.pending.iter_mut().rfind(|it| it.token == token)?;
        Some(&mut receipt.waiting)
    }

    /// Commits the next receipts, and returns the steps that have waited for them. Returns `None` if there are none.
    pub(super) fn poll_commit(
        &mut self,
        cluster: &Cluster,
        handle: &Handle,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Vec<Step>, Error>>> {
        let (false, Some(client), Some(epoch)) = (self.is_empty(), handle.client(), handle.epoch())
        else {
            return Poll::Ready(None);
        };
        let committing = self.committing.get_or_insert_with(|| {
            let mut bytes = 0;
            let some = self.pending.iter().take_while(|it| {
                let fits = bytes < COMMIT_BYTES;
                // Each event also has the client id in its topic.
                bytes += it.payload.len() + 3 * client.0.len();
                fits
            });
            let events = Vec::from_iter(some.map(|it| (it.id.clone(), it.payload.clone())));
            let count = events.len();
            let record = ConnectionRecord::Receipts {
                client: client.clone(),
                epoch,
                user: handle.identity().and_then(|it| it.subject.username.clone()),
                events,
            };
            let committing = commit(cluster.clone(), client.clone(), record.into());
            Box::pin(async move { committing.await.map(|()| count) })
        });
        let result = std::task::ready!(committing.as_mut().poll(cx));
        self.committing = None;
        // After a failure, the steps are never taken.
        let result = result.inspect_err(|_| self.pending.clear()).map(|count| {
            magpie_metrics::RECEIPTS_TOTAL.increment(count as u64);
            let committed = self.pending.drain(..count);
            committed.flat_map(|it| it.waiting).collect()
        });
        Poll::Ready(Some(result))
    }
}

/// The partition refuses receipts while its outbox is full, and after a takeover, which ends the
/// connection and this wait.
async fn commit(cluster: Cluster, client: ClientId, record: Record) -> Result<(), Error> {
    while !cluster.sessions.commit(&client, record.clone()).await? {
        magpie_failpoint::case!("a partition refuses a receipt");
        Backoff::Background.pause().await;
    }
    Ok(())
}
