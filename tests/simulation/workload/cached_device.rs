//! A device with a [cache](super::cache) and a clean session. It connects now and then, catches up, and watches the chat.

mod texts;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::bail;
use fastrand::Rng;
use magpie_codec::{
    Ack, Connect, ConnectProperties, Packet, PacketId, ProtocolVersion, Publish, QoS, ReasonCode,
    Text,
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use turmoil::net::TcpStream;

use super::cache::{Cache, Range, text};
use super::wire::Wire;
use super::{chats, token};
use crate::machine::{MQTT_PORT, name_of};
use crate::plan::{CHAT, Mark};
use crate::record::{At, CacheReport, MessageId};
use crate::story::{count, tell};
use crate::world::World;

const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// Longer than a node takes to make up for lost notices.
const NOTICES_WITHIN: Duration = Duration::from_secs(6);
/// More than `history.pending_requests`.
const BURST: u16 = 40;

/// One connection of the device.
struct Visit<'a> {
    world: &'a World,
    name: String,
    wire: Wire,
    cache: &'a mut Cache,
    rng: &'a mut Rng,
    last_request: u16,
    /// Live messages wait here while the device is not caught up.
    held: Option<Vec<Value>>,
    needs_list: bool,
    /// The joins and the markers of the members, while it watches.
    members: Option<BTreeMap<String, Value>>,
    needs_watch: bool,
}

/// Runs until `is_over` is set and it has compared its cache with a fresh read.
pub(crate) async fn run(world: Rc<World>, user: usize, is_over: Rc<Cell<bool>>) {
    let mut cache = Cache::default();
    let mut rng = Rng::with_seed(world.plan.seed ^ (user as u64 + 1) << 40);
    loop {
        drop(world.cache_pause.write().await);
        let visiting = async {
            let mut visit = Visit::connect(&world, user, &mut cache, &mut rng).await?;
            visit.converse(user, &is_over).await
        };
        match visiting.await {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => tell(format_args!("cache{user}"), format_args!("leaves: {error}")),
        }
        sleep(Duration::from_millis(
            [300, 1000, 3000, 8000][rng.usize(..4)],
        ))
        .await;
    }
}

fn member_of(row: &Value) -> Value {
    json!({"joined": row["joined"], "read": row["read"]})
}

fn mqtt_text(text: &str) -> Text {
    text.try_into().expect("valid text")
}

impl<'a> Visit<'a> {
    async fn connect(
        world: &'a World,
        user: usize,
        cache: &'a mut Cache,
        rng: &'a mut Rng,
    ) -> anyhow::Result<Self> {
        let (name, node) = (format!("cache{user}"), world.choose_node(rng));
        let socket = timeout(
            ANSWER_WITHIN,
            TcpStream::connect((name_of(node), MQTT_PORT)),
        )
        .await??;
        let mut wire = Wire::new(socket, ProtocolVersion::V5);
        let properties = ConnectProperties {
            user_properties: ["id", "sender"]
                .map(|it| (mqtt_text("magpie-want"), mqtt_text(it)))
                .into(),
            ..ConnectProperties::default()
        };
        let connect = Connect {
            version: ProtocolVersion::V5,
            is_bridge: false,
            client_id: mqtt_text(&name),
            clean_start: true,
            keep_alive_s: 60,
            username: Some(mqtt_text("token")),
            password: Some(token::of_user(user).into()),
            will: None,
            properties: Some(Box::new(properties)),
        };
        wire.send(vec![Packet::Connect(Box::new(connect))]).await?;
        if !matches!(timeout(ANSWER_WITHIN, wire.receive()).await??, Packet::ConnAck(it) if !it.reason.is_error())
        {
            bail!("refused");
        }
        Ok(Self {
            world,
            name,
            wire,
            cache,
            rng,
            last_request: 0,
            held: Some(Vec::new()),
            needs_list: true,
            members: None,
            needs_watch: true,
        })
    }

