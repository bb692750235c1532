//! The check before publish: asks the operator's service about a message, in a task of its own. `connection::check` applies the results in order.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use futures::FutureExt as _;
use magpie_auth::{CheckRequest, OnFailure, PublishCheck, Verdict};
use magpie_cluster::{Cluster, Retry};
use magpie_codec::{Message, PayloadFormat, QoS, ReasonCode, Text, TopicName, Will};
use magpie_config::Problem;
use magpie_state::{ClientId, PartitionId, Position};
use metrics::{Counter, Gauge, counter, gauge, histogram};
use tokio::sync::oneshot;

use crate::{Config, task};

/// A node's publish check.
pub(crate) struct Checker {
    service: Option<PublishCheck>,
    on_failure: OnFailure,
    packet_bytes_max: usize,
    cluster: Cluster,
    /// In the order of allowed, replaced, denied and failed.
    results: [Counter; 4],
    pending: Gauge,
}

/// The check of one message.
#[derive(Debug)]
pub(crate) enum Check {
    Waiting(oneshot::Receiver<Checked>),
    Done(Checked),
}

/// The outcome of a check.
#[derive(Debug)]
pub(crate) enum Checked {
    Allowed,
    Replaced(Bytes),
    Denied(Option<Text>),
    /// The service has failed, and the message is not stored.
    Failed,
    /// It would be refused, but it is the retry of the message at this place.
    Repeated(PartitionId, Position),
    /// It would be refused, and its partition does not say whether it is a retry.
    Unknown,
}

/// A message with its publisher.
pub(crate) struct Subject {
    pub(crate) client: ClientId,
    pub(crate) user: Option<Text>,
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    pub(crate) message: Arc<Message>,
}

impl Checker {
    pub(crate) fn new(config: &Config, cluster: Cluster) -> Result<Self, Problem> {
        let result =
            |result: &'static str| counter!("magpie_publish_checks_total", "result" => result);
        Ok(Self {
            service: PublishCheck::new(&config.publish_check)?,
            on_failure: config.publish_check.on_failure,
            packet_bytes_max: config.session.decoder_limits().packet_bytes_max,
            cluster,
            results: ["allowed", "replaced", "denied", "failed"].map(result),
            pending: gauge!("magpie_publish_checks_pending"),
        })
    }

    pub(crate) fn reload(&self) -> Result<(), Problem> {
        self.service.as_ref().map_or(Ok(()), PublishCheck::reload)
    }

    #[inline]
    pub(crate) fn covers(&self, topic: &TopicName) -> bool {
        self.service.as_ref().is_some_and(|it| it.covers(topic))
    }

    /// Starts the check of a PUBLISH. `retry` is how its partition would recognize it.
    pub(crate) fn start(self: &Arc<Self>, subject: Subject, retry: Option<Retry>) -> Check {
        let (this, (reply_to, reply)) = (Arc::clone(self), oneshot::channel());
        task::spawn(async move {
            let mut checked = this.decide(&subject, false).await;
            if let (Checked::Denied(_) | Checked::Failed, Some(retry)) = (&checked, retry) {
                checked = match this.cluster.first_attempt(&retry).await {
                    Ok(None) => checked,
                    Ok(Some(position)) => Checked::Repeated(retry.partition, position),
                    Err(_) => Checked::Unknown,
                };
            }
            // The connection may have been evicted.
            let _ = reply_to.send(checked);
        });
        Check::Waiting(reply)
    }

    /// Checks a Will Message at CONNECT, and replaces its payload if the service says so.
    ///
    /// # Errors
    /// The reason code for CONNACK.
    pub(crate) async fn check_will(
        &self,
        client: &ClientId,
        user: Option<&Text>,
        will: &mut Will,
    ) -> Result<(), ReasonCode> {
        let subject = Subject {
            client: client.clone(),
            user: user.cloned(),
            qos: will.qos,
            retain: will.retain,
            message: Arc::new(Message {
                topic: will.topic.clone(),
                payload: will.payload.clone(),
                properties: will.properties.clone(),
                stamp: None,
                sender: None,
            }),
        };
        match self.decide(&subject, true).await {
            Checked::Allowed => Ok(()),
            // The payload of a will has a length of 16 bits.
            Checked::Replaced(payload) if payload.len() <= u16::MAX.into() => {
                let message = replaced(&subject.message, payload);
                (will.payload, will.properties) = (message.payload, message.properties);
                Ok(())
            }
            Checked::Denied(_) => Err(ReasonCode::NotAuthorized),
            _ => Err(ReasonCode::ServerUnavailable),
        }
    }

    async fn decide(&self, subject: &Subject, is_will: bool) -> Checked {
        let Some(service) = &self.service else {
            return Checked::Allowed;
        };
        let message = &*subject.message;
        let room = self.packet_bytes_max.saturating_sub(message.bytes());
        let request = CheckRequest {
            client_id: &subject.client.0,
            username: subject.user.as_deref(),
            qos: subject.qos,
            retain: subject.retain,
            is_will,
            message,
            payload_bytes_max: message.payload.len() + room,
        };
        let began = Instant::now();
        self.pending.increment(1);
        let verdict = service.decide(&request).await;
        self.pending.decrement(1);
        histogram!("magpie_publish_check_seconds").record(began.elapsed());
        let [allowed, replaced, denied, failed] = &self.results;
        let (counter, checked) = match verdict {
            Some(Verdict::Allow) => (allowed, Checked::Allowed),
            Some(Verdict::Replace(payload)) => (replaced, Checked::Replaced(payload)),
            Some(Verdict::Deny(reason)) => (denied, Checked::Denied(reason)),
            None if self.on_failure == OnFailure::Allow => (failed, Checked::Allowed),
            None => (failed, Checked::Failed),
        };
        counter.increment(1);
        checked
    }
}

impl Check {
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Self::Waiting(reply) = self {
            // The task is dropped only when the node stops.
            *self = Self::Done(std::task::ready!(reply.poll_unpin(cx)).unwrap_or(Checked::Unknown));
        }
        Poll::Ready(())
    }
}

/// The message with another payload, which is not declared as UTF-8 unless it is.
pub(crate) fn replaced(original: &Message, payload: Bytes) -> Message {
    let mut message = Message {
        payload,
        ..original.clone()
    };
    if let Some(properties) = &mut message.properties
        && properties.payload_format == Some(PayloadFormat::Utf8)
        && std::str::from_utf8(&message.payload).is_err()
    {
        properties.payload_format = Some(PayloadFormat::Unspecified);
    }
    message
}
