//! A client that fills one kind of memory, and notes which messages are acknowledged.

use std::time::Duration;

use anyhow::{bail, ensure};
use magpie_codec::{MessageProperties, Packet, PacketId, Publish, QoS, ReasonCode, Text};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::workload::slowness::canary::{Canary, topic};

/// A fill sends this many messages at once, for more rounds than the budget allows.
const BURST: u16 = 20;
const BACKLOG_BURST: u16 = 200;
const ROUNDS_MAX: u16 = 40;
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// For this long, the messages that no session needs take a part of the index.
const TRIMMED_WITHIN: Duration = Duration::from_secs(6);

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Kind {
    Plain,
    /// With a payload of this size.
    Retained(usize),
    Keyed,
    Scheduled,
    /// With a long topic, which takes the memory of the index.
    Queued,
    /// To a single topic, which takes the memory of one partition's index.
    Backlog,
}

impl Kind {
    pub(super) fn prefix(self) -> String {
        match self {
            Self::Plain | Self::Keyed => "$ceiling/plain".into(),
            Self::Retained(_) => "$ceiling/retained".into(),
            Self::Scheduled => format!("$delayed/1/{}", topic("ceiling")),
            Self::Queued => "$ceiling/queued".into(),
            Self::Backlog => "$ceiling/backlog".into(),
        }
    }
}

pub(super) struct Publisher {
    user: &'static str,
    client: Canary,
    sent: u16,
}

impl Publisher {
    pub(super) async fn connect(node: usize, user: &'static str) -> anyhow::Result<Self> {
        let claims = json!({"sub": user, "root": true});
        let client = Canary::open(node, user, claims, |_| ()).await?;
        Ok(Self {
            user,
            client,
            sent: 0,
        })
    }

    /// Publishes until a message is refused even after a pause. Returns the topics of those that were accepted.
    pub(super) async fn fill(&mut self, kind: Kind) -> anyhow::Result<Vec<String>> {
        let mut all = Vec::new();
        let mut has_paused = false;
        let burst = if kind == Kind::Backlog {
            BACKLOG_BURST
        } else {
            BURST
        };
        for _ in 0..ROUNDS_MAX {
            let accepted = self.send(kind, burst).await?;
            let is_full = accepted.len() < burst.into();
            all.extend(accepted);
            if is_full && has_paused {
                return Ok(all);
            }
            has_paused = is_full;
            if is_full {
                sleep(TRIMMED_WITHIN).await;
            }
        }
        bail!("{kind:?} has no ceiling")
    }

    /// Publishes several messages at once. Returns the topics of those that were accepted.
    pub(super) async fn send(&mut self, kind: Kind, count: u16) -> anyhow::Result<Vec<String>> {
        let mut topics = Vec::new();
        for _ in 0..count {
            let width = if kind == Kind::Queued { 1000 } else { 4 };
            let topic = match kind {
                Kind::Backlog => kind.prefix(),
                _ => format!("{}/{}/{:0width$}", kind.prefix(), self.user, self.sent),
            };
            let payload = match kind {
                Kind::Retained(bytes) => "x".repeat(bytes),
                _ => "x".into(),
            };
            self.write(kind, &topic, &payload).await?;
            topics.push(topic);
        }
        let mut accepted = Vec::new();
        // PUBACKs come in the order of their messages.
        for topic in topics {
            accepted.extend(self.is_accepted().await?.then_some(topic));
        }
        Ok(accepted)
    }

    /// Sets or clears a retained message, which must be accepted.
    pub(super) async fn retain(&mut self, topic: &str, payload: &str) -> anyhow::Result<()> {
        self.write(Kind::Retained(0), topic, payload).await?;
        ensure!(
            self.is_accepted().await?,
            "{} cannot retain {payload:?}",
            self.user
        );
        Ok(())
    }

    async fn write(&mut self, kind: Kind, topic: &str, payload: &str) -> anyhow::Result<()> {
        self.sent += 1;
        let keyed = MessageProperties {
            user_properties: vec![(Text::from_static("magpie-key"), Text::from_static("key"))],
            ..MessageProperties::default()
        };
        let publish = Publish {
            dup: false,
            qos: QoS::AtLeastOnce,
            retain: matches!(kind, Kind::Retained(_)),
            packet_id: PacketId::new(self.sent),
            topic: Some(topic.try_into()?),
            topic_alias: None,
            subscription_ids: Default::default(),
            properties: (kind == Kind::Keyed).then(|| Box::new(keyed)),
            payload: payload.to_owned().into(),
        };
        self.client.send(Packet::Publish(publish)).await
    }

    async fn is_accepted(&mut self) -> anyhow::Result<bool> {
        match self.client.receive(Instant::now() + ANSWER_WITHIN).await? {
            Some(Packet::PubAck(ack)) if !ack.reason.is_error() => Ok(true),
            Some(Packet::PubAck(ack)) if ack.reason == ReasonCode::QuotaExceeded => Ok(false),
            other => bail!("{} received {other:?}", self.user),
        }
    }
}
