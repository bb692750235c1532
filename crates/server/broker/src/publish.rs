//! The publish path: routes a client's message, and decides when it is acknowledged with PUBACK (QoS 1) or PUBREC (QoS 2).
//!
//! | class | route | acknowledged when | decided in |
//! |---|---|---|---|
//! | replicated | the log of the topic's partition | the partition has committed it | [`ack_for_submission`] |
//! | direct | local mailboxes at once, other nodes by peer link | those nodes have received it | [`ack_for_forward`] |
//! | direct, retained | both | both have happened | [`Publisher::final_answer`] |
//!
//! QoS 0 messages and the topics that the operator lists are direct; all others are replicated. The class never depends on the subscribers. A
//! replicated message is never delivered from here: local subscribers get it from `delivery::tail` too, so all see the same order.
//!
//! No other module counts a message as accepted. `connection::outputs` calls this one with authorized messages, and `connection::events` passes its
//! decision to the session, which builds the packet. A message that the ACL denies is answered earlier, in `connection::auth`. This module knows
//! nothing of sockets or Raft.

mod batch;
pub(crate) mod check;
mod http_api;
mod packet_ids;
mod qos0;
mod receipts;
pub(crate) mod refusal;
mod retained;
pub(crate) mod scheduled;
mod strict_order;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use magpie_cluster::{
    Cluster, Direct, DirectOutcome, Exception, OpenWill, Qos0Copies, RetainedSlot, RetainedWrite,
    Retry, Submitted,
};
use magpie_codec::{Message, PacketId, QoS, ReasonCode, Text, TopicName};
use magpie_inbox::SLICE_BYTES_MIN;
use magpie_session::{Answer, Ticket};
use magpie_state::partition::retry_digest;
use magpie_state::{
    ClientId, Condition, Dedup, Epoch, Extensions, PartitionId, Position, Publish, PublishHead,
    PublishKey, Reach,
};

use crate::delivery::fan_out::{Deliverer, Published};
use crate::delivery::subscribers::TopicMatch;
use crate::handle::Handle;
use crate::latency::{Histogram, PublishTimer};
use crate::mailbox::{Mailbox, MailboxEvent};
use crate::unavailable;
use batch::PartitionBatch;
use check::{Check, Subject};
pub(crate) use http_api::publish as publish_by_api;
pub use http_api::{Accepted, NewMessage, NotPublished};
pub(crate) use packet_ids::InheritedIds;
use refusal::{Cause, Refusal};
use scheduled::Delay;
pub(crate) use strict_order::StrictOrder;

/// The user property that carries the publisher's idempotency key.
pub(crate) const KEY_PROPERTY: &str = "magpie-key";

/// The memory that the task of a check counts for.
const CHECK_BYTES: usize = 4096;

/// Publishes the messages of one attached connection. It collects them during a burst (the packets of one round of the connection task), and sends
/// them at its end.
#[derive(Debug)]
pub(crate) struct Publisher {
    client: ClientId,
    epoch: Epoch,
    mailbox: Arc<Mailbox>,
    pub(crate) deliverer: Deliverer,
    /// The timestamp of the current burst; 0 between bursts.
    published_ms: u64,
    /// The incarnation of a persistent session. With it, a partition recognizes a QoS 2 retry on a later connection.
    session: Option<Epoch>,
    replicated: Vec<PartitionBatch>,
    direct: DirectBatch,
    /// The burst's QoS 0 messages, which are not acknowledged.
    at_most_once: Vec<Direct>,
    /// The burst's retained QoS 0 messages, still to be handed to the cluster.
    retained_qos0: Vec<RetainedWrite>,
    /// Registers those of them that have a stored copy, which must not be submitted first.
    retained_slots: Vec<RetainedSlot>,
    /// The partitions to which this connection has sent retained QoS 0 messages.
    retained_partitions: Vec<PartitionId>,
    /// The copies of its QoS 0 messages that are on their way into history and sinks.
    stored_qos0: Qos0Copies,
    /// A persistent session's QoS 2 packet ids that await PUBREL, each with the partition that holds it.
    unreleased: Vec<(PacketId, PartitionId)>,
    /// The packet ids that earlier connections left unreleased. Present from a resumed session's first PUBREL on.
    inherited: Option<InheritedIds>,
    /// Retained direct messages at QoS 1 and 2, which need two confirmations: the commit, and the other nodes' receipt. The flag is set when the
    /// first has arrived.
    awaiting_both: Vec<(Ticket, bool)>,
    /// The authenticated user name: the sender of the client's messages.
    user: Option<Text>,
    /// The topic of the client's Will Message.
    pub(crate) will_topic: Option<TopicName>,
    /// Present from the first retained QoS 0 message to that topic on.
    pub(crate) open_will: Option<OpenWill>,
    /// The size of the records that the last burst has submitted.
    pub(crate) submitted_bytes: usize,
    /// Present if the client is a bridge from another cluster.
    pub(crate) strict_order: Option<Arc<StrictOrder>>,
    /// Present from a message at QoS 1 or 2 until the connection is idle.
    pub(crate) timer: Option<Box<PublishTimer>>,
}

