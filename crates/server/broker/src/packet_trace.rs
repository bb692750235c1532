//! Packet traces: records the packets of one client or user, or of some topics, for an operator who polls for them.
//!
//! Without an active trace, a packet costs one atomic load. A trace never slows a client down: its buffer is bounded, it counts the events that it
//! drops, and it expires when it is not polled. Concurrent traces see the same packets. This is unrelated to the log and its `tracing` spans.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use magpie_cluster::Clock;
use magpie_codec::{
    Ack, Connect, Message, Packet, PacketId, QoS, ReasonCode, TopicFilter, TopicName,
};
use magpie_session::{CloseCause, Eviction};
use magpie_state::ClientId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::handle::Handle;

/// The most concurrent traces.
const TRACES_MAX: usize = 8;
/// A trace expires if it is not polled within this time.
const POLLED_WITHIN: Duration = Duration::from_secs(10);
/// The most events that a trace buffers between polls.
const EVENTS_MAX: usize = 5000;
/// The most bytes that a trace buffers between polls.
const BYTES_MAX: usize = 2 << 20;
/// Payloads are truncated to this size.
const PAYLOAD_BYTES_MAX: usize = 1024;
/// The most open packet ids, and the most connections, that a trace remembers in order to match later packets.
const KNOWN_MAX: usize = 10_000;

/// Selects the packets to trace. All given conditions must match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TraceWanted {
    /// One client.
    pub client: Option<ClientId>,
    /// All clients of one user.
    pub user: Option<String>,
    /// Topics that the filter matches.
    pub topic: Option<TopicFilter>,
    /// Whether events show payloads too.
    pub payload: bool,
}

impl TraceWanted {
    fn names(&self, client: &str, user: Option<&str>) -> bool {
        self.client.as_ref().is_none_or(|it| *it.0 == *client)
            && self.user.as_deref().is_none_or(|it| user == Some(it))
    }
}

/// The events since the previous poll.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Traced {
    /// The events, oldest first.
    pub events: Vec<TraceEvent>,
    /// The number of events dropped because the buffer was full.
    pub left_out: u64,
    /// The time of this poll, in Unix milliseconds. Later polls return no older event.
    pub upto_ms: u64,
}

/// One event of a client. Fields that do not apply are omitted.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TraceEvent {
    /// The time in Unix milliseconds.
    pub at_ms: u64,
    /// The Client Identifier, if it is known.
    pub client: String,
    /// `received`: a packet from the client. `sent`: a packet to it. `refused`: a request was denied. `closed`: its connection ended.
    /// `discarded`: its Clean Start dropped queued messages.
    pub event: String,
    /// The packet's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub packet: Option<String>,
    /// The Topic Name of a message, or the topic of a refused request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    /// The Topic Filters of a SUBSCRIBE or UNSUBSCRIBE.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<String>,
    /// The QoS of a PUBLISH.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub qos: Option<u8>,
    /// RETAIN is set.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub retain: bool,
    /// DUP is set.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dup: bool,
    /// Packet Identifier.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub packet_id: Option<u16>,
    /// The MQTT 5 reason codes, as numbers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<u8>,
    /// Length of the payload.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<usize>,
    /// The start of the payload, if requested. Invalid UTF-8 is replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<String>,
    /// A human-readable reason.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    /// The client's address, with CONNECT and refusals.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remote: Option<String>,
}

/// The sender of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum From {
    Client,
    Broker,
}

/// The flags and packet id of a PUBLISH.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Head {
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    pub(crate) dup: bool,
    pub(crate) packet_id: Option<PacketId>,
}

/// All traces of this node.
#[derive(Debug, Default)]
pub(crate) struct Traces {
    clock: Clock,
    is_on: AtomicBool,
    traces: Mutex<HashMap<u64, Trace>>,
}

#[derive(Debug)]
struct Trace {
    wanted: TraceWanted,
    asked: Instant,
    events: Vec<TraceEvent>,
    bytes: usize,
    left_out: u64,
    /// Connections whose CONNECT named the client or user.
    connections: HashSet<u64>,
    /// Traced packets that await an acknowledgement: connection number, sender and packet id.
    open: HashSet<(u64, From, u16)>,
}

