//! Revokes the tokens of users of its own, and checks that no node serves them after the answer.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use futures::future::{join_all, try_join_all};
use magpie_codec::{Auth, AuthProperties, ConnectProperties, Packet, QoS, ReasonCode, Text};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::api::{RETRY_AFTER, Request};
use super::faults::{freeze, isolate};
use super::slowness::canary::{Canary, topic};
use super::slowness::violates;
use super::{clocks, operator, token};
use crate::os::{self, EPOCH_MS};
use crate::record::{Span, Violation};
use crate::story::count;
use crate::world::World;

const JWT: Text = Text::from_static("JWT");
/// The promise for a revocation.
const CLOSED_WITHIN: Duration = Duration::from_secs(1);
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// How long a node may need to accept clients again, and the leader to tidy the revocations.
const RECOVERS_WITHIN: Duration = Duration::from_secs(30);
/// Longer than a query waits for a node, and shorter than the node's lease.
const ABSENCE: Duration = Duration::from_millis(3500);
const YEARS_MS: i64 = 3 * 365 * 86_400_000;
const LIFETIME_MAX: &str = "auth.jwt_lifetime_max";
const LIFETIME_S: u64 = 5;
/// The connections that begin while a revocation is made, and the time between them.
const RACERS: u32 = 24;
const RACER_EVERY: Duration = Duration::from_millis(5);

/// The trouble of one node while another handles the request.
#[derive(Debug, Clone, Copy)]
enum Absence {
    Isolated,
    Frozen,
    Killed,
}

pub(super) async fn observe(world: &World) -> Result<(), Violation> {
    operator::await_redundancy(world).await;
    let refused = violates("a revoked token is refused on every node");
    Box::pin(close_connections(world)).await.map_err(&refused)?;
    Box::pin(race_connects(world)).await.map_err(&refused)?;
    Box::pin(outlast_erasure(world)).await.map_err(&refused)?;
    Box::pin(cancel_scheduled(world)).await.map_err(violates(
        "a revocation cancels scheduled messages on request",
    ))?;
    // The tokens of devices and sensors have no `iat`, so the limit would refuse them.
    if world.plan.devices.is_empty() && !world.plan.has_sensors {
        Box::pin(end_by_lifetime(world)).await.map_err(&refused)?;
        count("logout: a revocation ends by the lifetime");
    }
    Box::pin(survive_wrong_clocks(world))
        .await
        .map_err(violates("a wrong clock does not lock a user out"))?;
    // A plan may have removed a node, so that the others would be no majority.
    if world.nodes().count() >= 3 {
        let last = [Absence::Frozen, Absence::Killed][world.below(2)];
        for absence in [Absence::Isolated, last] {
            world.all_ready().await?;
            Box::pin(miss_revocation(world, absence))
                .await
                .map_err(&refused)?;
            count(format_args!("logout: a node is {absence:?}"));
        }
    }
    count("logout: revocations are checked");
    Ok(())
}

/// Revokes a user's tokens beside any other faults, and then tries an old one on every node.
pub(super) async fn log_out(world: &World, number: u64) {
    let user = format!("lost{number}");
    let old = issue(&user);
    let mut span = Span::begin();
    revoke(&user).insist(world).await;
    let attempts = world.nodes().map(|it| connect(it.index, &user, &old));
    let is_accepted = join_all(attempts).await.iter().any(Result::is_ok);
    span.end();
    let mut record = world.record.borrow_mut();
    if is_accepted && !record.is_time_in_doubt(span) && !record.may_be_undone(span) {
        record.violate("a revoked token is refused on every node", user);
    }
}

pub(super) fn revoke(user: &str) -> Request {
    Request::new("DELETE", format!("users/{user}/tokens"))
}

/// Each node has a connection of the user, and one has that of another user.
async fn close_connections(world: &World) -> anyhow::Result<()> {
    let old = issue("owner");
    let phones = world.nodes().map(|it| connect(it.index, "phone", &old));
    let phones = try_join_all(phones).await?;
    let foreign = json!({"sub": "other", "aud": "shop"});
    expect_refusal(world.any_node(), &foreign).await?;
    let mut other = connect(world.any_node(), "other", &issue("other")).await?;
    let answer = revoke("owner").ask(world.any_node()).await;
    let answer = answer.context("the revocation has failed")?;
    ensure!(answer["closed"] == phones.len(), "the answer is {answer}");
    let new = issue("owner");
    try_join_all(phones.into_iter().map(|it| expect_close(world, it))).await?;
    other.publish(&topic("logouts"), "unaffected").await?;
    other.disconnect().await;

    let undated = json!({"sub": "owner", "root": true});
    for node in world.nodes() {
        let mut phone = connect(node.index, "phone", &new).await?;
        let renewed = renew(&mut phone, &new).await?;
        ensure!(matches!(renewed, Packet::Auth(_)), "{renewed:?}");
        let renewed = renew(&mut phone, &old).await?;
        ensure!(matches!(renewed, Packet::Disconnect(_)), "{renewed:?}");
        expect_refusal(node.index, &old).await?;
        expect_refusal(node.index, &undated).await?;
    }
    Ok(())
}

