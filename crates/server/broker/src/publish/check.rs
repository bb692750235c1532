//! The checks before publish: verifies an edit or a delete, and asks the operator's service about a message, in a task of its own.
//! `connection::check` applies the results in order.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Instant;

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::FutureExt as _;
use magpie_auth::{CheckRequest, OnFailure, PublishCheck, Verdict};
use magpie_cluster::{Cluster, HistoryWindow, Retry};
use magpie_codec::{Message, PayloadFormat, QoS, ReasonCode, Text, TopicFilter, TopicName, Will};
use magpie_config::Problem;
use magpie_metrics::{Counter, Gauge};
use magpie_state::{ClientId, PartitionId, Position};
use magpie_task::Live;
use tokio::sync::oneshot;

use super::refusal::{Cause, Refusal};
use super::scheduled::is_scheduled;
use crate::chats::publish::{Claim, Editor, Verified};
use crate::config::Config;
use crate::delivery::history::Reader;
use crate::task;

/// A node's publish check.
pub(crate) struct Checker {
    pub(crate) cluster: Cluster,
    /// Reads the originals of edits and deletes.
    pub(crate) history: Arc<Reader>,
    service: Option<PublishCheck>,
    /// Without a service, the checks of these topics fail.
    filters: ArcSwap<Vec<TopicFilter>>,
    /// Spares each message the load of an empty list.
    has_filters: AtomicBool,
    on_failure: Live<OnFailure>,
    packet_bytes_max: usize,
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
    Allowed {
        /// The service's replacement.
        payload: Option<Bytes>,
        verified: Option<Verified>,
    },
    /// The service has denied it.
    Denied(Option<Text>),
    Refused(Refusal),
    /// It deletes a message that is already gone, or has cancelled a scheduled one.
    Needless,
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
    pub(crate) fn new(
        config: &Config,
        cluster: Cluster,
        history: Arc<Reader>,
    ) -> Result<Self, Problem> {
        let result = |result: &'static str| magpie_metrics::PUBLISH_CHECKS_TOTAL.with(result);
        Ok(Self {
            service: PublishCheck::new(&config.publish_check, &cluster.clock)?,
            cluster,
            history,
            filters: ArcSwap::from_pointee(filters_of(config)),
            has_filters: AtomicBool::new(!config.publish_check.filters.is_empty()),
            on_failure: Live::new(config.publish_check.on_failure),
            packet_bytes_max: config.session.decoder_limits().packet_bytes_max,
            results: ["allowed", "replaced", "denied", "failed"].map(result),
            pending: magpie_metrics::PUBLISH_CHECKS_PENDING.handle(),
        })
    }

    pub(crate) fn reconfigure(&self, config: &Config) {
        let filters = filters_of(config);
        self.on_failure.set(config.publish_check.on_failure);
        self.has_filters
            .store(!filters.is_empty(), Ordering::Relaxed);
        self.filters.store(Arc::new(filters));
    }

    pub(crate) fn reload(&self) -> Result<(), Problem> {
        self.service.as_ref().map_or(Ok(()), PublishCheck::reload)
    }

    #[inline]
    pub(crate) fn covers(&self, topic: &TopicName) -> bool {
        self.has_filters.load(Ordering::Relaxed)
            && self.filters.load().iter().any(|it| it.matches(topic))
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
            message: Arc::new(message_of(will)),
        };
        match self.decide(&subject, true, None).await {
            Checked::Allowed { payload: None, .. } => Ok(()),
            // The payload of a will has a length of 16 bits.
            Checked::Allowed {
                payload: Some(payload),
                ..
            } if payload.len() <= u16::MAX.into() => {
                let message = replaced(&subject.message, payload);
                (will.payload, will.properties) = (message.payload, message.properties);
                Ok(())
            }
            Checked::Denied(_) => Err(ReasonCode::NotAuthorized),
            _ => Err(ReasonCode::ServerUnavailable),
        }
    }

    async fn decide(
        &self,
        subject: &Subject,
        is_will: bool,
        verified: Option<Verified>,
    ) -> Checked {
        let allow = |payload| Checked::Allowed { payload, verified };
        if !self.covers(&subject.message.topic) {
            return allow(None);
        }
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
        let verdict = match &self.service {
            Some(service) => service.decide(&request).await,
            None => None,
        };
        self.pending.decrement(1);
        magpie_metrics::PUBLISH_CHECK_SECONDS
            .handle()
            .record(began.elapsed());
        let [allowed, replaced, denied, failed] = &self.results;
        let (counter, checked) = match verdict {
            Some(Verdict::Allow) => (allowed, allow(None)),
            Some(Verdict::Replace(payload)) => (replaced, allow(Some(payload))),
            Some(Verdict::Deny(reason)) => (denied, Checked::Denied(reason)),
            None if *self.on_failure.get() == OnFailure::Allow => (failed, allow(None)),
            None | Some(Verdict::Unusable(_)) => (
                failed,
                Checked::Refused(
                    Cause::Unavailable.because("the publish check is unavailable: retry later"),
                ),
            ),
        };
        counter.increment(1);
        checked
    }
}