/// The subject by which an event is matched against a trace's topic filter.
enum About<'a> {
    Topic(&'a TopicName),
    Filters(Vec<&'a TopicFilter>),
    /// An acknowledgement of a packet from this sender. The flag marks the last one of the exchange.
    Answer(From, PacketId, bool),
    /// The event concerns the client and no topic.
    Client,
}

impl Traces {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            clock,
            ..Self::default()
        }
    }

    /// Whether anything is traced.
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Returns the events since the previous poll; the first poll starts the trace. `None` means that too many traces are running.
    pub(crate) fn follow(&self, id: u64, wanted: &TraceWanted) -> Option<Traced> {
        let mut traces = self.traces.lock();
        remove_expired(&mut traces);
        if !traces.contains_key(&id) && traces.len() >= TRACES_MAX {
            return None;
        }
        let trace = traces.entry(id).or_insert_with(|| Trace {
            wanted: wanted.clone(),
            asked: Instant::now(),
            events: Vec::new(),
            bytes: 0,
            left_out: 0,
            connections: HashSet::new(),
            open: HashSet::new(),
        });
        trace.asked = Instant::now();
        trace.bytes = 0;
        self.is_on.store(true, Ordering::Relaxed);
        Some(Traced {
            events: std::mem::take(&mut trace.events),
            left_out: std::mem::take(&mut trace.left_out),
            upto_ms: self.clock.now_ms(),
        })
    }

    /// Stops a trace.
    pub(crate) fn end(&self, id: u64) {
        let mut traces = self.traces.lock();
        traces.remove(&id);
        self.is_on.store(!traces.is_empty(), Ordering::Relaxed);
    }

    /// Removes expired traces. Call it periodically.
    pub(crate) fn tidy(&self) {
        if self.is_on() {
            let mut traces = self.traces.lock();
            remove_expired(&mut traces);
            self.is_on.store(!traces.is_empty(), Ordering::Relaxed);
        }
    }

    /// Whether a trace may want this client's packet, for `topic` if one is given. Most packets match no trace, and cost only this check.
    fn watches(&self, handle: &Handle, topic: Option<&TopicName>) -> bool {
        self.traces.lock().values().any(|trace| {
            let wanted = &trace.wanted;
            trace.is_of(handle)
                && (topic.zip(wanted.topic.as_ref())).is_none_or(|(topic, it)| it.matches(topic))
        })
    }

    /// Records a packet other than PUBLISH. Like the other recording methods, call it only if [`is_on`](Self::is_on).
    pub(crate) fn packet(&self, handle: &Handle, from: From, packet: &Packet) {
        if !matches!(packet, Packet::Connect(_)) && !self.watches(handle, None) {
            return;
        }
        let ack = |ack: &Ack, of: From, is_last: bool| {
            let is_last = is_last || ack.reason.is_error();
            let event = TraceEvent {
                packet_id: Some(ack.packet_id.number()),
                reasons: vec![ack.reason as u8],
                ..TraceEvent::default()
            };
            (event, About::Answer(of, ack.packet_id, is_last))
        };
        let other = match from {
            From::Client => From::Broker,
            From::Broker => From::Client,
        };
        let asked = |id: PacketId, filters: Vec<&TopicFilter>| TraceEvent {
            packet_id: Some(id.number()),
            filters: filters.iter().map(|it| it.to_string()).collect(),
            ..TraceEvent::default()
        };
        let answered = |id: PacketId, reasons: &[ReasonCode]| {
            let event = TraceEvent {
                packet_id: Some(id.number()),
                reasons: reasons.iter().map(|reason| *reason as u8).collect(),
                ..TraceEvent::default()
            };
            (event, About::Answer(From::Client, id, true))
        };
        let reason = |reason: ReasonCode| TraceEvent {
            reasons: vec![reason as u8],
            ..TraceEvent::default()
        };
        let (name, (event, about)) = match packet {
            Packet::Connect(connect) => return self.connect(handle, connect),
            Packet::ConnAck(it) => ("CONNACK", (reason(it.reason), About::Client)),
            Packet::PubAck(it) => ("PUBACK", ack(it, other, true)),
            Packet::PubRec(it) => ("PUBREC", ack(it, other, false)),
            Packet::PubRel(it) => ("PUBREL", ack(it, from, false)),
            Packet::PubComp(it) => ("PUBCOMP", ack(it, other, true)),
            Packet::Subscribe(it) => {
                let filters: Vec<_> = it.filters.iter().map(|(filter, _)| filter).collect();
                let event = asked(it.packet_id, filters.clone());
                ("SUBSCRIBE", (event, About::Filters(filters)))
            }
            Packet::Unsubscribe(it) => {
                let filters: Vec<_> = it.filters.iter().collect();
                let event = asked(it.packet_id, filters.clone());
                ("UNSUBSCRIBE", (event, About::Filters(filters)))
            }
            Packet::SubAck(it) => ("SUBACK", answered(it.packet_id, &it.reasons)),
            Packet::UnsubAck(it) => ("UNSUBACK", answered(it.packet_id, &it.reasons)),
            Packet::Disconnect(it) => ("DISCONNECT", (reason(it.reason), About::Client)),
            // A PUBLISH is recorded by `message`, once its topic is resolved. The others carry nothing of interest.
            Packet::Publish(_) | Packet::PingReq | Packet::PingResp | Packet::Auth(_) => return,
        };
        let event = TraceEvent {
            packet: Some(name.to_owned()),
            ..event
        };
        self.record(handle, from, event, &about, None);
    }

    /// Records a PUBLISH.
    pub(crate) fn message(&self, handle: &Handle, from: From, head: Head, message: &Message) {
        if !self.watches(handle, Some(&message.topic)) {
            return;
        }
        let event = TraceEvent {
            packet: Some(String::from("PUBLISH")),
            topic: Some(message.topic.to_string()),
            qos: Some(head.qos as u8),
            retain: head.retain,
            dup: head.dup,
            packet_id: head.packet_id.map(PacketId::number),
            bytes: Some(message.payload.len()),
            ..TraceEvent::default()
        };
        let about = About::Topic(&message.topic);
        let payload = (!has_membership_texts(message)).then_some(&message.payload[..]);
        self.record(handle, from, event, &about, payload);
    }

    /// Records a refusal and its reason.
    pub(crate) fn refused(
        &self,
        client: &str,
        user: Option<&str>,
        remote: SocketAddr,
        why: &str,
        topic: Option<&str>,
    ) {
        let event = TraceEvent {
            at_ms: self.clock.now_ms(),
            client: client.to_owned(),
            event: String::from("refused"),
            topic: topic.map(str::to_owned),
            why: Some(why.to_owned()),
            remote: Some(remote.to_string()),
            ..TraceEvent::default()
        };
        let of = topic.and_then(|topic| TopicFilter::try_from(topic).ok());
        for trace in self.traces.lock().values_mut() {
            let wanted = &trace.wanted;
            let is_topic = wanted
                .topic
                .as_ref()
                .is_none_or(|it| of.as_ref().is_some_and(|of| it.overlaps(of)));
            if wanted.names(client, user) && is_topic {
                trace.push(event.clone(), None);
            }
        }
    }

    /// Records that the connection's Clean Start has discarded a queue.
    pub(crate) fn discarded(&self, handle: &Handle, why: String) {
        let event = TraceEvent {
            event: String::from("discarded"),
            why: Some(why),
            ..TraceEvent::default()
        };
        self.record(handle, From::Broker, event, &About::Client, None);
    }

    /// Records a closed connection.
    pub(crate) fn closed(&self, handle: &Handle, cause: CloseCause) {
        let why = match cause {
            CloseCause::ByClient(_) => "by the client",
            CloseCause::Lost => "the connection was lost",
            CloseCause::ConnectTimeout => "timed out waiting for CONNECT",
            CloseCause::KeepAliveTimeout => "Keep Alive timeout",
            CloseCause::Refused(_) => "refused",
            CloseCause::Violation { what, .. } => what,
            CloseCause::Unanswered => "the cluster did not answer in time",
            CloseCause::PublishRefused(_) => "a message was refused",
            CloseCause::Evicted(eviction) => evicted(eviction),
        };
        let event = TraceEvent {
            event: String::from("closed"),
            why: Some(why.to_owned()),
            ..TraceEvent::default()
        };
        self.record(handle, From::Broker, event, &About::Client, None);
        for trace in self.traces.lock().values_mut() {
            trace.connections.remove(&handle.number);
            trace.open.retain(|(number, ..)| *number != handle.number);
        }
    }

    fn connect(&self, handle: &Handle, connect: &Connect) {
        for trace in self.traces.lock().values_mut() {
            if !trace.is_of(handle)
                && trace
                    .wanted
                    .names(&connect.client_id, connect.username.as_deref())
                && trace.connections.len() < KNOWN_MAX
            {
                trace.connections.insert(handle.number);
            }
        }
        let event = TraceEvent {
            client: connect.client_id.to_string(),
            packet: Some(String::from("CONNECT")),
            remote: Some(handle.peer.remote.to_string()),
            ..TraceEvent::default()
        };
        self.record(handle, From::Client, event, &About::Client, None);
    }

    fn record(
        &self,
        handle: &Handle,
        from: From,
        mut event: TraceEvent,
        about: &About<'_>,
        payload: Option<&[u8]>,
    ) {
        event.at_ms = self.clock.now_ms();
        if event.event.is_empty() {
            let name = match from {
                From::Client => "received",
                From::Broker => "sent",
            };
            name.clone_into(&mut event.event);
        }
        if let Some(client) = handle.client() {
            event.client = client.to_string();
        }
        for trace in self.traces.lock().values_mut() {
            if trace.concerns(handle, from, event.packet_id, about) {
                trace.push(event.clone(), payload);
            }
        }
    }
}