/// The direct messages of one burst at QoS 1 and 2.
#[derive(Debug, Default)]
struct DirectBatch {
    messages: Vec<Direct>,
    tickets: Vec<Ticket>,
}

/// An authorized message to publish.
#[derive(Debug)]
pub(crate) struct Outgoing {
    /// The ticket to answer when the message is accepted; `None` if no acknowledgement is due.
    pub(crate) ticket: Option<Ticket>,
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    /// The Packet Identifier, at QoS 2 only.
    pub(crate) packet_id: Option<PacketId>,
    /// The idempotency key given through the HTTP API. MQTT clients put theirs in a user property.
    pub(crate) key: Option<Text>,
    pub(crate) message: Arc<Message>,
    /// Present while it is held for the publish check.
    pub(crate) check: Option<Box<Check>>,
    /// The message as the client sent it, if its check has changed it.
    pub(crate) original: Option<Arc<Message>>,
    pub(crate) purpose: Purpose,
    /// Whether history quotas do not apply to its sender.
    pub(crate) is_exempt: bool,
}

/// The way in which the partition handles a message.
#[derive(Debug)]
pub(crate) enum Purpose {
    Plain,
    /// It edits or deletes a message that existed at this position of the log.
    Amends(Position),
    /// It is stored, and published later.
    Scheduled(Box<Delay>),
}

impl Outgoing {
    /// Whether it is of the direct class. A scheduled message is stored, whatever its class.
    fn is_direct(&self, cluster: &Cluster) -> bool {
        !matches!(self.purpose, Purpose::Scheduled(_))
            && (self.qos == QoS::AtMostOnce || cluster.direct.is_direct(&self.message.topic))
    }

    /// Copies the message out of the read buffer, so that it can be held without pinning the buffer.
    pub(crate) fn compact(self) -> Self {
        Self {
            message: Arc::new(self.message.compact()),
            ..self
        }
    }

    /// The memory that the message takes while it is held.
    pub(crate) fn held_bytes(&self) -> u32 {
        // A packet is far smaller than 4 GiB.
        let check = if self.check.is_some() { CHECK_BYTES } else { 0 };
        (size_of::<Self>() + size_of::<Message>() + self.message.bytes() + check) as u32
    }
}

/// Submissions that wait for capacity in the cluster's bounded queues. The connection does not read while this is pending (backpressure).
pub(crate) type Submitting = Pin<Box<dyn Future<Output = ()> + Send>>;

impl Publisher {
    pub(crate) fn new(
        client: ClientId,
        epoch: Epoch,
        session: Option<Epoch>,
        handle: &Handle,
        deliverer: Deliverer,
    ) -> Self {
        Self {
            client,
            epoch,
            session,
            mailbox: Arc::clone(&handle.mailbox),
            deliverer,
            published_ms: 0,
            replicated: Vec::new(),
            direct: DirectBatch::default(),
            at_most_once: Vec::new(),
            retained_qos0: Vec::new(),
            retained_slots: Vec::new(),
            retained_partitions: Vec::new(),
            stored_qos0: Qos0Copies::default(),
            unreleased: Vec::new(),
            inherited: None,
            awaiting_both: Vec::new(),
            user: None,
            will_topic: None,
            open_will: None,
            submitted_bytes: 0,
            strict_order: None,
            timer: None,
        }
    }

