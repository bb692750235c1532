//! Wills that become due after a revocation. Each user has one that is delayed until its session
//! ends, and one of a connection that lasts until a ban or the death of its node.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use magpie_codec::{Packet, QoS, Will};
use serde_json::json;
use tokio::time::Instant;

use super::deny;
use crate::plan::Profile;
use crate::workload::api::Request;
use crate::workload::logouts;
use crate::workload::slowness::canary::{Canary, SUPERUSER, join_without_history, leave, topic};
use crate::world::World;

/// Much longer than `cluster.down_after`.
const PUBLISHED_WITHIN: Duration = Duration::from_secs(40);
/// How long a forbidden will is awaited after the last permitted one.
const AFTERMATH: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Case {
    Unchanged,
    Removed,
    ReadOnly,
    Denied,
    Banned,
    /// Its will is retained like a status, but goes to the group.
    BannedRetaining,
    /// It is no member, but its token allows the group.
    BannedGuest,
    /// Its token allows a status topic.
    BannedWithStatus,
    /// A membership allows a status topic.
    BannedWithStatusGroup,
    /// Each of its connections has retained a status in a topic of its own.
    BannedWhileOnline,
    /// Its tokens are revoked.
    LoggedOut,
    /// The same, and its token allows a status topic.
    LoggedOutWithStatus,
}

/// Each with whether its will without a delay is published. One with a delay needs all permissions.
const CASES: [(Case, bool); 12] = [
    (Case::Unchanged, true),
    (Case::Removed, false),
    (Case::ReadOnly, false),
    (Case::Denied, false),
    (Case::Banned, false),
    (Case::BannedRetaining, false),
    (Case::BannedGuest, false),
    (Case::BannedWithStatus, true),
    (Case::BannedWithStatusGroup, true),
    (Case::BannedWhileOnline, true),
    (Case::LoggedOut, false),
    (Case::LoggedOutWithStatus, true),
];
const ONLINE: &str = "online";
const DELAYS_S: [u32; 2] = [0, Profile::LASTING_S];

pub(super) async fn revoke(world: &World, downtime: Duration) -> anyhow::Result<()> {
    let dying = world.any_node();
    let other = world
        .nodes()
        .find(|it| it.index != dying)
        .context("only one node")?;
    let mut listener = Canary::connect(other.index, "listener", SUPERUSER).await?;
    listener.subscribe(&topic("wills/#")).await?;
    // A retained will is a post only while another member may publish, so all join first.
    for (case, _) in CASES.into_iter().filter(|it| it.0.is_member()) {
        join_without_history(&case.user(), &case.topic())
            .insist(world)
            .await;
    }
    let revoked = try_join_all(CASES.map(|it| it.0.connect_and_revoke(world, dying))).await?;
    world.machines[dying].kill();
    let (received, ()) = tokio::join!(
        expect_permitted(listener),
        world.machines[dying].keep_down(downtime)
    );
    received?;
    for undo in revoked.into_iter().filter_map(|it| it.1) {
        undo.insist(world).await;
    }
    for (case, _) in CASES {
        leave(&case.user(), &case.topic()).insist(world).await;
    }
    Ok(())
}

async fn expect_permitted(mut listener: Canary) -> anyhow::Result<()> {
    let permitted = CASES.into_iter().filter(|it| it.1);
    let mut missing = BTreeSet::from_iter(permitted.map(|(case, _)| case.payload(0)));
    let clearing = format!(
        "the clearing of {}",
        Case::BannedWhileOnline.will_topic(DELAYS_S[1])
    );
    missing.extend([Case::Unchanged.payload(DELAYS_S[1]), clearing]);
    let mut deadline = Instant::now() + PUBLISHED_WITHIN;
    while let Some(packet) = listener.receive(deadline).await? {
        let Packet::Publish(will) = packet else {
            continue;
        };
        let will = match str::from_utf8(&will.payload)? {
            ONLINE => continue,
            "" => format!("the clearing of {}", will.topic.context("a topic")?),
            text => text.to_owned(),
        };
        ensure!(missing.remove(&will), "{will} was published");
        if missing.is_empty() {
            deadline = Instant::now() + AFTERMATH;
        }
    }
    ensure!(missing.is_empty(), "{missing:?} were not published");
    listener.disconnect().await;
    Ok(())
}

