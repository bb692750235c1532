//! A pool of workers and a sink get the same jobs. Some jobs crash a worker, hang it, or are
//! refused, while nodes are killed. Each job must be processed, waiting, a dead letter, expired,
//! erased, or counted as abandoned, and exactly the bad ones may become dead letters.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures::future::join_all;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use magpie_codec::{Ack, Packet, QoS, ReasonCode, Text};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::api::{RETRY_AFTER, Request, in_path};
use super::slowness::canary::{self, Canary, SUPERUSER};
use super::{operator, receiver};
use crate::record::Violation;
use crate::story::count;
use crate::world::{CLIENTS, World};

const PORT: u16 = 83;
const WORKERS: usize = 3;
const JOBS: u64 = 120;
const TOPICS: u64 = 10;
// Each of these has a topic of its own.
const CRASHES: [u64; 2] = [7, 48];
const HANGS: u64 = 55;
const REFUSED: u64 = 21;
/// These two are refused as well.
const ERASED: u64 = 62;
const EXPIRES: u64 = 3;
const EXPIRY_S: u64 = 100;
const ABANDONED: u64 = 5;
/// A worker takes its node for dead after this time without a packet. It exceeds the timeout for
/// acknowledgements.
const SILENT_FOR: Duration = Duration::from_secs(6);
const SETTLED_WITHIN: Duration = Duration::from_secs(80);

/// The state of the workers and the receiver.
#[derive(Default)]
struct Seen {
    is_repaired: bool,
    /// The jobs in the order in which workers first finished them.
    processed: Vec<u64>,
    /// The highest `magpie-attempt` of each job.
    attempts: BTreeMap<u64, u64>,
    /// The message id with which the receiver accepted each job.
    sunk: BTreeMap<u64, Value>,
}

thread_local! {
    static SEEN: RefCell<Seen> = RefCell::default();
}

struct Pool<'a> {
    world: &'a World,
    in_order: bool,
    subscription: String,
    /// The message id of each job.
    ids: Vec<Value>,
}

pub(super) async fn observe(world: &Rc<World>, in_order: bool) -> Result<(), Violation> {
    operator::await_redundancy(world).await;
    SEEN.take();
    let order = if in_order { ";magpie-order=topic" } else { "" };
    let mut pool = Pool {
        world,
        in_order,
        subscription: format!("$share/pool{order}/$pool/+"),
        ids: Vec::new(),
    };
    let played = tokio::select! {
        () = receiver::serve_http(Rc::clone(world), PORT, receive) => unreachable!("it serves until it is dropped"),
        played = pool.play() => played,
    };
    let guarantee = "a backend's failure loses nothing in silence";
    played.map_err(|error| Violation::new(guarantee, format_args!("{error:#}")))
}

fn is_bad(job: u64) -> bool {
    CRASHES.contains(&job) || [HANGS, REFUSED, ERASED, EXPIRES].contains(&job)
}

fn topic_of(job: u64) -> String {
    format!("$pool/{}", job % TOPICS)
}

