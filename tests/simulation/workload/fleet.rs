//! Devices with certificates: one reclaims its client id, and another replaces its stolen key.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use aws_lc_rs::digest::{SHA256, digest};
use magpie_codec::{
    ConnAck, Connect, ConnectProperties, Packet, ProtocolVersion, QoS, ReasonCode, Will,
};
use rcgen::{KeyPair, PublicKeyData as _};
use serde_json::json;
use tokio::time::Instant;

use super::api::Request;
use super::changes::acl_rule;
use super::operator;
use super::slowness::canary::{Canary, SUPERUSER, join_without_history, leave, topic};
use super::slowness::violates;
use crate::certificates::Ca;
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

/// The promise for a ban. A takeover has closed its connection by the time of its CONNACK.
const CLOSED_WITHIN: Duration = Duration::from_secs(1);
const PUBLISHED_WITHIN: Duration = Duration::from_secs(20);
/// How long a client waits for a message that must not arrive.
const SILENCE: Duration = Duration::from_secs(2);

pub(super) async fn observe(world: &World) -> Result<(), Violation> {
    let Some(ca) = &world.ca else {
        return Ok(());
    };
    operator::await_redundancy(world).await;
    let (from_online, from_offline, banned) = tokio::join!(
        Box::pin(reclaim_id(world, ca, true)),
        Box::pin(reclaim_id(world, ca, false)),
        Box::pin(ban_key(world, ca))
    );
    from_online.and(from_offline).map_err(violates(
        "a device gets its client id, and nothing of another session",
    ))?;
    banned.map_err(violates("the ban of a key stops that key, and no other"))?;
    count("fleet: certificates are checked");
    Ok(())
}

/// Another user opens a persistent session under a device's name, and then the device connects.
async fn reclaim_id(world: &World, ca: &Ca, is_online: bool) -> anyhow::Result<()> {
    let name = if is_online { "pump" } else { "valve" };
    let private = topic(&format!("squatter/{name}"));
    let mut writer =
        Canary::connect(world.any_node(), &format!("{name}-writer"), SUPERUSER).await?;
    let mut squatter = Canary::resume(world.any_node(), name, "squatter").await?;
    squatter.subscribe(&private).await?;
    let device = Device::new(ca, &squatter.name)?;
    let mut online = Some(squatter);
    if let Some(squatter) = online.take_if(|_| !is_online) {
        squatter.disconnect().await;
        writer.publish(&private, "queued").await?;
    }
    // Without a permission, the node would suspend an inherited subscription, and hide the leak.
    let who = format!("user:{}", device.name);
    let rule = acl_rule("allow", "subscribe", &private, &who);
    let rule = Request::new("POST", "acl").with(rule).insist(world).await;
    let (_, refused) = device
        .try_connect(world.any_node(), "another-id", None)
        .await?;
    ensure!(
        refused.reason == ReasonCode::ClientIdentifierNotValid,
        "{refused:?}"
    );

    for is_own_session in [false, true] {
        let (mut canary, connack) = device.connect(world.any_node(), None).await?;
        ensure!(connack.session_present == is_own_session, "{connack:?}");
        if let Some(squatter) = online.take() {
            expect_close(world, squatter, ReasonCode::SessionTakenOver).await?;
        }
        writer.publish(&private, "live").await?;
        expect_silence(&mut canary).await?;
        canary.disconnect().await;
    }
    writer.disconnect().await;
    device.end_session(world).await;
    let undo = Request::new("DELETE", format!("acl/{}", rule["id"]));
    undo.accepting(&[404]).insist(world).await;
    Ok(())
}