    /// Returns whether it has made its last comparison.
    async fn converse(&mut self, user: usize, is_over: &Cell<bool>) -> anyhow::Result<bool> {
        self.stay(Duration::ZERO).await?;
        self.ask(&format!("$chats/{CHAT}"), json!({"typing": true}))
            .await?;
        match self.rng.u8(..3) {
            0 if !is_over.get() => self.mark_in_a_burst(user).await?,
            1 if !is_over.get() => self.mark_and_list(user).await?,
            _ => {}
        }
        if self.world.plan.has_texts && !is_over.get() {
            self.write_text(user).await?;
        }
        let seconds = match self.world.plan.has_lasting_watches {
            true => u32::MAX,
            false => [0, 0, 1, 4, 30][self.rng.usize(..5)],
        };
        let pause = &self.world.cache_pause;
        for _ in (0..seconds).take_while(|_| !is_over.get() && pause.try_write().is_ok()) {
            self.stay(Duration::from_secs(1)).await?;
        }
        let is_last = is_over.get();
        if is_last {
            self.stay(NOTICES_WITHIN).await?;
            self.compare(user).await?;
            self.compare_unread(user).await;
            // Once more as a new device, whose range begins after the last message.
            *self.cache = Cache::default();
            self.compare(user).await?;
        }
        let _ = timeout(Duration::from_secs(2), self.wire.disconnect()).await;
        Ok(is_last)
    }

    async fn stay(&mut self, time: Duration) -> anyhow::Result<()> {
        let until = Instant::now() + time;
        loop {
            if self.needs_list {
                self.catch_up().await?;
            } else if std::mem::take(&mut self.needs_watch) {
                self.members = self.watch().await?;
            } else {
                match timeout_at(until, self.wire.receive()).await {
                    Ok(packet) => drop(self.take(packet?).await?),
                    Err(_) => return Ok(()),
                }
            }
        }
    }

    async fn catch_up(&mut self) -> anyhow::Result<()> {
        self.needs_list = false;
        self.held.get_or_insert_default();
        let list = self
            .ask("$chats/", json!({"since": self.cache.sync}))
            .await?;
        let kind = ["reset", "unchanged"]
            .into_iter()
            .find(|it| !list[it].is_null());
        count(format_args!(
            "cache: a list with {}",
            kind.unwrap_or("changes only")
        ));
        if list["chats"][0]["gap"] == true && self.cache.range.is_some() {
            count("cache: a row with a gap");
        }
        let (mut is_behind, has_row) =
            (self.cache.take_list(&list), list["chats"].get(0).is_some());
        if has_row && self.cache.range.is_none() && self.rng.bool() {
            self.cache.begin_at_row();
            is_behind = true;
        }
        while let Some(after) = self
            .cache
            .range
            .as_ref()
            .filter(|_| is_behind)
            .map(|it| it.cursor.clone())
        {
            let page = self
                .ask(
                    &format!("$history/{CHAT}"),
                    json!({"after": after, "limit": 5}),
                )
                .await?;
            is_behind = page["next"].is_string();
            self.cache.range.take_if(|_| page["gap"] != false);
            if let Some(range) = &mut self.cache.range {
                range.add(&page);
                range.cursor = text(&page[if is_behind { "next" } else { "upto" }]);
            }
        }
        if self.cache.row.is_some() && self.cache.range.is_none() {
            let page = self
                .ask(&format!("$history/{CHAT}"), json!({"limit": 20}))
                .await?;
            if page["upto"].is_string() {
                self.cache.begin_at_page(&page);
            }
        }
        self.cache.sync = Some(text(&list["sync"]));
        for message in self
            .held
            .take_if(|_| !self.needs_list)
            .into_iter()
            .flatten()
        {
            self.take_live(message);
        }
        Ok(())
    }

    async fn watch(&mut self) -> anyhow::Result<Option<BTreeMap<String, Value>>> {
        let answer = self
            .ask(&format!("$chats/{CHAT}"), json!({"watch": true}))
            .await?;
        let row = |it: &Value| (text(&it["user"]), member_of(it));
        Ok(answer["members"]
            .as_array()
            .map(|all| all.iter().map(row).collect()))
    }

    /// Only the last marker moves anything.
    async fn mark_in_a_burst(&mut self, user: usize) -> anyhow::Result<()> {
        let Some(row) = self.cache.row.clone() else {
            return Ok(());
        };
        let Some((index, body)) = chats::begin(
            &mut self.world.record.borrow_mut(),
            user,
            None,
            Mark::Read(0),
        ) else {
            return Ok(());
        };
        let topic = format!("$chats/{CHAT}");
        for _ in 0..BURST {
            let marker = json!({"read": row["joined"]});
            self.send(&topic, marker, QoS::AtLeastOnce).await?;
        }
        let answer = self.ask(&topic, body).await?;
        let is_refused = answer["code"] == "not_authorized" || answer["code"] == "bad_request";
        // The acknowledgement alone promises the rest.
        chats::end(
            &mut self.world.record.borrow_mut(),
            index,
            if is_refused { &answer } else { &Value::Null },
        );
        count("cache: a burst of markers");
        Ok(())
    }

