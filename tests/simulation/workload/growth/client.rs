//! Connects the clients of the dimensions and of the probes.

use anyhow::bail;
use magpie_codec::{
    ConnectProperties, Packet, PacketId, QoS, Subscribe, SubscriptionOptions, Will,
};
use serde_json::json;
use tokio::time::{Duration, Instant};

use super::NODES;
use crate::workload::slowness::canary::Canary;

const FILTERS_PER_PACKET: usize = 100;

/// How a client connects. It is never a superuser, so the ACL rules apply.
#[derive(Clone, Copy)]
pub(super) struct Login<'a> {
    id: &'a str,
    user: &'a str,
    is_persistent: bool,
    has_will: bool,
}

impl<'a> Login<'a> {
    pub(super) const fn new(id: &'a str, user: &'a str) -> Self {
        Self {
            id,
            user,
            is_persistent: false,
            has_will: false,
        }
    }

    pub(super) const fn persistent(self) -> Self {
        Self {
            is_persistent: true,
            ..self
        }
    }

    pub(super) const fn with_will(self) -> Self {
        Self {
            has_will: true,
            ..self
        }
    }

    pub(super) async fn connect(self, node: usize) -> anyhow::Result<Canary> {
        let claims = json!({"sub": self.user});
        Canary::open(node % NODES, self.id, claims, |connect| {
            connect.client_id = self.id.try_into().expect("valid text");
            connect.clean_start = !self.is_persistent;
            connect.properties = Some(Box::new(ConnectProperties {
                session_expiry_interval_s: if self.is_persistent { 86_400 } else { 0 },
                ..ConnectProperties::default()
            }));
            connect.will = self.has_will.then(|| Box::new(will(self.id)));
        })
        .await
    }
}

fn will(client: &str) -> Will {
    let topic = format!("wills/{client}");
    Will {
        topic: topic.as_str().try_into().expect("a topic"),
        payload: "gone".into(),
        qos: QoS::AtLeastOnce,
        retain: true,
        delay_interval_s: 0,
        properties: None,
    }
}

/// Stores a session, whose user has its name.
pub(super) async fn offline_session(name: &str, filters: &[String]) -> anyhow::Result<()> {
    let mut client = Login::new(name, name).persistent().connect(0).await?;
    for some in filters.chunks(FILTERS_PER_PACKET) {
        subscribe(&mut client, some).await?;
    }
    client.disconnect().await;
    Ok(())
}

/// Subscribes at QoS 1 with one packet, and skips the messages that precede its answer.
pub(super) async fn subscribe(client: &mut Canary, filters: &[String]) -> anyhow::Result<()> {
    let options = SubscriptionOptions {
        qos: QoS::AtLeastOnce,
        ..SubscriptionOptions::default()
    };
    let filters = filters
        .iter()
        .map(|it| (it.as_str().try_into().expect("a filter"), options));
    let subscribe = Subscribe {
        packet_id: PacketId::new(u16::MAX).expect("not zero"),
        subscription_id: None,
        user_properties: Vec::new(),
        filters: filters.collect(),
    };
    client.send(Packet::Subscribe(subscribe)).await?;
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        match client.receive(deadline).await? {
            Some(Packet::SubAck(ack)) if !ack.reasons.iter().any(|it| it.is_error()) => {
                return Ok(());
            }
            Some(Packet::Publish(_)) => {}
            other => bail!("{} received {other:?}", client.name),
        }
    }
}