    /// Whether a new publisher could take its place, provided that no message awaits its outcome.
    pub(crate) fn is_replaceable(&self) -> bool {
        self.published_ms == 0
            && self.retained_qos0.is_empty()
            && self.retained_partitions.is_empty()
            && self.stored_qos0.are_settled()
            && self.unreleased.is_empty()
            && self.inherited.is_none()
            && self.awaiting_both.is_empty()
            && self.strict_order.is_none()
            && self.timer.as_ref().is_none_or(|it| it.is_idle())
    }

    /// Sets the client's authenticated user name.
    pub(crate) fn with_user(self, user: Option<Text>) -> Self {
        Self { user, ..self }
    }

    /// The message's idempotency key (QoS 1 and 2 only) and owner (retained messages without a sender only).
    fn key_and_owner(&self, outgoing: &Outgoing) -> (Option<PublishKey>, Option<&Text>) {
        let message = &outgoing.message;
        let key = outgoing.key.as_deref().or_else(|| key_of(message));
        let key = key.filter(|_| outgoing.qos > QoS::AtMostOnce);
        let key = key.map(|key| match &outgoing.original {
            Some(original) => self.stored_key(key, outgoing.retain, original),
            None => PublishKey::new(&self.client, key, outgoing.retain, message),
        });
        let has_owner = outgoing.retain && message.sender.is_none();
        (key, self.user.as_ref().filter(|_| has_owner))
    }

    /// The key as a partition stores it.
    fn stored_key(&self, key: &str, retain: bool, message: &Message) -> PublishKey {
        PublishKey::new(&self.client, key, retain, message).without_expiry(retain, message)
    }

    fn dedup_of(&self, outgoing: &Outgoing) -> Option<Dedup> {
        let (session, packet_id) = self.session.zip(outgoing.packet_id)?;
        Some(Dedup { session, packet_id })
    }

    /// A message for the publish check, and the marks by which its partition would know it as a retry.
    pub(crate) fn to_check(
        &self,
        cluster: &Cluster,
        outgoing: &Outgoing,
    ) -> (Subject, Option<Retry>) {
        let Outgoing {
            qos,
            retain,
            message,
            ..
        } = outgoing;
        let dedup = self
            .dedup_of(outgoing)
            .map(|it| (it, retry_digest(message)));
        let key = outgoing
            .key
            .as_deref()
            .or_else(|| key_of(message))
            .map(|key| self.stored_key(key, *retain, message));
        let has_mark = *qos > QoS::AtMostOnce && (dedup.is_some() || key.is_some());
        let retry = (has_mark && !outgoing.is_direct(cluster)).then(|| Retry {
            client: self.client.clone(),
            partition: cluster.partition_of(&message.topic),
            dedup,
            key,
        });
        let subject = Subject {
            client: self.client.clone(),
            user: self.user.clone(),
            qos: *qos,
            retain: *retain,
            message: Arc::clone(message),
        };
        (subject, retry)
    }

    /// Records that a partition holds the packet id of a retry which was answered without a submission.
    pub(crate) fn note_repeated(&mut self, packet_id: Option<PacketId>, partition: PartitionId) {
        if let Some(packet_id) = packet_id.filter(|_| self.session.is_some()) {
            self.take_unreleased(packet_id);
            self.unreleased.push((packet_id, partition));
        }
    }

    /// Refuses all further messages at QoS 1 and 2.
    pub(crate) fn hold_back(&mut self) {
        self.strict_order.get_or_insert_default().hold_back();
    }

    /// Returns the answer for the session, or `None` while a retained direct message waits for its second confirmation. A failure is returned at
    /// once.
    pub(crate) fn final_answer(&mut self, ticket: Ticket, answer: Answer) -> Option<Answer> {
        let Some(at) = self.awaiting_both.iter().position(|(it, _)| *it == ticket) else {
            return Some(answer);
        };
        let is_success = matches!(
            answer,
            Answer::Published(Ok(_)) | Answer::PublishedAt { .. }
        );
        if is_success && !std::mem::replace(&mut self.awaiting_both[at].1, true) {
            return None;
        }
        self.awaiting_both.swap_remove(at);
        // Subscribers got the message directly, so it has no log position to report.
        Some(if is_success {
            Answer::Published(Ok(ReasonCode::Success))
        } else {
            answer
        })
    }

