//! Revokes the access of a group's member who is connected to a sick node. From then on the member
//! must neither receive nor publish there, also after the node has recovered.

use std::cell::Cell;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::join_all;
use magpie_codec::{Packet, QoS};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until};

use super::canary::{self, Canary, SUPERUSER};
use crate::record::Violation;
use crate::story::{count, tell};
use crate::workload::api::{RETRY_AFTER, Request};
use crate::workload::logouts;
use crate::world::World;

/// The promise: how long a node may ignore a ban.
const BAN_HOLDS_AFTER: Duration = Duration::from_secs(5);
const ROUND: Duration = Duration::from_secs(1);
/// The payloads of the messages that are published after the revocation.
const FROM_MEMBER: &str = "from the former member";
const FROM_PEER: &str = "from a peer";

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Revocation {
    Removal,
    Erasure,
    Ban,
    Tokens,
}

impl Revocation {
    pub(super) const ALL: [Self; 4] = [Self::Removal, Self::Erasure, Self::Ban, Self::Tokens];

    const fn locks_out(self) -> bool {
        matches!(self, Self::Ban | Self::Tokens)
    }
}

/// A member with a group of its own.
pub(super) struct Target {
    revocation: Revocation,
    user: String,
    topic: String,
    sick: usize,
    healthy: usize,
    /// A client is `None` while it is disconnected.
    member: Option<Canary>,
    /// Superusers that use the group's topic, on the sick and on the healthy node.
    peers: [Option<Canary>; 2],
}

impl Target {
    /// Also shows that messages pass in both directions before the revocation.
    pub(super) async fn connect(
        revocation: Revocation,
        sick: usize,
        healthy: usize,
    ) -> anyhow::Result<Self> {
        let user = format!("{revocation:?}").to_lowercase();
        let topic = canary::topic(&user);
        let joined = canary::join_without_history(&user, &topic)
            .ask(healthy)
            .await;
        joined.context("a join failed")?;
        let mut member = Canary::connect(sick, &user, &user).await?;
        let mut greet = async |node| {
            let mut peer = connect_peer(node, &user).await?;
            member.publish(&topic, "hello").await?;
            peer.expect_message("hello").await?;
            peer.publish(&topic, "welcome").await?;
            member.expect_message("welcome").await?;
            anyhow::Ok(Some(peer))
        };
        let peers = [greet(sick).await?, greet(healthy).await?];
        Ok(Self {
            revocation,
            user,
            topic,
            sick,
            healthy,
            member: Some(member),
            peers,
        })
    }

    /// Runs from the onset until one round after the node `has_returned`.
    pub(super) async fn observe(
        mut self,
        world: &World,
        has_returned: &Cell<bool>,
    ) -> Result<(), Violation> {
        // The node may be unsuspected, set aside or withdrawn by then.
        match [0, 0, 0, 3, 6, 12][world.below(6)] {
            0 => count(format_args!(
                "revocation: {:?} at the onset",
                self.revocation
            )),
            seconds => sleep(Duration::from_secs(seconds)).await,
        }
        self.revoke().await;
        tell(&self.user, "has no access from now on");
        while !has_returned.get() {
            self.try_access().await?;
        }
        self.try_access().await?;
        count(format_args!("revocation: {:?} holds", self.revocation));
        if self.revocation == Revocation::Ban {
            self.ban("DELETE").accepting(&[404]).insist(world).await;
        }
        if self.revocation.locks_out() {
            canary::leave(&self.user, &self.topic).insist(world).await;
        }
        Ok(())
    }

    /// Returns when the revocation must hold on every node.
    async fn revoke(&self) {
        let request = match self.revocation {
            Revocation::Removal => canary::leave(&self.user, &self.topic),
            Revocation::Erasure => Request::new("DELETE", format!("users/{}/data", self.user)),
            Revocation::Ban => self.ban("PUT").with(json!({})),
            Revocation::Tokens => logouts::revoke(&self.user),
        };
        let is_complete = |answer: Value| answer["missing"][0].is_null();
        while !request.ask(self.healthy).await.is_some_and(is_complete) {
            sleep(RETRY_AFTER).await;
        }
        if self.revocation == Revocation::Ban {
            sleep(BAN_HOLDS_AFTER).await;
        }
    }

    fn ban(&self, method: &'static str) -> Request {
        Request::new(method, format!("bans/user:{}", self.user))
    }

    /// Has all three clients publish, and checks what they receive.
    async fn try_access(&mut self) -> Result<(), Violation> {
        if self.member.is_none() {
            self.member = Canary::connect(self.sick, &self.user, &self.user)
                .await
                .ok();
            if self.member.is_some() && self.revocation.locks_out() {
                return Err(self.violation("connected"));
            }
        }
        for (peer, node) in self.peers.iter_mut().zip([self.sick, self.healthy]) {
            if peer.is_none() {
                *peer = connect_peer(node, &self.user).await.ok();
            }
        }
        // Without the member, the peers only listen for its delayed messages.
        let payload = self.member.as_ref().map(|_| FROM_PEER);
        let (to_member, to_peers) = tokio::join!(
            converse(&mut self.member, &self.topic, Some(FROM_MEMBER)),
            join_all(
                self.peers
                    .iter_mut()
                    .map(|it| converse(it, &self.topic, payload))
            ),
        );
        let has = |it: &Packet, text: &str| matches!(it, Packet::Publish(it) if it.payload == text);
        let is_accepted = |it: &Packet| matches!(it, Packet::PubAck(it) if !it.reason.is_error());
        if to_member
            .iter()
            .any(|it| has(it, FROM_PEER) || has(it, FROM_MEMBER))
        {
            Err(self.violation("received a message"))
        } else if to_member.iter().any(is_accepted)
            || to_peers.iter().flatten().any(|it| has(it, FROM_MEMBER))
        {
            Err(self.violation("published"))
        } else {
            Ok(())
        }
    }

    fn violation(&self, what: &str) -> Violation {
        let detail = format_args!("the member {what} after its {:?}", self.revocation);
        Violation::new("a revocation holds on a sick node", detail)
    }
}

async fn connect_peer(node: usize, user: &str) -> anyhow::Result<Canary> {
    let mut peer = Canary::connect(node, &format!("peer-of-{user}"), SUPERUSER).await?;
    peer.subscribe(&canary::topic(user)).await?;
    Ok(peer)
}

/// Publishes `payload` in both classes, and returns the packets that arrive within a round.
async fn converse(client: &mut Option<Canary>, topic: &str, payload: Option<&str>) -> Vec<Packet> {
    let end = Instant::now() + ROUND;
    let mut received = Vec::new();
    let conversing = async {
        let canary = client.as_mut().context("disconnected")?;
        if let Some(payload) = payload {
            canary.send_message(topic, payload, QoS::AtMostOnce).await?;
            canary
                .send_message(topic, payload, QoS::AtLeastOnce)
                .await?;
        }
        while let Some(packet) = canary.receive(end).await? {
            received.push(packet);
        }
        anyhow::Ok(())
    };
    if conversing.await.is_err() {
        *client = None;
        sleep_until(end).await;
    }
    received
}