/// A thief connects with a device's key. Each connection has a new certificate, and a will that is
/// a post to a chat.
async fn ban_key(world: &World, ca: &Ca) -> anyhow::Result<()> {
    let (thief, owner) = (Device::new(ca, "meter")?, Device::new(ca, "meter")?);
    let chat = topic("meters");
    let will = |payload: &'static str| Will {
        topic: chat.as_str().try_into().expect("a topic"),
        payload: payload.into(),
        qos: QoS::AtLeastOnce,
        retain: false,
        delay_interval_s: 0,
        properties: None,
    };
    join_without_history(&owner.name, &chat).insist(world).await;
    let mut reader = Canary::connect(world.any_node(), "reader", SUPERUSER).await?;
    reader.subscribe(&chat).await?;
    let (stolen, _) = thief.connect(world.any_node(), Some(will("thief"))).await?;

    let ban = |method| Request::new(method, format!("bans/key:{}", thief.key_hash()));
    ban("PUT").with(json!({})).insist(world).await;
    expect_close(world, stolen, ReasonCode::AdministrativeAction).await?;
    tokio::time::sleep(CLOSED_WITHIN).await;
    for node in world.nodes() {
        let (_, refused) = thief.try_connect(node.index, &thief.name, None).await?;
        ensure!(refused.reason == ReasonCode::Banned, "{refused:?}");
    }
    // This drops the connection. The thief's will would precede its will.
    owner.connect(world.any_node(), Some(will("owner"))).await?;
    let first = reader.receive(Instant::now() + PUBLISHED_WITHIN).await?;
    let is_owners = matches!(&first, Some(Packet::Publish(it)) if it.payload == "owner");
    ensure!(is_owners, "the first will is {first:?}");
    expect_silence(&mut reader).await?;

    reader.disconnect().await;
    owner.end_session(world).await;
    ban("DELETE").accepting(&[404]).insist(world).await;
    leave(&owner.name, &chat).insist(world).await;
    Ok(())
}

pub(super) async fn expect_close(
    world: &World,
    mut canary: Canary,
    reason: ReasonCode,
) -> anyhow::Result<()> {
    let travel = Duration::from_millis(world.plan.round_trip_ms() + 2 * world.plan.latency_max_ms);
    let packet = canary
        .receive(Instant::now() + CLOSED_WITHIN + travel)
        .await?;
    let packet = packet.with_context(|| format!("{} is still connected", canary.name))?;
    let is_closed = matches!(&packet, Packet::Disconnect(it) if it.reason == reason);
    ensure!(is_closed, "{} received {packet:?}", canary.name);
    Ok(())
}

async fn expect_silence(canary: &mut Canary) -> anyhow::Result<()> {
    let packet = canary.receive(Instant::now() + SILENCE).await?;
    ensure!(packet.is_none(), "{} received {packet:?}", canary.name);
    Ok(())
}

/// A name and a key. Its sessions are persistent.
struct Device<'a> {
    ca: &'a Ca,
    name: String,
    key: KeyPair,
}

impl<'a> Device<'a> {
    fn new(ca: &'a Ca, name: &str) -> anyhow::Result<Self> {
        Ok(Self {
            ca,
            name: name.to_owned(),
            key: KeyPair::generate()?,
        })
    }

    fn key_hash(&self) -> String {
        let mut text = String::new();
        for byte in digest(&SHA256, &self.key.subject_public_key_info()).as_ref() {
            let _ = write!(text, "{byte:02x}");
        }
        text
    }

    async fn connect(&self, node: usize, will: Option<Will>) -> anyhow::Result<(Canary, ConnAck)> {
        let (canary, connack) = self.try_connect(node, &self.name, will).await?;
        ensure!(
            !connack.reason.is_error(),
            "{} received {connack:?}",
            self.name
        );
        Ok((canary, connack))
    }

    async fn try_connect(
        &self,
        node: usize,
        client_id: &str,
        will: Option<Will>,
    ) -> anyhow::Result<(Canary, ConnAck)> {
        let socket = Box::pin(self.ca.connect(node, &self.name, &self.key)).await?;
        let connect = Connect {
            version: ProtocolVersion::V5,
            is_bridge: false,
            client_id: client_id.try_into()?,
            clean_start: false,
            keep_alive_s: 0,
            username: None,
            password: None,
            will: will.map(Box::new),
            properties: Some(Box::new(ConnectProperties {
                session_expiry_interval_s: 3600,
                ..ConnectProperties::default()
            })),
        };
        Canary::over(Box::new(socket), connect).await
    }

    async fn end_session(&self, world: &World) {
        let request = Request::new("DELETE", format!("sessions/{}", self.name));
        request.accepting(&[404]).insist(world).await;
    }
}