impl Trace {
    /// Whether the trace covers this connection's client.
    fn is_of(&self, handle: &Handle) -> bool {
        let is_named = || self.connections.contains(&handle.number);
        let is_client = |client| handle.client() == Some(client) || is_named();
        // A token or certificate may name another user than the CONNECT did.
        let is_user = |user| match handle.identity() {
            Some(identity) => identity.subject.username.as_deref() == Some(user),
            None => is_named(),
        };
        self.wanted.client.as_ref().is_none_or(is_client)
            && self.wanted.user.as_deref().is_none_or(is_user)
    }

    fn concerns(
        &mut self,
        handle: &Handle,
        from: From,
        packet_id: Option<u16>,
        about: &About<'_>,
    ) -> bool {
        let number = handle.number;
        if !self.is_of(handle) {
            return false;
        }
        let Some(topic) = &self.wanted.topic else {
            return true;
        };
        let is_begun = match about {
            About::Topic(name) => topic.matches(name),
            About::Filters(filters) => filters.iter().any(|filter| topic.overlaps(filter)),
            About::Answer(of, id, is_last) => {
                let known = (number, *of, id.number());
                return match is_last {
                    true => self.open.remove(&known),
                    false => self.open.contains(&known),
                };
            }
            About::Client => return false,
        };
        if let Some(id) = packet_id.filter(|_| is_begun && self.open.len() < KNOWN_MAX) {
            self.open.insert((number, from, id));
        }
        is_begun
    }

