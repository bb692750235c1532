//! Publishes messages for the HTTP API, without an MQTT connection.
//!
//! They take the same path as a client's messages, and are accepted under the same conditions. A temporary mailbox receives the results. HTTP itself
//! is in `magpie_admin`.

use std::future::poll_fn;
use std::sync::Arc;

use futures::{StreamExt as _, stream};
use magpie_cluster::{Cluster, Error, Exception, Submitted};
use magpie_codec::{Message, MessageId, QoS, ReasonCode, Text};
use magpie_router::CacheLimits;
use magpie_session::{Answer, Ticket};
use magpie_state::{ClientId, Epoch, PartitionId, Permit};
use magpie_transport::Peer;

use super::check::{Checked, Checker};
use super::refusal::Refusal;
use super::{
    KEY_PROPERTY, Outgoing, Publisher, Purpose, ack_for_forward, ack_for_submission, key_of,
    scheduled,
};
use crate::chats::publish::{Claim, Editor};
use crate::delivery::clients::Clients;
use crate::handle::Handle;
use crate::mailbox::{MailboxConfig, MailboxEvent, Taken};

/// The cache of subscriber lookups lives for one request only.
const CACHE: CacheLimits = CacheLimits {
    entries_max: 1024,
    bytes_max: 256 << 10,
};

/// The most edits and deletes of one request that are verified at a time.
const VERIFYING: usize = 8;

/// A message to publish through the HTTP API.
#[derive(Debug, Clone)]
pub struct NewMessage {
    /// Topic, payload, properties and sender.
    pub message: Message,
    /// At QoS 0, the call does not wait for delivery.
    pub qos: QoS,
    /// Whether to store it as the topic's retained message.
    pub retain: bool,
    /// The idempotency key, by which a retry is recognized for ten minutes.
    pub key: Option<Text>,
    /// Schedules the message. The call then waits for the commit at any QoS.
    pub delay_s: Option<u64>,
}

/// A message that was accepted.
#[derive(Debug, Clone, Copy, Default)]
pub struct Accepted {
    /// Its id, if it has one.
    pub id: Option<MessageId>,
    /// Its idempotency key was known, so nothing was stored. The id is the earlier message's.
    pub is_duplicate: bool,
}

/// Why a message was not published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotPublished {
    /// The partition has no leader. The message was neither stored nor delivered.
    #[error("the topic's partition has no leader: retry")]
    NoLeader,
    /// The partition has no majority. The message was not stored.
    #[error("{}", Error::Unavailable(*.0))]
    Unavailable(PartitionId),
    /// The message may have been stored. A retry without an idempotency key can deliver it twice.
    #[error(
        "the topic's partition did not respond: the message may have been published, so retry with the same idempotency key"
    )]
    Unknown,
    /// The disk is nearly full, or damaged. The message was neither stored nor delivered.
    #[error(
        "the node has too little free disk space for more messages, or cannot save a deleted file"
    )]
    NoRoom,
    /// A limit on retained messages or keys is reached. The message was neither stored nor delivered.
    #[error(
        "a limit is reached: cluster.retained_max, cluster.retained_bytes_max or cluster.keys_max"
    )]
    Full,
    /// Only the earlier message with this key was published.
    #[error(
        "the idempotency key was used for a different or a cancelled message in the last ten minutes"
    )]
    KeyInUse,
    /// A direct message cannot have a key. It was neither stored nor delivered.
    #[error("an idempotency key needs QoS 1 or 2, and a topic that is not of the direct class")]
    KeyUnknown,
    /// An edit, a delete or a scheduled message was neither stored nor delivered.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// The longest that a response waits for the stored copies of its QoS 0 messages.
const COPIES_WITHIN: std::time::Duration = std::time::Duration::from_secs(1);

/// A message that has passed its checks.
enum Prepared {
    Publish(Outgoing),
    /// There is nothing to publish: it is a retry of the message with this id, or deletes one that is gone.
    Done(Option<MessageId>),
}

/// The facts about a result that an MQTT acknowledgement lacks.
struct Detail {
    /// The error to report if the answer is a failure.
    why_not: NotPublished,
    is_duplicate: bool,
}

