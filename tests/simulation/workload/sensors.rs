//! A fleet of sensors that publish at QoS 0 throughout a plan, to a rule and a sink with `qos0`.
//! Beside them are a live subscriber, one that replays, and a backend that erases and reads.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use http_body_util::{BodyExt as _, Full};
use hyper::Response;
use hyper::body::Incoming;
use magpie_codec::{ConnectProperties, Packet, QoS, Text, Will};
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{Instant, sleep, timeout};

use super::api::{Request, in_path};
use super::receiver::serve_http;
use super::slowness::canary::{Canary, SUPERUSER};
use crate::plan::SMALL_QOS0_BUFFER;
use crate::record::Span;
use crate::record::sensors::{List, Reading, Source, Subject, TOPICS, Topic};
use crate::story::{count, tell};
use crate::world::{CLIENTS, World};

const PORT: u16 = 82;
/// The filters of the rules, each with its option `qos0`. The older rule has every topic.
const RULES: [(&str, bool); 2] = [("$fleet/#", false), ("$fleet/kept/#", true)];
const SENSORS: usize = 2;
/// Pages are tiny in some plans, so a longer history would take most of a run to read.
const READINGS_MAX: usize = 200;
/// So many readings exceed a user's part of a [small buffer](SMALL_QOS0_BUFFER).
const BURST: usize = 30;
/// How long a subscriber stays on one node.
const VIEW_FOR: Duration = Duration::from_secs(5);
/// A frozen or partitioned node must not hold a client for longer.
const CONNECTION_MAX: Duration = Duration::from_secs(20);

/// The running clients.
#[derive(Default)]
pub(crate) struct Fleet {
    shared: Rc<Shared>,
    tasks: JoinSet<()>,
}

#[derive(Default)]
struct Shared {
    is_over: Cell<bool>,
    /// Notified when the live subscriber receives a reading.
    seen: Notify,
}

/// One client's view of the run.
struct Client {
    world: Rc<World>,
    shared: Rc<Shared>,
    rng: Rng,
}

