//! Turns a message to `$delayed/SECONDS/TOPIC` into one for its real topic, with a delay. The topic's partition stores and later publishes it.

use std::time::Duration;

use magpie_access::KeyHash;
use magpie_cluster::Cluster;
use magpie_codec::TopicName;
use magpie_state::{CertificateChain, Condition, Permit, Publish, ScheduleLimits, ScheduleRecord};

use super::Purpose;
use super::refusal::{Cause, Refusal};

const PREFIX: &str = "$delayed/";

/// When a message is to be published, and how its permission is checked then.
#[derive(Debug, Clone)]
pub(crate) struct Delay {
    pub(crate) seconds: u32,
    permit: Permit,
    client_key: Option<KeyHash>,
    certificates: CertificateChain,
    limits: ScheduleLimits,
}

impl Delay {
    /// The record that schedules a message for `due_ms`.
    pub(super) fn record(&self, due_ms: u64, mut publish: Publish) -> ScheduleRecord {
        let Self {
            permit,
            limits,
            client_key,
            ..
        } = *self;
        publish.condition = client_key.map(|key| Condition::Permitted(permit, Some(key)));
        if self.certificates.is_empty() {
            return ScheduleRecord::Add {
                due_ms,
                permit,
                limits,
                publish,
            };
        }
        let certificates = self.certificates.clone();
        ScheduleRecord::AddCertified {
            due_ms,
            permit,
            limits,
            publish,
            certificates,
        }
    }
}

impl Purpose {
    pub(crate) fn scheduled(
        cluster: &Cluster,
        seconds: u32,
        permit: Permit,
        client_key: Option<KeyHash>,
        certificates: CertificateChain,
    ) -> Self {
        Self::Scheduled(Box::new(Delay {
            seconds,
            permit,
            client_key,
            certificates,
            limits: cluster.scheduler.limits(),
        }))
    }
}

/// Whether `topic` asks for a scheduled message.
#[inline]
pub fn is_scheduled(topic: &TopicName) -> bool {
    topic.is_dollar() && topic.as_str().starts_with(PREFIX)
}

/// The delay and the real topic of one that [is scheduled](is_scheduled).
pub(crate) fn split(cluster: &Cluster, topic: &TopicName) -> Result<(u32, TopicName), Refusal> {
    delay_max(cluster)?;
    let invalid = Cause::InvalidDelay.because("a scheduled message needs the topic $delayed/SECONDS/TOPIC, with a whole number of seconds");
    let (seconds, topic) = topic.as_str()[PREFIX.len()..]
        .split_once('/')
        .ok_or(invalid)?;
    if seconds.is_empty()
        || !seconds.bytes().all(|it| it.is_ascii_digit())
        || topic.starts_with(PREFIX)
    {
        return Err(invalid);
    }
    let topic = TopicName::try_from(topic).map_err(|_| invalid)?;
    Ok((check(cluster, seconds.parse().unwrap_or(u64::MAX))?, topic))
}

fn delay_max(cluster: &Cluster) -> Result<Duration, Refusal> {
    cluster.scheduler.delay_max().ok_or_else(|| {
        if cluster.settings.is_provisional() {
            return Cause::Unavailable
                .because("the node is waiting for the cluster's settings: retry");
        }
        Cause::NotEnabled.because("scheduled messages are not enabled: set cluster.delayed to true")
    })
}

/// Checks that the cluster can schedule a message with this delay.
pub(crate) fn check(cluster: &Cluster, seconds: u64) -> Result<u32, Refusal> {
    let max = delay_max(cluster)?;
    let seconds = u32::try_from(seconds)
        .ok()
        .filter(|_| seconds <= max.as_secs());
    let seconds =
        seconds.ok_or(Cause::InvalidDelay.because("the delay is longer than cluster.delay_max"))?;
    if !cluster.clock.is_agreed() {
        return Err(Cause::Unavailable
            .because("the nodes' clocks disagree: correct them, or retry on another node"));
    }
    Ok(seconds)
}