impl Pool<'_> {
    async fn play(&mut self) -> anyhow::Result<()> {
        let world = self.world;
        let timeout = json!({"set": {"cluster.share_ack_timeout": "3s"}, "confirm": true});
        Request::new("POST", "settings")
            .with(timeout)
            .insist(world)
            .await;
        let sink = json!({
            "url": format!("http://{CLIENTS}:{PORT}/"), "filters": ["$pool/+"], "batch": 8,
            "batch_wait_ms": 300, "dead_letter_topic": canary::topic("letters"), "probe": false,
        });
        Request::new("POST", "sinks/pool")
            .with(sink)
            .accepting(&[409])
            .insist(world)
            .await;
        for worker in 0..WORKERS {
            let mut worker = self.connect(worker).await?;
            worker
                .subscribe_at(&self.subscription, QoS::AtLeastOnce)
                .await?;
            worker.disconnect().await;
        }
        for job in 0..JOBS {
            let id = self.publish(job).await;
            self.ids.push(id);
        }
        let expired_at = Instant::now() + Duration::from_secs(EXPIRY_S);
        let group = self.until_group("all jobs are queued", JOBS, 0).await?;
        ensure!(
            group["members"] == WORKERS && group["online"] == 0 && group["oldest_ms"] != 0,
            "{group}"
        );

        tokio::select! {
            _ = join_all((0..WORKERS).map(|it| self.work(it))) => unreachable!("they work until they are dropped"),
            done = self.fail_and_repair(expired_at) => done?,
        }
        self.abandon().await?;
        Request::new("DELETE", "sinks/pool")
            .accepting(&[404])
            .insist(world)
            .await;
        let timeout = json!({"unset": ["cluster.share_ack_timeout"], "confirm": true});
        Request::new("POST", "settings")
            .with(timeout)
            .insist(world)
            .await;
        count(format_args!(
            "pool: all jobs are accounted for, in order: {}",
            self.in_order
        ));
        Ok(())
    }

    async fn fail_and_repair(&self, expired_at: Instant) -> anyhow::Result<()> {
        let world = self.world;
        for _ in 0..2 {
            sleep(Duration::from_millis(world.below(3000) as u64)).await;
            world.machines[world.any_node()].kill();
            self.until_ready().await;
        }
        // In an ordered group, a job that has used up its attempts holds back the rest of its topic.
        let blocking = CRASHES.into_iter().chain([HANGS]).filter(|_| self.in_order);
        let blocked = BTreeSet::from_iter(
            blocking.flat_map(|it| (it + TOPICS..JOBS).step_by(TOPICS as usize)),
        );
        let mut letters = BTreeSet::from_iter((0..JOBS).filter(|it| is_bad(*it)));
        self.until_letters(&letters, blocked.len() as u64).await?;
        let good = BTreeSet::from_iter((0..JOBS).filter(|it| !is_bad(*it)));
        SEEN.with_borrow(|seen| {
            let processed = BTreeSet::from_iter(seen.processed.iter().copied());
            ensure!(
                processed == &good - &blocked,
                "the workers have processed {processed:?}"
            );
            ensure!(
                seen.sunk.keys().eq(&good),
                "the receiver has {:?}",
                seen.sunk.keys()
            );
            let attempts = [CRASHES[0], CRASHES[1], HANGS].map(|it| seen.attempts[&it]);
            ensure!(attempts == [5; 3], "the bad jobs had {attempts:?} attempts");
            Ok(())
        })?;

        // The letters must outlast a trim of the log, and a restart of every node.
        world.nodes().for_each(|it| it.kill());
        self.until_ready().await;
        let erased = self.ids[ERASED as usize].as_str().unwrap_or_default();
        let erasure = format!("messages/{}/{erased}", in_path(&topic_of(ERASED)));
        Request::new("DELETE", erasure).insist(world).await;
        Request::new("POST", "erasures/flush").insist(world).await;
        while Instant::now() < expired_at {
            world.stages.update(|it| it + 1);
            sleep(RETRY_AFTER).await;
        }
        letters.retain(|it| ![ERASED, EXPIRES].contains(it));
        self.until_letters(&letters, blocked.len() as u64).await?;

        SEEN.with_borrow_mut(|seen| seen.is_repaired = true);
        for owner in self.owners() {
            let retry = Request::new("POST", format!("dead-letters/retry?{owner}"));
            while !self.letters(&owner).await.is_empty() {
                retry.attempt(world).await;
            }
        }
        self.until_letters(&BTreeSet::new(), 0).await?;
        SEEN.with_borrow(|seen| self.check_end(seen, &(&good | &letters)))
    }

    fn check_end(&self, seen: &Seen, jobs: &BTreeSet<u64>) -> anyhow::Result<()> {
        let processed = BTreeSet::from_iter(seen.processed.iter().copied());
        ensure!(
            processed == *jobs,
            "in the end, the workers have processed {processed:?}"
        );
        let ids = BTreeMap::from_iter(jobs.iter().map(|it| (*it, self.ids[*it as usize].clone())));
        ensure!(
            seen.sunk == ids,
            "in the end, the receiver has {:?}",
            seen.sunk
        );
        for topic in (0..TOPICS).filter(|_| self.in_order) {
            let of_topic = seen
                .processed
                .iter()
                .filter(|it| **it % TOPICS == topic && **it != REFUSED);
            ensure!(
                of_topic.is_sorted(),
                "topic {topic} is out of order in {:?}",
                seen.processed
            );
        }
        Ok(())
    }

    /// Ends the sessions of the workers while jobs are queued.
    async fn abandon(&self) -> anyhow::Result<()> {
        let before = self.abandoned().await;
        for job in JOBS..JOBS + ABANDONED {
            self.publish(job).await;
        }
        self.until_group("further jobs are queued", ABANDONED, 0)
            .await?;
        for worker in 0..WORKERS {
            let session = Request::new("DELETE", format!("sessions/pool{worker}"));
            session.accepting(&[404]).insist(self.world).await;
        }
        let counted = async || Some(self.abandoned().await - before).filter(|it| *it >= ABANDONED);
        let counted = self.until(counted).await;
        ensure!(
            counted == Some(ABANDONED),
            "{counted:?} jobs count as abandoned"
        );
        Ok(())
    }

    /// All nodes of a run share their counters.
    async fn abandoned(&self) -> u64 {
        let metrics = Request::new("GET", "/metrics")
            .text(self.world.any_node())
            .await;
        let mut values = metrics
            .lines()
            .filter_map(|it| it.strip_prefix("magpie_share_abandoned_total "));
        values.next().and_then(|it| it.parse().ok()).unwrap_or(0)
    }

    async fn publish(&self, job: u64) -> Value {
        let message = json!({
            "topic": topic_of(job), "payload": job.to_string(), "qos": 1, "key": format!("job{job}"),
            "expiry_s": (job == EXPIRES).then_some(EXPIRY_S),
        });
        Request::new("POST", "publish")
            .with(message)
            .insist(self.world)
            .await["id"]
            .take()
    }

    async fn connect(&self, worker: usize) -> anyhow::Result<Canary> {
        let claims = json!({"sub": SUPERUSER, "root": true});
        Canary::open(self.world.any_node(), "pool", claims, |connect| {
            connect.client_id = format!("pool{worker}").try_into().expect("valid text");
            connect.clean_start = false;
            let properties = connect.properties.get_or_insert_default();
            properties.session_expiry_interval_s = 3600;
            properties.receive_maximum = NonZeroU16::new(30);
            let wanted = (
                Text::from_static("magpie-want"),
                Text::from_static("attempt"),
            );
            properties.user_properties.push(wanted);
        })
        .await
    }

    async fn work(&self, worker: usize) {
        loop {
            if let Ok(connection) = self.connect(worker).await {
                // Every end of a connection is followed by the next.
                let _ = process(connection).await;
            }
            sleep(Duration::from_millis(200)).await;
        }
    }

    fn owners(&self) -> [String; 2] {
        let share = in_path(&self.subscription).replace('+', "%2B");
        [format!("share={share}"), "sink=pool".to_owned()]
    }

    /// The jobs among an owner's dead letters, each with its id.
    async fn letters(&self, owner: &str) -> BTreeMap<u64, Value> {
        let mut letters = BTreeMap::new();
        let mut after = String::new();
        loop {
            let request = Request::new("GET", format!("dead-letters?limit=2&{owner}{after}"));
            let page = request.insist(self.world).await;
            for letter in page["letters"].as_array().into_iter().flatten() {
                let job = letter["payload"].as_str().and_then(|it| it.parse().ok());
                letters.insert(job.unwrap_or(u64::MAX), letter["id"].clone());
            }
            match page["next"].as_str() {
                Some(next) => after = format!("&after={next}"),
                None => return letters,
            }
        }
    }

    async fn until_letters(&self, jobs: &BTreeSet<u64>, backlog: u64) -> anyhow::Result<()> {
        self.until_group("the pool has settled", backlog, jobs.len())
            .await?;
        let expected =
            BTreeMap::from_iter(jobs.iter().map(|it| (*it, self.ids[*it as usize].clone())));
        for owner in self.owners() {
            let has_them = async || (self.letters(&owner).await == expected).then_some(());
            if self.until(has_them).await.is_none() {
                bail!(
                    "{owner} has the letters {:?}, and not {jobs:?}",
                    self.letters(&owner).await
                );
            }
        }
        let has_sent_all = async || {
            let sinks = Request::new("GET", "sinks").insist(self.world).await;
            let sink = sinks["sinks"]
                .as_array()?
                .iter()
                .find(|it| it["name"] == "pool")?;
            (sink["complete"] == true && sink["lag_messages"] == 0).then_some(())
        };
        self.until(has_sent_all).await.context("the sink has a lag")
    }

    async fn until_group(&self, what: &str, backlog: u64, letters: usize) -> anyhow::Result<Value> {
        let request = Request::new("GET", "share-groups?filter=$pool%2F%2B");
        let read = async || request.insist(self.world).await["groups"][0].take();
        let is_settled = |it: &Value| {
            it["complete"] == true && it["backlog"] == backlog && it["dead_letters"] == letters
        };
        match self
            .until(async || Some(read().await).filter(is_settled))
            .await
        {
            Some(group) => Ok(group),
            None => bail!(
                "{what}: expected a backlog of {backlog} and {letters} letters in {}",
                read().await
            ),
        }
    }

    async fn until_ready(&self) {
        sleep(RETRY_AFTER).await;
        while !self.world.nodes().all(|it| it.is_ready()) {
            sleep(RETRY_AFTER).await;
        }
    }

    async fn until<T>(&self, found: impl AsyncFn() -> Option<T>) -> Option<T> {
        let deadline = Instant::now() + SETTLED_WITHIN;
        while Instant::now() < deadline {
            self.world.stages.update(|it| it + 1);
            if let Some(found) = found().await {
                return Some(found);
            }
            sleep(RETRY_AFTER).await;
        }
        None
    }
}