    /// Adds a message to the burst. A direct message is delivered to this node's subscribers at once.
    pub(crate) fn publish(&mut self, cluster: &Cluster, mut outgoing: Outgoing) {
        debug_assert!(
            outgoing.check.is_none(),
            "a message is published only after its verdict"
        );
        if self.published_ms == 0 {
            // 0 would mean that there is no burst.
            self.published_ms = cluster.clock.later_ms().max(1);
        }
        if self.user.is_some() {
            Arc::make_mut(&mut outgoing.message).sender = self.user.clone();
        }
        if !outgoing.is_direct(cluster) {
            let partition = cluster.partition_of(&outgoing.message.topic);
            let mut stamp = None;
            if outgoing.retain && !matches!(outgoing.purpose, Purpose::Scheduled(_)) {
                self.retain_behind(cluster, partition, &outgoing.message.topic);
                stamp = Some(cluster.retained.hybrid_clock().stamp());
            }
            return self.publish_replicated(partition, &outgoing, Reach::Subscribers, stamp);
        }
        if outgoing.retain && outgoing.qos > QoS::AtMostOnce {
            // Retained messages are stored by the topic's partition, even in the direct class.
            let partition = cluster.partition_of(&outgoing.message.topic);
            self.retain_behind(cluster, partition, &outgoing.message.topic);
            // The message is acknowledged when it is both committed there and received by the other nodes.
            let stamp = Some(cluster.retained.hybrid_clock().stamp());
            self.publish_replicated(partition, &outgoing, Reach::RetainedOnly, stamp);
            let mut batches = self.replicated.iter_mut();
            if let Some(batch) = batches.rfind(|it| it.partition == partition) {
                let retaining = cluster
                    .retained
                    .retaining(partition, &outgoing.message.topic);
                batch.retaining.push(retaining);
            }
            self.awaiting_both
                .extend(outgoing.ticket.map(|ticket| (ticket, false)));
        }
        self.publish_direct(cluster, outgoing);
    }

    fn publish_direct(&mut self, cluster: &Cluster, outgoing: Outgoing) {
        let mut found = self.deliverer.find_routed(&outgoing.message.topic, cluster);
        if found.routes.stores_qos0 && outgoing.qos == QoS::AtMostOnce {
            found = self.store_qos0(cluster, &found, &outgoing);
        }
        // This follows the copy, which may have raised the message's time.
        if outgoing.retain && outgoing.qos == QoS::AtMostOnce {
            self.retain_qos0(cluster, found.partition, &outgoing);
        }
        let Outgoing {
            ticket,
            qos,
            retain,
            packet_id: _,
            key: _,
            mut message,
            check: _,
            original: _,
            purpose: _,
            is_exempt: _,
        } = outgoing;
        debug_assert!(
            qos > QoS::AtMostOnce || ticket.is_none(),
            "nothing answers the ticket of a direct QoS 0 message"
        );
        let samplers = self.deliverer.samplers();
        if samplers.is_on() {
            samplers.offer(&message, None, qos, retain, self.published_ms);
        }
        compact(&mut message, &found);
        let published = Published::new(
            &cluster.clock,
            &self.client,
            qos,
            retain,
            self.published_ms,
            &message,
        );
        self.deliverer.deliver_to(&found, published);
        let elsewhere = self.deliverer.deliver_to_shares(cluster, &found, published);
        // The routes of a retained message must be read after its hand-over, or a new subscriber could miss it both ways.
        if qos == QoS::AtMostOnce && !retain && !found.routes.is_forwarded && elsewhere.is_empty() {
            return;
        }
        let direct = Direct {
            publisher: self.client.clone(),
            qos,
            retain,
            published_ms: self.published_ms,
            message,
            plain: true,
            shares: elsewhere,
        };
        if qos == QoS::AtMostOnce {
            self.at_most_once.push(direct);
        } else {
            self.direct.messages.push(direct);
            self.direct.tickets.extend(ticket);
        }
    }