impl Check {
    /// Starts the check of a PUBLISH. An edit or a delete comes with the windows in which its
    /// original must lie. `retry` is how its partition would recognize it.
    pub(crate) fn start(
        checker: &Arc<Checker>,
        subject: Subject,
        claim: Option<(Claim, Vec<HistoryWindow>)>,
        retry: Option<Retry>,
    ) -> Self {
        let (checker, (reply_to, reply)) = (Arc::clone(checker), oneshot::channel());
        task::spawn(async move {
            let verified = match &claim {
                Some((claim, windows)) => {
                    let editor = Editor::Client(subject.user.as_ref(), windows);
                    Box::pin(claim.verify(&checker, &subject.message, editor)).await
                }
                None => Ok(None),
            };
            let checked = match verified {
                Ok(None) if claim.is_some() => Checked::Needless,
                Ok(verified) => checker.decide(&subject, false, verified).await,
                Err(refusal) => Checked::Refused(refusal),
            };
            // The connection may have been evicted.
            let _ = reply_to.send(checked.unless_repeated(&checker.cluster, retry).await);
        });
        Self::Waiting(reply)
    }

    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Self::Waiting(reply) = self {
            // The task is dropped only when the node stops.
            *self = Self::Done(std::task::ready!(reply.poll_unpin(cx)).unwrap_or(Checked::Unknown));
        }
        Poll::Ready(())
    }
}

impl Checked {
    /// A retry gets the answer of its first attempt, even if the check would not allow that now.
    pub(super) async fn unless_repeated(self, cluster: &Cluster, retry: Option<Retry>) -> Self {
        let Some(retry) = retry.filter(|_| !matches!(self, Self::Allowed { .. })) else {
            return self;
        };
        match cluster.sessions.first_attempt(&retry).await {
            Ok(None) => self,
            Ok(Some(position)) => Self::Repeated(retry.partition, position),
            Err(_) => Self::Unknown,
        }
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

/// The reason code for CONNACK if a Will Message is an edit, a delete or a scheduled message.
pub(crate) fn refusal_of_will(cluster: &Cluster, will: &Will) -> Option<ReasonCode> {
    if is_scheduled(&will.topic) {
        return Some(ReasonCode::TopicNameInvalid);
    }
    let message = message_of(will);
    match cluster.history.edit_window_s(&message) {
        Some(_) => Some(ReasonCode::ImplementationSpecificError),
        None => (cluster.history.has_false_claim(&message)).then_some(ReasonCode::NotAuthorized),
    }
}

/// The reason why the restrictions of a history rule refuse a Will Message, if they do.
pub(crate) fn objection_to_will(cluster: &Cluster, will: &Will) -> Option<&'static str> {
    cluster
        .history
        .objection(&message_of(will), will.qos, will.retain)
}

fn filters_of(config: &Config) -> Vec<TopicFilter> {
    let filters = config.publish_check.filters.iter();
    filters
        .filter_map(|it| it.as_str().try_into().ok())
        .collect()
}

fn message_of(will: &Will) -> Message {
    Message {
        properties: will.properties.clone(),
        ..Message::new(will.topic.clone(), will.payload.clone())
    }
}