impl Case {
    /// Returns the lasting connection, and the request that removes a rule or a ban.
    async fn connect_and_revoke(
        self,
        world: &World,
        node: usize,
    ) -> anyhow::Result<(Canary, Option<Request>)> {
        let [lasting, delayed] = DELAYS_S.map(|it| self.connect(node, it));
        let lasting = lasting.await?;
        // This drops the connection.
        let session = format!("sessions/{}", delayed.await?.name);
        let undo = self.revoke(world).await;
        Request::new("DELETE", session)
            .accepting(&[404])
            .insist(world)
            .await;
        Ok((lasting, undo))
    }

    async fn connect(self, node: usize, delay_s: u32) -> anyhow::Result<Canary> {
        let mut claims = json!({"sub": self.user()});
        if !self.is_member() {
            claims["acl"] = json!([{"topic": self.topic()}]);
        }
        let will = Will {
            topic: self.will_topic(delay_s).try_into().expect("a topic"),
            payload: self.payload(delay_s).into(),
            qos: QoS::AtLeastOnce,
            retain: matches!(
                self,
                Self::BannedRetaining | Self::BannedWithStatusGroup | Self::BannedWhileOnline
            ),
            delay_interval_s: delay_s,
            properties: None,
        };
        let mut device = Canary::open(node, &self.payload(delay_s), claims, |connect| {
            connect.will = Some(Box::new(will));
            connect
                .properties
                .get_or_insert_default()
                .session_expiry_interval_s = delay_s;
        })
        .await?;
        if self == Self::BannedWhileOnline {
            let topic = self.will_topic(delay_s);
            let ack = device
                .try_publish(&topic, ONLINE, |it| it.retain = true)
                .await?;
            ensure!(!ack.reason.is_error(), "a status gets {ack:?}");
        }
        Ok(device)
    }

    async fn revoke(self, world: &World) -> Option<Request> {
        let user = self.user();
        let topic = self.topic();
        let ban = |method| Request::new(method, format!("bans/user:{user}"));
        let (request, undo) = match self {
            Self::Unchanged => return None,
            Self::Denied => return Some(deny(world, &user, "publish", &topic).await),
            Self::LoggedOut | Self::LoggedOutWithStatus => (logouts::revoke(&user), None),
            Self::Removed => (leave(&user, &topic), None),
            Self::ReadOnly => (
                join_without_history(&user, &topic)
                    .with(json!({"if": "present", "publish": false})),
                None,
            ),
            Self::Banned
            | Self::BannedRetaining
            | Self::BannedGuest
            | Self::BannedWithStatus
            | Self::BannedWhileOnline
            | Self::BannedWithStatusGroup => (
                ban("PUT").with(json!({})),
                Some(ban("DELETE").accepting(&[404])),
            ),
        };
        request.insist(world).await;
        undo
    }

    const fn is_member(self) -> bool {
        !matches!(
            self,
            Self::BannedGuest
                | Self::BannedWithStatus
                | Self::BannedWhileOnline
                | Self::LoggedOutWithStatus
        )
    }

    fn user(self) -> String {
        format!("{self:?}")
    }

    fn topic(self) -> String {
        match self {
            Self::BannedWithStatus | Self::LoggedOutWithStatus => topic("wills/status"),
            Self::BannedWithStatusGroup => topic("wills/followed"),
            Self::BannedWhileOnline => topic("wills/own/+"),
            _ => topic("wills/group"),
        }
    }

    fn will_topic(self, delay_s: u32) -> String {
        self.topic().replace('+', &delay_s.to_string())
    }

    fn payload(self, delay_s: u32) -> String {
        format!("{self:?}-after-{delay_s}")
    }
}