/// Works on one connection, until a job crashes it or the broker closes it.
async fn process(mut worker: Canary) -> anyhow::Result<()> {
    while let Some(Packet::Publish(message)) =
        worker.receive_only(Instant::now() + SILENT_FOR).await?
    {
        let job: u64 = str::from_utf8(&message.payload)?.parse()?;
        let mut pairs = message.properties.iter().flat_map(|it| &it.user_properties);
        let attempt = pairs.find(|it| it.0.as_str() == "magpie-attempt");
        let attempt = attempt.map_or(Ok(0), |it| it.1.parse())?;
        sleep(Duration::from_millis(20)).await;
        let fails = SEEN.with_borrow_mut(|seen| {
            let highest = seen.attempts.entry(job).or_default();
            *highest = attempt.max(*highest);
            let fails = is_bad(job) && !seen.is_repaired;
            if !fails && !seen.processed.contains(&job) {
                seen.processed.push(job);
            }
            fails
        });
        let reason = match job {
            _ if !fails => ReasonCode::Success,
            HANGS => {
                while worker
                    .receive_only(Instant::now() + SILENT_FOR)
                    .await?
                    .is_some()
                {}
                break;
            }
            _ if CRASHES.contains(&job) => break,
            _ => ReasonCode::PayloadFormatInvalid,
        };
        let id = message.packet_id.context("a job at QoS 0")?;
        worker.send(Packet::PubAck(Ack::new(id, reason))).await?;
    }
    Ok(())
}

async fn receive(_: Rc<World>, request: hyper::Request<Incoming>) -> hyper::Response<Full<Bytes>> {
    let body = request.into_body().collect().await.map(|it| it.to_bytes());
    let events: Vec<Value> = serde_json::from_slice(&body.unwrap_or_default()).unwrap_or_default();
    let jobs = events
        .iter()
        .filter_map(|it| Some((it["data"].as_u64()?, it["id"].clone())));
    let jobs = BTreeMap::from_iter(jobs);
    let status = SEEN.with_borrow_mut(|seen| {
        if !seen.is_repaired && jobs.keys().any(|it| is_bad(*it)) {
            return 400;
        }
        seen.sunk.extend(jobs);
        204
    });
    let response = hyper::Response::builder().status(status);
    response.body(Full::default()).expect("a valid status")
}