impl Detail {
    const UNKNOWN: Self = Self {
        why_not: NotPublished::Unknown,
        is_duplicate: false,
    };
}

impl Outgoing {
    /// Gives subscribers the key, as an MQTT publisher does. A retry is compared without it, as in release 0.7.0.
    fn show_key(&mut self) {
        let Some(key) = self.key.clone().filter(|_| key_of(&self.message).is_none()) else {
            return;
        };
        self.original = Some(Arc::clone(&self.message));
        let properties = Arc::make_mut(&mut self.message)
            .properties
            .get_or_insert_default();
        properties
            .user_properties
            .push((Text::from_static(KEY_PROPERTY), key));
    }
}

/// Publishes messages in order. Returns the result of each.
pub(crate) async fn publish(
    checker: &Checker,
    clients: &Clients,
    messages: Vec<NewMessage>,
) -> Vec<Result<Accepted, NotPublished>> {
    let cluster = &checker.cluster;
    let peer = Peer::tcp(([0, 0, 0, 0], 0).into());
    let handle = Handle::new(
        clients.registry.next_number(),
        peer,
        &MailboxConfig::default(),
        cluster.clock.clone(),
    );
    let deliverer = clients.deliverer(CACHE);
    let nobody = ClientId(Text::from_static(""));
    let mut publisher = Publisher::new(nobody, Epoch::default(), None, &handle, deliverer);
    let preparing = Vec::from_iter(
        (0..)
            .zip(messages)
            .map(|(ordinal, new)| prepare(checker, &publisher, ordinal, new)),
    );
    let prepared: Vec<_> = stream::iter(preparing).buffered(VERIFYING).collect().await;
    let mut open = 0;
    let submit = |prepared: Result<_, NotPublished>| match prepared? {
        Prepared::Done(id) => Ok(Accepted {
            id,
            is_duplicate: id.is_some(),
        }),
        Prepared::Publish(outgoing) => {
            open += usize::from(outgoing.ticket.is_some());
            publisher.publish(cluster, outgoing);
            Ok(Accepted::default())
        }
    };
    let mut results = Vec::from_iter(prepared.into_iter().map(submit));
    if let Some(submitting) = publisher.end_burst(cluster) {
        submitting.await;
    }
    if let Some(settling) = publisher.settle_retained(cluster) {
        settling.await;
    }
    if let Some(settling) = publisher.settle_qos0(cluster) {
        // QoS 0 promises no storage, so an unavailable partition must not hold the response.
        let _ = tokio::time::timeout(COPIES_WITHIN, settling).await;
    }
    let mut taken = Taken::default();
    while open > 0 {
        poll_fn(|cx| handle.mailbox.poll_events(cx, &mut taken)).await;
        for (
            ticket,
            answer,
            Detail {
                why_not,
                is_duplicate,
            },
        ) in taken.events.drain(..).flat_map(answers)
        {
            // A retained direct message gets two answers.
            let Some(answer) = publisher.final_answer(ticket, answer) else {
                continue;
            };
            let result = &mut results[ticket.number() as usize];
            if result.is_err() {
                // This is the second answer for a message whose first was a failure.
                continue;
            }
            open -= 1;
            let id = match answer {
                Answer::PublishedAt {
                    partition,
                    position,
                } => Ok(Some(MessageId::new(
                    partition,
                    position,
                    cluster.id_scheme(),
                ))),
                Answer::Published(Ok(_)) => Ok(None),
                _ => Err(why_not),
            };
            *result = id.map(|id| Accepted { id, is_duplicate });
        }
    }
    results
}