/// Connections are in all phases of their CONNECT when the revocation is applied.
async fn race_connects(world: &World) -> anyhow::Result<()> {
    let old = &issue("racer");
    let race = async |number: u32| {
        sleep(RACER_EVERY * number).await;
        connect(world.any_node(), &format!("racer{number}"), old).await
    };
    let revoking = async {
        sleep(RACER_EVERY * RACERS / 4).await;
        revoke("racer").insist(world).await;
    };
    let (racers, ()) = tokio::join!(join_all((0..RACERS).map(race)), revoking);
    let accepted = racers.into_iter().flatten();
    try_join_all(accepted.map(|it| expect_close(world, it))).await?;
    Ok(())
}

/// An erased user stays out, until the revocation ends or is lifted.
async fn outlast_erasure(world: &World) -> anyhow::Result<()> {
    let erased = issue("erased");
    let brief = issue("brief");
    revoke("erased").insist(world).await;
    let briefly = Request::new("DELETE", "users/brief/tokens?for_s=1");
    briefly.insist(world).await;
    Request::new("DELETE", "users/erased/data")
        .insist(world)
        .await;
    expect_refusal(world.any_node(), &erased).await?;
    await_acceptance(world, world.any_node(), || brief.clone()).await?;
    let lift = Request::new("DELETE", "users/erased/revocation");
    lift.accepting(&[404]).insist(world).await;
    await_acceptance(world, world.any_node(), || erased.clone()).await
}

/// A logout counts the user's scheduled messages, and keeps them. The response to a theft cancels
/// them, including those that the thief is just sending.
async fn cancel_scheduled(world: &World) -> anyhow::Result<()> {
    if !world.plan.settings.contains_key("cluster.delayed") {
        return Ok(());
    }
    let later = format!("$delayed/600/{}", topic("robbed"));
    let mut owner = connect(world.any_node(), "robbed", &issue("robbed")).await?;
    // Other steps may have filled the schedule, or switched it off.
    owner.try_publish(&later, "reminder", |_| {}).await?;
    let list = Request::new("GET", "delayed?sender=robbed");
    let listed = async || {
        list.insist(world).await["messages"]
            .as_array()
            .map(Vec::len)
    };
    let before = listed().await;
    let answer = revoke("robbed").insist(world).await;
    ensure!(
        answer["scheduled"] == json!(before),
        "the answer is {answer}"
    );
    ensure!(listed().await == before, "a logout has cancelled a message");

    let mut thief = connect(world.any_node(), "thief", &issue("robbed")).await?;
    let scheduling = async {
        for _ in 0..RACERS {
            // The connection is closed meanwhile.
            let _ = thief.send_message(&later, "stolen", QoS::AtLeastOnce).await;
            sleep(RACER_EVERY).await;
        }
    };
    let cancel = Request::new("DELETE", "users/robbed/tokens?cancel_scheduled=true");
    tokio::join!(scheduling, cancel.insist(world));
    ensure!(listed().await == Some(0), "a scheduled message has stayed");
    if before == Some(1) {
        count("logout: scheduled messages are cancelled");
    }
    Ok(())
}

/// With a limit on the lifetime of tokens, a revocation ends. Removing the limit then revives no
/// revoked token.
async fn end_by_lifetime(world: &World) -> anyhow::Result<()> {
    let lasting = issue("leaver");
    let short = || json!({"sub": "leaver", "iat": now_s(), "exp": now_s() + LIFETIME_S});
    revoke("leaver").insist(world).await;
    let limit = json!({"set": {LIFETIME_MAX: format!("{LIFETIME_S}s")}, "confirm": true});
    Request::new("POST", "settings")
        .with(limit)
        .insist(world)
        .await;
    expect_refusal(world.any_node(), &issue("other")).await?;
    let deadline = Instant::now() + RECOVERS_WITHIN;
    let metrics = Request::new("GET", "/metrics");
    while !metrics
        .text(world.any_node())
        .await
        .contains("\nmagpie_token_revocations 0\n")
    {
        ensure!(Instant::now() < deadline, "the revocations do not end");
        sleep(CLOSED_WITHIN).await;
    }
    await_acceptance(world, world.any_node(), short).await?;

    let no_limit = json!({"unset": [LIFETIME_MAX]});
    Request::new("POST", "settings")
        .with(no_limit)
        .insist(world)
        .await;
    for node in world.nodes() {
        await_acceptance(world, node.index, || issue("leaver")).await?;
        expect_refusal(node.index, &lasting).await?;
    }
    Request::new("DELETE", "lowest-iat").insist(world).await;
    for node in world.nodes() {
        await_acceptance(world, node.index, || json!({"sub": "other"})).await?;
    }
    Ok(())
}

/// The revocation is made while all clocks are years ahead.
async fn survive_wrong_clocks(world: &World) -> anyhow::Result<()> {
    let old = issue("early");
    let revoking = async {
        sleep(Duration::from_secs(3)).await;
        revoke("early").insist(world).await
    };
    let jumping = clocks::of_all(world, YEARS_MS, Duration::from_secs(5));
    let ((), answer) = tokio::join!(jumping, revoking);
    if answer["valid_from_s"].as_u64() > Some(now_s() + 86_400) {
        count("logout: a revocation lies in the future");
    }
    for node in world.nodes() {
        await_acceptance(world, node.index, || issue("early")).await?;
        expect_refusal(node.index, &old).await?;
    }
    Ok(())
}