/// Starts nothing unless the plan has a fleet.
pub(crate) async fn start(world: &Rc<World>) -> Fleet {
    let mut fleet = Fleet::default();
    if !world.plan.has_sensors {
        return fleet;
    }
    spawn_local(serve_http(Rc::clone(world), PORT, receive));
    for (filter, qos0) in RULES {
        // No wrong clock makes a reading expire.
        let limits = json!({"for_s": 3_000_000_000_u64, "bytes_max": 1 << 28, "qos0": qos0});
        let request = Request::new("PUT", format!("history-rules/{}", in_path(filter)));
        request.with(limits).insist(world).await;
    }
    let filters = TOPICS.iter().filter(|it| it.has_sink).map(|it| it.name);
    let mut sink = json!({
        "url": format!("http://{CLIENTS}:{PORT}/"), "filters": Vec::from_iter(filters),
        "batch": 5, "qos0": true, "probe": false,
    });
    if world.record.borrow().sink_is_selective() {
        sink["where"] = json!("json is number and json % 5 != 0");
        sink["body"] = json!(r#"{"subject": {{ topic }}, "data": {{ json }}, "id": "{{ id }}"}"#);
        count("fleet: the sink has a condition and a template");
    }
    let request = Request::new("POST", "sinks/fleet").accepting(&[409]);
    request.with(sink).insist(world).await;
    // The other nodes follow within a heartbeat.
    sleep(Duration::from_secs(1)).await;

    let mut rng = Rng::with_seed(world.plan.seed);
    let mut client = || Client {
        world: Rc::clone(world),
        shared: Rc::clone(&fleet.shared),
        rng: rng.fork(),
    };
    for source in [Source::Live, Source::Replay] {
        fleet.tasks.spawn_local(client().view(source));
    }
    for sensor in 0..SENSORS {
        fleet.tasks.spawn_local(client().measure(sensor));
    }
    fleet.tasks.spawn_local(client().erase());
    fleet.tasks.spawn_local(client().page());
    fleet
}

/// The requests that delete what the fleet has stored.
pub(super) fn removals() -> impl Iterator<Item = Request> {
    let rules = RULES.map(|(filter, _)| format!("history-rules/{}", in_path(filter)));
    let paths = rules.into_iter().chain(["sinks/fleet".to_owned()]);
    paths.map(|path| Request::new("DELETE", path).accepting(&[404]))
}

impl Fleet {
    /// Stops the clients, and reads all that is stored.
    pub(crate) async fn finish(self, world: &World) {
        if !world.plan.has_sensors {
            return;
        }
        self.shared.is_over.set(true);
        self.tasks.join_all().await;
        // A restore pauses it.
        Request::new("POST", "sinks/fleet/resume")
            .insist(world)
            .await;
        for topic in TOPICS {
            for is_forward in [false, true] {
                while read(world, topic, is_forward).await.is_none() {}
            }
        }
    }
}

impl Client {
    /// Moves between the nodes. A connection ends with DISCONNECT, a reset or a takeover.
    async fn measure(mut self, sensor: usize) {
        // It stays open until the next connection has taken it over.
        let mut vanished = None;
        for connection in 0.. {
            let pause_ms = [0, 0, 20, 1000, 4000][self.rng.usize(..5)];
            sleep(Duration::from_millis(pause_ms)).await;
            let published = self.world.record.borrow().sensors.readings.len();
            if self.shared.is_over.get() || published >= READINGS_MAX {
                break;
            }
            let publishing = timeout(CONNECTION_MAX, self.publish(sensor, connection)).await;
            drop(vanished.take());
            match (publishing, self.rng.u8(..3)) {
                (Ok(Ok(canary)), 0) => canary.disconnect().await,
                (Ok(Ok(canary)), 1) => vanished = Some(canary),
                (Ok(Ok(canary)), _) => drop(canary),
                _ => sleep(Duration::from_secs(2)).await,
            }
        }
    }

    async fn publish(&mut self, sensor: usize, connection: usize) -> anyhow::Result<Canary> {
        let name = format!("sensor{sensor}");
        let node = self.world.choose_node(&mut self.rng);
        let topic = TOPICS[self.rng.usize(..TOPICS.len())];
        let is_burst = self.world.plan.settings.contains_key(SMALL_QOS0_BUFFER.0)
            && sensor == 0
            && connection % 4 == 1;
        let add = |is_will: bool| {
            let readings = &mut self.world.record.borrow_mut().sensors.readings;
            readings.push(Reading {
                topic,
                sensor,
                connection,
                is_will,
                may_overflow: is_burst && !is_will,
                span: Span::begin(),
            });
            let payload = (readings.len() - 1).to_string();
            tell(
                &name,
                format_args!("has reading {payload} for {}, will: {is_will}", topic.name),
            );
            payload
        };
        let will = Will {
            topic: topic.name.try_into()?,
            payload: add(true).into(),
            properties: None,
            qos: QoS::AtMostOnce,
            retain: false,
            delay_interval_s: 0,
        };
        let claims = json!({"sub": name, "root": true});
        let opening = Canary::open(node, &name, claims, |connect| {
            connect.client_id = name.as_str().try_into().expect("valid text");
            connect.keep_alive_s = 30;
            connect.will = Some(Box::new(will));
        });
        let mut canary = opening.await?;
        if is_burst {
            let payloads = Vec::from_iter((0..BURST).map(|_| add(false)));
            canary.send_burst(topic.name, &payloads).await?;
        }
        for _ in 0..self.rng.usize(2..8) {
            let pause_ms = [0, 0, 30, 700][self.rng.usize(..4)];
            sleep(Duration::from_millis(pause_ms)).await;
            let payload = add(false);
            canary
                .send_message(topic.name, &payload, QoS::AtMostOnce)
                .await?;
        }
        Ok(canary)
    }

    async fn view(mut self, source: Source) {
        while !self.shared.is_over.get() {
            let node = self.world.choose_node(&mut self.rng);
            let mut list = List {
                source,
                span: Span::begin(),
                readings: Vec::new(),
                is_whole: false,
                has_gap: Some(false),
            };
            let viewed = timeout(CONNECTION_MAX, self.subscribe(node, &mut list)).await;
            list.span.end();
            self.world.record.borrow_mut().sensors.lists.push(list);
            if source == Source::Replay || !matches!(viewed, Ok(Ok(()))) {
                sleep(Duration::from_millis(self.rng.u64(500..3000))).await;
            }
        }
    }

    async fn subscribe(&self, node: usize, list: &mut List) -> anyhow::Result<()> {
        let (name, filter) = match list.source {
            Source::Live => ("viewer", "$fleet/#"),
            _ => ("replayer", "$from/all/$fleet/kept/#"),
        };
        let claims = json!({"sub": SUPERUSER, "root": true});
        let opening = Canary::open(node, name, claims, |connect| {
            connect.keep_alive_s = 30;
            connect.properties = Some(Box::new(ConnectProperties {
                user_properties: vec![["magpie-want", "live"].map(Text::from_static).into()],
                ..ConnectProperties::default()
            }));
        });
        let mut canary = opening.await?;
        if list.source == Source::Replay {
            // It begins while a copy is in a buffer.
            let _ = timeout(Duration::from_secs(1), self.shared.seen.notified()).await;
        }
        canary.subscribe(filter).await?;
        let end = Instant::now() + VIEW_FOR;
        let mut is_live = false;
        while let Some(packet) = canary.receive(end).await? {
            let Packet::Publish(message) = packet else {
                continue;
            };
            let topic = message.topic.as_ref().map_or("", |it| it.as_str());
            if topic.starts_with("$from/") {
                is_live |= topic == "$from/live";
                list.has_gap = list.has_gap.max(Some(topic == "$from/gap"));
                continue;
            }
            let mut record = self.world.record.borrow_mut();
            let payload = String::from_utf8_lossy(&message.payload);
            let index = record.identify_reading(topic, &payload);
            list.readings.extend(index);
            if let (Some(index), Source::Live) = (index, list.source) {
                record.sensors.readings[index].span.end();
                self.shared.seen.notify_waiters();
            }
        }
        list.is_whole = is_live;
        list.span.end();
        canary.disconnect().await;
        Ok(())
    }

    /// Reads history right after a live delivery, while the copy is in a buffer.
    async fn page(mut self) {
        while !self.shared.is_over.get() {
            sleep(Duration::from_millis(self.rng.u64(2000..8000))).await;
            if timeout(VIEW_FOR, self.shared.seen.notified()).await.is_ok() {
                read(&self.world, TOPICS[self.rng.usize(..2)], false).await;
            }
        }
    }

    /// Erases right after a live delivery, while the copy is in a buffer. The readings of the first
    /// sensor in the other topics stay.
    async fn erase(mut self) {
        while !self.shared.is_over.get() {
            sleep(Duration::from_millis(self.rng.u64(2000..8000))).await;
            let Ok(subject) = timeout(VIEW_FOR, self.next_subject()).await else {
                continue;
            };
            let path = match subject {
                Subject::Topic(topic) => format!("messages/{}", in_path(topic.name)),
                Subject::Sensor(sensor) => format!("users/sensor{sensor}/data?messages=true"),
            };
            let mut span = Span::begin();
            let answer = Request::new("DELETE", path).attempt(&self.world).await;
            if answer.is_some_and(|it| it["missing"][0].is_null()) {
                span.end();
            }
            let erasure = (subject, span);
            self.world
                .record
                .borrow_mut()
                .sensors
                .erasures
                .push(erasure);
            sleep(Duration::from_millis(500)).await;
            read(&self.world, TOPICS[1], self.rng.bool()).await;
        }
    }

    async fn next_subject(&self) -> Subject {
        loop {
            self.shared.seen.notified().await;
            let record = self.world.record.borrow();
            let seen = record
                .sensors
                .readings
                .iter()
                .filter(|it| it.span.is_answered());
            match seen.max_by_key(|it| it.span.answered) {
                Some(newest) if newest.topic == TOPICS[1] => return Subject::Topic(newest.topic),
                Some(newest) if newest.sensor > 0 => return Subject::Sensor(newest.sensor),
                _ => {}
            }
        }
    }
}

/// Records all pages of a topic. Returns `None` if one has failed.
async fn read(world: &World, topic: Topic, is_forward: bool) -> Option<()> {
    let mut list = List {
        source: Source::History(topic),
        span: Span::begin(),
        readings: Vec::new(),
        is_whole: true,
        has_gap: (!is_forward).then_some(false),
    };
    let mut query = if is_forward { "&from=1" } else { "" }.to_owned();
    loop {
        let path = format!("messages/{}?limit=20{query}", in_path(topic.name));
        let page = Request::new("GET", path).attempt(world).await?;
        list.has_gap = list.has_gap.map(|it| it || page["gap"] == true);
        let mut record = world.record.borrow_mut();
        for message in page["messages"].as_array().expect("a page") {
            let payload = message["payload"].as_str().unwrap_or_default();
            list.readings
                .extend(record.identify_reading(topic.name, payload));
        }
        match page["next"].as_str() {
            Some(next) if is_forward => query = format!("&after={next}"),
            Some(next) => query = format!("&before={next}"),
            None => break,
        }
    }
    if !is_forward {
        list.readings.reverse();
    }
    list.span.end();
    tell(
        "backend",
        format_args!("{} has {:?}", topic.name, list.readings),
    );
    world.record.borrow_mut().sensors.lists.push(list);
    Some(())
}

async fn receive(world: Rc<World>, request: hyper::Request<Incoming>) -> Response<Full<Bytes>> {
    let status = match request.into_body().collect().await {
        Ok(body) if world.receiver_faults.get() == 0 => {
            let (body, mut record) = (body.to_bytes(), world.record.borrow_mut());
            let events: Result<Vec<Value>, _> = match record.sink_is_selective() {
                true => serde_json::Deserializer::from_slice(&body)
                    .into_iter()
                    .collect(),
                false => serde_json::from_slice(&body),
            };
            for event in events.expect("a batch") {
                let text = |field: &str| event[field].as_str().unwrap_or_default();
                // A payload that is a number arrives as JSON.
                let payload = event["data"].to_string();
                if let Some(index) = record.identify_reading(text("subject"), &payload) {
                    count("fleet: the sink sends a reading");
                    record.sensors.sunk.push((index, text("id").to_owned()));
                }
            }
            204
        }
        _ => 503,
    };
    let response = Response::builder().status(status);
    response.body(Full::default()).expect("a valid status")
}