async fn prepare(
    checker: &Checker,
    publisher: &Publisher,
    ordinal: u32,
    new: NewMessage,
) -> Result<Prepared, NotPublished> {
    let cluster = &checker.cluster;
    let delay = new
        .delay_s
        .map(|it| scheduled::check(cluster, it))
        .transpose()?;
    let mut outgoing = Outgoing {
        ticket: (new.qos > QoS::AtMostOnce || delay.is_some()).then(|| Ticket::of_publish(ordinal)),
        qos: new.qos,
        retain: new.retain,
        packet_id: None,
        key: new.key,
        is_exempt: new
            .message
            .sender
            .as_ref()
            .is_some_and(|it| is_exempt(cluster, it)),
        message: Arc::new(new.message),
        check: None,
        original: None,
        purpose: delay.map_or(Purpose::Plain, |seconds| {
            Purpose::scheduled(cluster, seconds, Permit::Unrestricted, None, Box::default())
        }),
    };
    if outgoing.key.is_some() && (new.qos == QoS::AtMostOnce || outgoing.is_direct(cluster)) {
        return Err(NotPublished::KeyUnknown);
    }
    outgoing.show_key();
    if outgoing.message.wants_receipts() || outgoing.has_receipt_property() {
        outgoing.take_receipt_request(cluster, true)?;
    }
    let Some(claim) = Claim::of(cluster, &outgoing).transpose()? else {
        return Ok(Prepared::Publish(outgoing));
    };
    let partition = cluster.partition_of(&outgoing.message.topic);
    if cluster.outages.contains(partition) {
        return Err(NotPublished::Unavailable(partition));
    }
    let verifying = Box::pin(claim.verify(checker, &outgoing.message, Editor::Backend));
    let checked = match verifying.await {
        Ok(Some(verified)) => {
            verified.mark(cluster, &mut outgoing);
            return Ok(Prepared::Publish(outgoing));
        }
        Ok(None) => Checked::Needless,
        Err(refusal) => Checked::Refused(refusal),
    };
    let (_, retry) = publisher.to_check(cluster, &outgoing);
    match checked.unless_repeated(cluster, retry).await {
        Checked::Needless => Ok(Prepared::Done(None)),
        Checked::Repeated(partition, position) => Ok(Prepared::Done(Some(MessageId::new(
            partition.0,
            position.0,
            cluster.id_scheme(),
        )))),
        Checked::Refused(refusal) => Err(refusal.into()),
        _ => Err(NotPublished::Unknown),
    }
}

/// Whether a user of the cluster is exempt from history quotas.
fn is_exempt(cluster: &Cluster, sender: &str) -> bool {
    let policy = Arc::clone(&cluster.access.policy().borrow());
    policy
        .user(sender)
        .is_some_and(|it| it.limits.history_exempt)
}

/// Converts an event into an answer per ticket.
fn answers(event: MailboxEvent) -> Vec<(Ticket, Answer, Detail)> {
    match event {
        MailboxEvent::Published {
            partition,
            tickets,
            submitted,
        } => {
            let answer = |(ordinal, ticket)| with_detail(&submitted, partition, ordinal, ticket);
            (0..).zip(tickets).map(answer).collect()
        }
        MailboxEvent::Forwarded { tickets, outcome } => {
            let answer = |ticket| (ticket, ack_for_forward(outcome), Detail::UNKNOWN);
            tickets.into_iter().map(answer).collect()
        }
        // No other event is posted to this mailbox.
        _ => Vec::new(),
    }
}

fn with_detail(
    submitted: &Submitted,
    partition: PartitionId,
    ordinal: u32,
    ticket: Ticket,
) -> (Ticket, Answer, Detail) {
    let why_not = match submitted {
        Submitted::Committed(committed) => match committed.place(ordinal) {
            Err(Exception::Conflicting) => NotPublished::KeyInUse,
            Err(Exception::Full) => NotPublished::Full,
            Err(Exception::Rejected(rejection)) => NotPublished::Refused(rejection.into()),
            Ok(_) | Err(_) => NotPublished::Unknown,
        },
        Submitted::NotProposed => NotPublished::NoLeader,
        Submitted::Unavailable(_) => NotPublished::Unavailable(partition),
        Submitted::NoRoom => NotPublished::NoRoom,
        Submitted::Unknown => NotPublished::Unknown,
    };
    // `None` means a takeover, which cannot happen without a connection.
    let answer = ack_for_submission(submitted, partition, ordinal)
        .unwrap_or(Answer::Published(Err(ReasonCode::UnspecifiedError)));
    let is_duplicate = matches!(submitted, Submitted::Committed(it) if it.is_duplicate(ordinal));
    (
        ticket,
        answer,
        Detail {
            why_not,
            is_duplicate,
        },
    )
}
