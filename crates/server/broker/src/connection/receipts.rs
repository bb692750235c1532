//! Commits a receipt when the client acknowledges a message whose publisher has asked for that (ADR 97).
//!
//! The delivery counts as done only after that commit. So after a crash, a persistent session or a
//! share group has either the receipt or the message.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use futures::future::BoxFuture;
use magpie_cluster::{Cluster, Error};
use magpie_codec::{Message, MessageId, PacketId};
use magpie_inbox::Origin;
use magpie_session::{Ticket, Token};
use magpie_state::{ClientId, ConnectionRecord, Record};
use magpie_task::Backoff;
use serde_json::json;

use super::Driver;
use crate::config::CLOSE_TIMEOUT;
use crate::unavailable;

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
}

impl Driver {
    /// Notes that the client has accepted a message.
    #[cold]
    pub(super) fn add_receipt(&mut self, token: Token, message: &Message) {
        let Some((partition, position)) = Origin::from(token).in_log() else {
            return;
        };
        let cluster = &self.node.cluster;
        // The publisher of a scheduled message knows only the id that it had while it waited.
        let position = message.scheduled().unwrap_or(position.0);
        let identity = self.handle.identity();
        let payload = json!({
            "id": MessageId::new(partition.0, position, cluster.mark()).to_string(),
            "topic": message.topic.as_str(),
            "client": self.handle.client().map(|it| it.0.as_str()),
            "user": identity.as_ref().and_then(|it| it.subject.username.as_deref()),
            "time_ms": cluster.clock.later_ms(),
        });
        let receipts = &mut self.confirmations.get_or_insert_default().receipts;
        receipts.pending.push_back(Receipt {
            token,
            payload: payload.to_string().into(),
            waiting: Vec::new(),
        });
    }

    /// Whether deliveries must wait for the commit of receipts.
    #[inline]
    pub(super) fn has_many_receipts(&self) -> bool {
        let confirmations = self.confirmations.as_ref();
        confirmations.is_some_and(|it| it.receipts.pending.len() >= PENDING_MAX)
    }

    /// Takes the step of a delivery, as soon as its receipt is committed if it has one.
    #[inline]
    pub(super) fn after_receipt(&mut self, token: Token, step: Step) {
        let pending = self
            .confirmations
            .as_mut()
            .map(|it| &mut it.receipts.pending);
        match pending.and_then(|it| it.iter_mut().rfind(|it| it.token == token)) {
            Some(receipt) => receipt.waiting.push(step),
            None => self.take_step(step),
        }
    }

    #[inline]
    fn take_step(&mut self, step: Step) {
        match (step, &mut self.persistent) {
            (Step::Done(token), _) => self.finish_delivery(token),
            (Step::Received(ticket, packet_id), Some(persistent)) => {
                persistent.qos2.received(ticket, packet_id);
            }
            (Step::Received(..), None) => {}
        }
    }

    /// Returns whether a commit has ended. If one fails, the connection closes, and the next one
    /// gets the messages again.
    pub(super) fn poll_receipts(&mut self, cx: &mut Context<'_>, now: Instant) -> bool {
        let Poll::Ready(Some(result)) = self.poll_commit(cx) else {
            return false;
        };
        if let Err(error) = result {
            unavailable::close(error.outage(), &mut self.session, now);
            self.drain(now);
        }
        true
    }

    /// Gives the pending receipts some time before the connection reports its progress. Otherwise
    /// a client that acknowledges and disconnects would get its messages again.
    pub(super) async fn finish_receipts(&mut self) {
        if self.confirmations.is_some() {
            let all =
                async { while let Some(Ok(())) = poll_fn(|cx| self.poll_commit(cx)).await {} };
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, all).await;
        }
    }

    /// Commits the next receipts, and takes the steps that wait for them. Returns `None` if there are none.
    fn poll_commit(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<(), Error>>> {
        let handle = &self.handle;
        let receipts = self.confirmations.as_mut().map(|it| &mut it.receipts);
        let (Some(receipts), Some(client), Some(epoch)) = (
            receipts.filter(|it| !it.is_empty()),
            handle.client(),
            handle.epoch(),
        ) else {
            return Poll::Ready(None);
        };
        let committing = receipts.committing.get_or_insert_with(|| {
            let mut bytes = 0;
            let some = receipts.pending.iter().take_while(|it| {
                let fits = bytes < COMMIT_BYTES;
                // Each event also has the client id in its topic.
                bytes += it.payload.len() + 3 * client.0.len();
                fits
            });
            let events = Vec::from_iter(some.map(|it| it.payload.clone()));
            let count = events.len();
            let record = ConnectionRecord::Receipts {
                client: client.clone(),
                epoch,
                user: handle.identity().and_then(|it| it.subject.username.clone()),
                events,
            };
            let committing = commit(self.node.cluster.clone(), client.clone(), record.into());
            Box::pin(async move { committing.await.map(|()| count) })
        });
        let result = std::task::ready!(committing.as_mut().poll(cx));
        receipts.committing = None;
        // After a failure, the steps are never taken.
        let count = *result.as_ref().unwrap_or(&receipts.pending.len());
        let ended = Vec::from_iter(receipts.pending.drain(..count));
        if result.is_ok() {
            magpie_metrics::RECEIPTS_TOTAL.increment(count as u64);
            let steps = ended.into_iter().flat_map(|it| it.waiting);
            steps.for_each(|it| self.take_step(it));
        }
        Poll::Ready(Some(result.map(drop)))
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