    fn push(&mut self, mut event: TraceEvent, payload: Option<&[u8]>) {
        if let Some(payload) = payload.filter(|_| self.wanted.payload) {
            let beginning = &payload[..payload.len().min(PAYLOAD_BYTES_MAX)];
            event.payload = Some(String::from_utf8_lossy(beginning).into_owned());
        }
        let texts = [&event.topic, &event.payload].into_iter().flatten();
        let texts = texts.chain(&event.filters).chain([&event.client]);
        let bytes = size_of::<TraceEvent>() + texts.map(String::len).sum::<usize>();
        if self.events.len() >= EVENTS_MAX || self.bytes + bytes > BYTES_MAX {
            self.left_out += 1;
            return;
        }
        self.bytes += bytes;
        self.events.push(event);
    }
}

fn remove_expired(traces: &mut HashMap<u64, Trace>) {
    traces.retain(|_, trace| trace.asked.elapsed() < POLLED_WITHIN);
}

const fn evicted(eviction: Eviction) -> &'static str {
    match eviction {
        Eviction::TakenOver => "taken over by a newer connection with the same client id",
        Eviction::ShuttingDown => "the node is shutting down, draining or rebalancing",
        Eviction::Kicked => "by an operator",
        Eviction::Banned => "the client is banned",
        Eviction::QuotaExceeded => "too many messages are queued for the client",
        Eviction::Busy => "the node has no quorum or is overloaded",
        Eviction::MemoryShort => "the node is short of memory",
        Eviction::RateTooHigh => "the client exceeded its rate limit",
        Eviction::NotAuthorized => "the client is no longer authorized",
        Eviction::CertificateRevoked => "the client certificate is revoked",
        Eviction::CaRemoved => "the CA of the client certificate is no longer trusted",
        Eviction::TokenRevoked => "the token is revoked",
    }
}

/// Whether a request to `$chats/`, or its answer, has the field `data` or `private`.
fn has_membership_texts(message: &Message) -> bool {
    let has = |field: &str| {
        let mut windows = message.payload.windows(field.len());
        windows.any(|it| it == field.as_bytes())
    };
    magpie_session::chat_topic(message.topic.as_str()).is_some()
        && (has("\"data\"") || has("\"private\""))
}

#[cfg(test)]
mod tests;