    /// Encodes a message into its partition's batch.
    fn publish_replicated(
        &mut self,
        partition: PartitionId,
        outgoing: &Outgoing,
        reach: Reach,
        retained_stamp: Option<u64>,
    ) {
        let dedup = self.dedup_of(outgoing);
        if let Some(Dedup { packet_id, .. }) = dedup {
            debug_assert!(outgoing.qos == QoS::ExactlyOnce, "only QoS 2 has a PUBREL");
            // If the client reuses a packet id without PUBREL, the earlier message was refused.
            self.take_unreleased(packet_id);
            self.unreleased.push((packet_id, partition));
        }
        let (key, owner) = self.key_and_owner(outgoing);
        // The clone ends the borrow of `self`, whose batches change below.
        let owner = owner.cloned();
        let batch = match self
            .replicated
            .iter_mut()
            .rposition(|it| it.has_room_for(partition, outgoing.ticket))
        {
            Some(at) => &mut self.replicated[at],
            None => self.replicated.push_mut(PartitionBatch::new(partition)),
        };
        // Encoding copies the message, so the record does not pin the read buffer.
        let head = PublishHead {
            client: &self.client,
            epoch: self.epoch,
            qos: outgoing.qos,
            retain: outgoing.retain,
            reach,
            dedup,
            key: key.filter(|_| reach == Reach::Subscribers),
            owner: owner.as_ref(),
            original: (outgoing.original.as_deref())
                .filter(|_| dedup.is_some() || key.is_some())
                .map(retry_digest),
            published_ms: self.published_ms,
            is_exempt: outgoing.is_exempt,
            extensions: Extensions {
                retained_stamp,
                wants_receipts: outgoing.message.wants_receipts().then_some(true),
                ..Extensions::NONE
            },
            condition: match outgoing.purpose {
                Purpose::Amends(upto) => Some(Condition::Verified(upto)),
                Purpose::Plain | Purpose::Scheduled(_) => None,
            },
        };
        match &outgoing.purpose {
            Purpose::Plain | Purpose::Amends(_) => {
                batch.has_will_topic |= self.will_topic.as_ref() == Some(&outgoing.message.topic);
                batch.records.push_publish(&head, &outgoing.message)
            }
            Purpose::Scheduled(delay) => {
                // The clock's fraction of a millisecond must not make the message early.
                let due_ms = self.deliverer.clock.later_ms() + 1 + u64::from(delay.seconds) * 1000;
                let publish = Publish::new(&head, Arc::clone(&outgoing.message));
                batch.records.push(&delay.record(due_ms, publish).into());
            }
        }
        batch.tickets.extend(outgoing.ticket);
    }

    /// Ends a burst: wakes the local receivers, and sends the collected messages. The returned future must complete before the next burst begins.
    /// Dropping it drops the submissions that are not queued yet.
    pub(crate) fn end_burst(&mut self, cluster: &Cluster) -> Option<Submitting> {
        if self.published_ms == 0 {
            debug_assert!(
                self.replicated.is_empty()
                    && self.direct.messages.is_empty()
                    && self.at_most_once.is_empty(),
                "no message waits between bursts"
            );
            return None;
        }
        let submitting = self.submit_burst(cluster);
        if self.stored_qos0.is_pressed() {
            return Some(self.pace_qos0(cluster, submitting));
        }
        submitting
    }

    #[inline]
    fn submit_burst(&mut self, cluster: &Cluster) -> Option<Submitting> {
        self.published_ms = 0;
        self.submitted_bytes = self.replicated.iter().map(|it| it.records.size()).sum();
        let batches = self.replicated.drain(..);
        let submissions: Vec<_> = batches
            .map(|batch| batch.into_submission(&self.client, &self.mailbox))
            .collect();
        // A SUBSCRIBE can find retained messages once they are handed over or on the peer links. Both must happen before the receivers are woken.
        let backpressure = self.hand_over_retained(cluster, submissions.is_empty());
        let deferred = (!submissions.is_empty()).then(|| self.defer_retained(cluster));
        self.forward(cluster);
        self.deliverer.flush();
        let Some(deferred) = deferred else {
            return backpressure;
        };
        let cluster = cluster.clone();
        if let Some(order) = self.strict_order.clone() {
            return Some(Box::pin(async move {
                order.submit(&cluster, submissions).await;
                drop(deferred);
            }));
        }
        Some(Box::pin(async move {
            for (partition, submission) in submissions {
                // Submitting fails only when the node is stopping. The dropped submissions answer their tickets with an unknown outcome.
                if cluster.submit(partition, submission).await.is_err() {
                    return;
                }
            }
            drop(deferred);
        }))
    }