/// The node of a connection does not learn of the revocation in time. After the answer, it must
/// not deliver even a message that needs no other node.
async fn miss_revocation(world: &World, absence: Absence) -> anyhow::Result<()> {
    let user = format!("{absence:?}");
    let (old, chat) = (issue(&user), topic(&user));
    let absent = world.any_node();
    let present = world.nodes().find(|it| it.index != absent);
    let present = present.context("only one node")?.index;
    let mut thief = connect(absent, "thief", &old).await?;
    let mut witness = connect(absent, "witness", &issue("witness")).await?;
    witness.subscribe(&chat).await?;
    let machine = &world.machines[absent];
    let is_answered = Cell::new(false);
    let troubling = async {
        match absence {
            Absence::Isolated => {
                while !is_answered.get() {
                    isolate(world, absent, CLOSED_WITHIN).await;
                }
            }
            Absence::Frozen => freeze(machine, ABSENCE).await,
            Absence::Killed => {
                machine.kill();
                machine.keep_down(ABSENCE).await;
            }
        }
    };
    let revoking = async {
        while revoke(&user).ask(present).await.is_none() {
            sleep(RETRY_AFTER).await;
        }
        // Both connections may be closed by now.
        let _ = thief.send_message(&chat, "stolen", QoS::AtMostOnce).await;
        let received = witness.receive(Instant::now() + 2 * CLOSED_WITHIN).await;
        is_answered.set(true);
        received
    };
    if let ((), Ok(Some(Packet::Publish(message)))) = tokio::join!(troubling, revoking) {
        bail!("a node that is {absence:?} has delivered {message:?}");
    }
    await_acceptance(world, absent, || issue(&user)).await?;
    expect_refusal(absent, &old).await?;
    let late = thief.publish(&chat, "stolen").await;
    ensure!(late.is_err(), "the connection has outlasted the revocation");
    Ok(())
}

/// The claims of a token that is issued now.
fn issue(user: &str) -> Value {
    json!({"sub": user, "root": true, "iat": now_s()})
}

fn now_s() -> u64 {
    (EPOCH_MS + os::true_time().as_millis() as u64) / 1000
}

/// Connects so that the token can be renewed.
async fn connect(node: usize, name: &str, claims: &Value) -> anyhow::Result<Canary> {
    Canary::open(node, name, claims.clone(), |connect| {
        connect.username = None;
        connect.properties = Some(Box::new(ConnectProperties {
            authentication_method: Some(JWT),
            authentication_data: connect.password.take(),
            ..ConnectProperties::default()
        }));
    })
    .await
}

/// Returns the answer to a re-authentication.
async fn renew(canary: &mut Canary, claims: &Value) -> anyhow::Result<Packet> {
    let properties = AuthProperties {
        authentication_method: JWT,
        authentication_data: Some(token::sign_claims(claims.clone()).into()),
        reason_string: None,
        user_properties: Vec::new(),
    };
    let auth = Auth {
        reason: ReasonCode::ReAuthenticate,
        properties: Some(Box::new(properties)),
    };
    canary.send(Packet::Auth(auth)).await?;
    let answer = canary.receive(Instant::now() + ANSWER_WITHIN).await?;
    answer.context("a re-authentication has no answer")
}

async fn expect_close(world: &World, canary: Canary) -> anyhow::Result<()> {
    super::fleet::expect_close(world, canary, ReasonCode::NotAuthorized).await
}

async fn expect_refusal(node: usize, claims: &Value) -> anyhow::Result<()> {
    match connect(node, "refused", claims).await {
        Ok(canary) => bail!("{} is accepted with {claims}", canary.name),
        Err(error) if error.to_string().contains("BadUserNameOrPassword") => Ok(()),
        Err(error) => Err(error),
    }
}

/// Two absences in a row can set a node aside. Its time to recover begins when it returns.
async fn await_acceptance(
    world: &World,
    node: usize,
    claims: impl Fn() -> Value,
) -> anyhow::Result<()> {
    let is_back = || !world.machines[node].is_set_aside();
    let mut deadline = Instant::now() + RECOVERS_WITHIN;
    let mut has_waited = false;
    loop {
        match connect(node, "accepted", &claims()).await {
            Ok(canary) => {
                canary.disconnect().await;
                return Ok(());
            }
            Err(_) if !is_back() && !has_waited => {
                let returned = world.until("the node returns", is_back).await;
                returned.map_err(|it| anyhow!("the node stays aside: {}", it.detail))?;
                (deadline, has_waited) = (Instant::now() + RECOVERS_WITHIN, true);
            }
            Err(error) if Instant::now() > deadline => {
                return Err(error.context("a valid token is not accepted"));
            }
            Err(_) => sleep(RETRY_AFTER).await,
        }
    }
}