    /// Sends a lower marker and requests a list right behind a marker at QoS 0. An earlier one has started a round, so it waits for the next.
    async fn mark_and_list(&mut self, user: usize) -> anyhow::Result<()> {
        let Some(row) = self.cache.row.clone() else {
            return Ok(());
        };
        let record = &self.world.record;
        let Some((index, body)) = chats::begin(&mut record.borrow_mut(), user, None, Mark::Read(0))
        else {
            return Ok(());
        };
        let (topic, lower) = (format!("$chats/{CHAT}"), json!({"read": row["joined"]}));
        self.send(&topic, lower.clone(), QoS::AtMostOnce).await?;
        sleep(Duration::from_millis(self.rng.u64(..50))).await;
        let marker = self.send(&topic, body.clone(), QoS::AtMostOnce).await?;
        let qos = [QoS::AtMostOnce, QoS::AtLeastOnce][self.rng.usize(..2)];
        let lower = self.send(&topic, lower, qos).await?;
        let list = self.send("$chats/", json!({}), QoS::AtMostOnce).await?;
        let [marked, lower, list] = self.answers([marker, lower, list]).await?;
        chats::end(&mut record.borrow_mut(), index, &marked);
        // At QoS 1, the list would also wait for the acknowledgement of the lower marker.
        if qos == QoS::AtMostOnce && marked["read"].as_str() > row["read"].as_str() {
            count("cache: a list right behind a new marker");
        }
        for later in [&lower, &list["chats"][0]] {
            if let (None, Some(read)) = (marked.get("error"), later["read"].as_str()) {
                count("cache: a request behind a marker at QoS 0");
                if Some(read) < body["read"].as_str() {
                    let what = format_args!("{body}, and then {later}");
                    (record.borrow_mut()).violate("a later request sees the marker", what);
                }
            }
        }
        Ok(())
    }

    async fn compare(&mut self, user: usize) -> anyhow::Result<()> {
        let (watched, caught_up) = (self.members.clone(), At::now());
        self.catch_up().await?;
        let fresh_row = self.ask("$chats/", json!({})).await?["chats"]
            .get(0)
            .cloned();
        let (mut fresh, mut before) = (Range::default(), Value::Null);
        loop {
            let page = self
                .ask(
                    &format!("$history/{CHAT}"),
                    json!({"before": before, "limit": 1000}),
                )
                .await?;
            fresh.add(&page);
            before = page["next"].clone();
            if before.is_null() {
                break;
            }
        }
        let members = watched.zip(self.watch().await?);
        let ids = |messages: &mut dyn Iterator<Item = &Value>| {
            messages
                .filter_map(|it| MessageId::of_preview(it["payload"].as_str()?.as_bytes()))
                .collect()
        };
        let range = self.cache.range.as_ref();
        let in_range =
            |it: &&Value| range.is_none_or(|range: &Range| text(&it["id"]) > range.above);
        for blank in fresh.messages.values().filter(|it| it["payload"] == "") {
            if blank["deletes"].is_string() {
                count("cache: a delete has outlived its erasure");
            }
            if !blank["sender"].is_null() {
                let mut record = self.world.record.borrow_mut();
                record.violate("the remains of a message name no sender", blank);
            }
        }
        let ranges = range.into_iter().chain([&fresh]);
        let report = CacheReport {
            unedited: ids(&mut ranges.flat_map(Range::unedited)),
            was_reset: self.cache.was_reset,
            user,
            caught_up,
            rows: (self.cache.row.clone(), fresh_row),
            cached: ids(&mut range.into_iter().flat_map(Range::kept)),
            fresh: ids(&mut fresh.messages.values()),
            fresh_in_range: ids(&mut fresh.messages.values().filter(in_range)),
            members,
        };
        count("cache: compared with a fresh read");
        self.world.record.borrow_mut().caches.push(report);
        Ok(())
    }

    async fn send(&mut self, topic: &str, mut body: Value, qos: QoS) -> anyhow::Result<u16> {
        self.last_request += 1;
        body["request_id"] = self.last_request.into();
        let publish = Publish {
            qos,
            packet_id: PacketId::new(self.last_request).filter(|_| qos != QoS::AtMostOnce),
            topic: Some(topic.try_into().expect("a topic")),
            payload: body.to_string().into(),
            dup: false,
            retain: false,
            topic_alias: None,
            subscription_ids: Default::default(),
            properties: None,
        };
        self.wire.send(vec![Packet::Publish(publish)]).await?;
        Ok(self.last_request)
    }