    /// Records the latency of the acknowledgements that the connection's round is about to write.
    /// After the round, `pending` messages are unacknowledged.
    #[inline]
    pub(crate) fn time_round(&mut self, began_at: Instant, pending: u32, histogram: &Histogram) {
        if pending > 0 || self.timer.is_some() {
            let timer = self.timer.get_or_insert_default();
            timer.end_round(began_at, pending, Instant::now, histogram);
        }
    }

    fn forward(&mut self, cluster: &Cluster) {
        if !self.at_most_once.is_empty() {
            cluster
                .direct
                .forward(std::mem::take(&mut self.at_most_once), None);
        }
        if !self.direct.messages.is_empty() {
            let DirectBatch { messages, tickets } = std::mem::take(&mut self.direct);
            let mailbox = Arc::clone(&self.mailbox);
            let done = move |outcome| {
                // A closed connection needs no result.
                let _ = mailbox.post(MailboxEvent::Forwarded { tickets, outcome });
            };
            cluster.direct.forward(messages, Some(Box::new(done)));
        }
    }
}

/// Decides the PUBACK or PUBREC for the replicated message at `ordinal` in a submission. Only a commit yields success. An error code is sent only if
/// the message was certainly not stored; an unknown outcome closes the connection, so that the client retries.
///
/// `None` means that the client has a newer connection, and this one must close.
pub(crate) fn ack_for_submission(
    submitted: &Submitted,
    partition: PartitionId,
    ordinal: u32,
) -> Option<Answer> {
    let refusal = match submitted {
        Submitted::Committed(committed) => match committed.place(ordinal) {
            Ok(Some(position)) => {
                return Some(Answer::PublishedAt {
                    partition: partition.0,
                    position: position.0,
                });
            }
            Ok(None) | Err(Exception::Repeated(_)) => {
                return Some(Answer::Published(Ok(ReasonCode::Success)));
            }
            Err(Exception::Refused) => return None,
            Err(Exception::Full) => Cause::Full.because(
                "a limit on retained messages or idempotency keys is reached: retry later",
            ),
            Err(Exception::Conflicting) => Cause::InvalidMessage
                .because("the idempotency key was used for a different or a cancelled message"),
            Err(Exception::Rejected(rejection)) => Refusal::from(rejection),
        },
        // A lack of space lasts until queued messages are consumed or the operator frees some.
        Submitted::NoRoom => {
            Cause::Full.because("the disk is nearly full, or damaged: retry later")
        }
        Submitted::NotProposed => {
            Cause::Unavailable.because("the topic's partition has no leader, or is busy: retry")
        }
        Submitted::Unavailable(_) => return Some(unavailable::refuse_publish(partition)),
        Submitted::Unknown => return Some(Answer::PublishUnknown),
    };
    Some(refusal.answer())
}

/// Decides the PUBACK or PUBREC for a direct message: success once the other nodes have received it.
pub(crate) const fn ack_for_forward(outcome: DirectOutcome) -> Answer {
    match outcome {
        DirectOutcome::Received => Answer::Published(Ok(ReasonCode::Success)),
        DirectOutcome::Unknown => Answer::PublishUnknown,
    }
}

/// The idempotency key in a message's user properties.
fn key_of(message: &Message) -> Option<&str> {
    let properties = message.properties.as_deref()?;
    let pairs = properties.user_properties.iter();
    let mut keys = pairs.filter(|(name, _)| &**name == KEY_PROPERTY);
    keys.next().map(|(_, key)| &**key)
}

/// Copies a message out of the read buffer before it is queued: a small payload would pin a buffer a thousand times its size.
fn compact(message: &mut Arc<Message>, found: &TopicMatch) {
    let Some(message) = Arc::get_mut(message) else {
        // Only a Will Message is already shared, and the session has compacted it.
        return;
    };
    message.topic = found.topic.clone();
    if message.payload.len() < SLICE_BYTES_MIN {
        message.payload = Bytes::copy_from_slice(&message.payload);
    }
    if let Some(properties) = &mut message.properties {
        **properties = properties.compact();
    }
}

#[cfg(test)]
mod tests;