    async fn ask(&mut self, topic: &str, body: Value) -> anyhow::Result<Value> {
        let id = self.send(topic, body.clone(), QoS::AtLeastOnce).await?;
        let [answer] = self.answers([id]).await?;
        tell(
            &self.name,
            format_args!("asks {topic} {body}: {:.600}", answer.to_string()),
        );
        if answer["code"] == "bad_request" && body["read"].is_null() {
            self.world
                .record
                .borrow_mut()
                .violate("a valid request is accepted", &answer);
        }
        Ok(answer)
    }

    /// Waits for the answers to these requests. One that may succeed later ends the connection.
    async fn answers<const N: usize>(&mut self, ids: [u16; N]) -> anyhow::Result<[Value; N]> {
        let mut answers = [const { Value::Null }; N];
        while answers.contains(&Value::Null) {
            let packet = timeout(ANSWER_WITHIN, self.wire.receive()).await??;
            let answer = self.take(packet).await?.unwrap_or_default();
            let Some(at) = ids.iter().position(|id| answer["request_id"] == *id) else {
                continue;
            };
            if answer["code"] == "unavailable" {
                bail!("{answer}");
            }
            answers[at] = answer;
        }
        Ok(answers)
    }

    /// Returns the payload of an answer.
    async fn take(&mut self, packet: Packet) -> anyhow::Result<Option<Value>> {
        let publish = match packet {
            Packet::Publish(publish) => publish,
            Packet::PubRel(ack) => {
                return self
                    .wire
                    .send(vec![Packet::PubComp(ack)])
                    .await
                    .map(|()| None);
            }
            Packet::Disconnect(it) => bail!("DISCONNECT with {:?}", it.reason),
            _ => return Ok(None),
        };
        let acks = publish
            .packet_id
            .map(|id| Ack::new(id, ReasonCode::Success))
            .into_iter();
        let acks = acks.map(|ack| match publish.qos {
            QoS::ExactlyOnce => Packet::PubRec(ack),
            _ => Packet::PubAck(ack),
        });
        self.wire.send(acks.collect()).await?;
        let topic = publish.topic.as_ref().map_or("", |it| it.as_str());
        if topic.starts_with('$') {
            let body: Value = serde_json::from_slice(&publish.payload)?;
            self.take_notice(&body);
            return Ok(Some(body));
        }
        let pairs = publish.properties.iter().flat_map(|it| &it.user_properties);
        let pairs = BTreeMap::from_iter(pairs.map(|(name, value)| (name.as_str(), value.as_str())));
        if let Some(id) = pairs.get("magpie-id").filter(|_| topic == CHAT) {
            tell(&self.name, format_args!("receives {id}"));
            let (payload, properties) = (
                String::from_utf8_lossy(&publish.payload),
                Vec::from_iter(&pairs),
            );
            self.take_live(json!({"id": id, "sender": pairs.get("magpie-sender"), "payload": payload, "user_properties": properties}));
        }
        Ok(None)
    }

    fn take_live(&mut self, message: Value) {
        match (&mut self.held, &mut self.cache.range) {
            (Some(held), _) => held.push(message),
            (None, Some(range)) => range.add_live(message),
            (None, None) => {}
        }
    }

    fn take_notice(&mut self, notice: &Value) {
        let Some(event) = notice["event"].as_str() else {
            return;
        };
        count(format_args!("cache: a notice of {event}"));
        tell(&self.name, format_args!("receives {notice}"));
        match (event, &mut self.members) {
            ("joined" | "left", _) => {
                (self.needs_list, self.needs_watch) = (true, true);
                self.held.get_or_insert_default();
            }
            ("updated", _) => self.needs_list = true,
            ("stale", _) => (self.members, self.needs_watch) = (None, true),
            ("member_joined", Some(members)) => {
                members.insert(text(&notice["user"]), member_of(notice));
            }
            ("member_read", Some(members)) => {
                members.entry(text(&notice["user"])).or_default()["read"] = notice["read"].clone();
            }
            ("member_left", Some(members)) => drop(members.remove(&text(&notice["user"]))),
            _ => {}
        }
    }
}
