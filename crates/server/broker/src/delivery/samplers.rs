//! Samples the messages of a topic filter for the operator's topic tree: a count and the latest
//! message of each topic, between two polls.
//!
//! Each message is offered on one node of the cluster: a replicated message on the leader of its
//! partition, after its commit, and a direct message on its publisher's node. Without a sampler,
//! that costs one atomic load. Like a packet trace, a sampler is bounded, counts what it omits, and
//! expires when it is not polled.

use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use foldhash::fast::RandomState;
use magpie_codec::{Message, QoS, TopicFilter};
use magpie_state::{LogMessage, Position};
use parking_lot::{Mutex, RwLock};

/// The most concurrent samplers.
const SAMPLERS_MAX: usize = 8;
/// A sampler expires if it is not polled within this time.
const POLLED_WITHIN: Duration = Duration::from_secs(10);
/// The most topics that a sampler keeps between two polls.
const TOPICS_MAX: usize = 1000;
/// Longer topics are omitted, because truncation would merge different topics.
const TOPIC_BYTES_MAX: usize = 512;
/// Payloads are truncated to this size.
const PAYLOAD_BYTES_MAX: usize = 512;
/// Publishers of different topics rarely wait for the same lock.
const SHARDS: usize = 16;

/// The messages since the previous poll.
#[derive(Debug, Default)]
pub struct Sampled {
    /// The sample of each topic.
    pub topics: Vec<(String, TopicSample)>,
    /// The number of messages whose topics were too many or too long.
    pub omitted: u64,
}

impl Sampled {
    /// Adds a stored message. It was published before the sampling began, so it is not counted.
    pub fn add_retained(&mut self, stored: &LogMessage) {
        let topic = stored.message.topic.as_str();
        if topic.len() > TOPIC_BYTES_MAX {
            self.omitted += 1;
            return;
        }
        let mut sample = TopicSample::default();
        sample.set(&stored.message, stored.qos, true, stored.published_ms);
        sample.position = Some(stored.position);
        self.topics.push((topic.to_owned(), sample));
    }
}

/// The latest message of a topic, and the number of its messages.
#[derive(Debug, Default)]
pub struct TopicSample {
    /// The number of messages since the previous poll.
    pub messages: u64,
    /// When the latest message was accepted, in Unix milliseconds.
    pub published_ms: u64,
    /// Its QoS.
    pub qos: QoS,
    /// Its RETAIN flag.
    pub retain: bool,
    /// The length of its whole payload.
    pub payload_bytes: usize,
    /// The start of its payload. A copy does not keep a large buffer alive.
    pub payload: Vec<u8>,
    /// Its position in the log; `None` for a direct message. This and the next two fields decide
    /// whether an erasure covers it.
    pub position: Option<Position>,
    /// Its verified sender; empty if it has none.
    pub sender: String,
    /// The position of the message that it edits.
    pub edits: Option<u64>,
}

impl TopicSample {
    fn set(&mut self, message: &Message, qos: QoS, retain: bool, published_ms: u64) {
        let start = &message.payload[..message.payload.len().min(PAYLOAD_BYTES_MAX)];
        self.payload.clear();
        self.payload.reserve_exact(start.len());
        self.payload.extend_from_slice(start);
        self.payload_bytes = message.payload.len();
        self.sender.clear();
        self.sender
            .push_str(message.sender.as_deref().unwrap_or_default());
        self.edits = message.edits();
        self.qos = qos;
        self.retain = retain;
        self.published_ms = published_ms;
    }
}

/// All samplers of this node.
#[derive(Debug, Default)]
pub(crate) struct Samplers {
    is_on: AtomicBool,
    samplers: RwLock<HashMap<u64, Sampler>>,
}

#[derive(Debug)]
struct Sampler {
    filter: TopicFilter,
    polled_at: Instant,
    hasher: RandomState,
    shards: [Mutex<Shard>; SHARDS],
    /// The number of topics in all shards.
    topics: AtomicUsize,
}

#[derive(Debug, Default)]
struct Shard {
    topics: HashMap<String, TopicSample, RandomState>,
    omitted: u64,
}

impl Samplers {
    /// Whether anything is sampled.
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Offers a message to all samplers. Call it only if [`is_on`](Self::is_on).
    #[cold]
    pub(crate) fn offer(
        &self,
        message: &Message,
        position: Option<Position>,
        qos: QoS,
        retain: bool,
        published_ms: u64,
    ) {
        for sampler in self.samplers.read().values() {
            if sampler.filter.matches(&message.topic) {
                sampler.count(message.topic.as_str(), |sample| {
                    sample.messages += 1;
                    sample.position = position;
                    sample.set(message, qos, retain, published_ms);
                });
            }
        }
    }

    /// Returns the messages since the previous poll; the first poll starts the sampler. `None`
    /// means that too many samplers are running.
    pub(crate) fn poll(&self, id: u64, filter: &TopicFilter, now: Instant) -> Option<Sampled> {
        self.remove_expired(now);
        let previous = {
            let mut samplers = self.samplers.write();
            if !samplers.contains_key(&id) && samplers.len() >= SAMPLERS_MAX {
                return None;
            }
            self.is_on.store(true, Ordering::Relaxed);
            samplers.insert(id, Sampler::new(filter.clone(), now))
        };
        let mut sampled = Sampled::default();
        for shard in previous.into_iter().flat_map(|it| it.shards) {
            let shard = shard.into_inner();
            sampled.topics.extend(shard.topics);
            sampled.omitted += shard.omitted;
        }
        Some(sampled)
    }

    /// Stops a sampler.
    pub(crate) fn end(&self, id: u64) {
        self.retain(|known, _| known != id);
    }

    /// Stops the samplers that are no longer polled. Call it periodically.
    pub(crate) fn remove_expired(&self, now: Instant) {
        self.retain(|_, it| now.saturating_duration_since(it.polled_at) < POLLED_WITHIN);
    }

    fn retain(&self, keeps: impl Fn(u64, &Sampler) -> bool) {
        let mut samplers = self.samplers.write();
        samplers.retain(|id, sampler| keeps(*id, sampler));
        samplers.shrink_to_fit();
        self.is_on.store(!samplers.is_empty(), Ordering::Relaxed);
    }
}

impl Sampler {
    fn new(filter: TopicFilter, now: Instant) -> Self {
        Self {
            filter,
            polled_at: now,
            hasher: RandomState::default(),
            shards: Default::default(),
            topics: AtomicUsize::new(0),
        }
    }

    /// Updates the sample of a topic, or counts the message as omitted.
    fn count(&self, topic: &str, update: impl FnOnce(&mut TopicSample)) {
        let mut shard = self.shards[self.hasher.hash_one(topic) as usize % SHARDS].lock();
        if let Some(sample) = shard.topics.get_mut(topic) {
            return update(sample);
        }
        if topic.len() <= TOPIC_BYTES_MAX && self.reserve_topic() {
            update(shard.topics.entry(topic.to_owned()).or_default());
        } else {
            shard.omitted += 1;
        }
    }

    fn reserve_topic(&self) -> bool {
        // The counter can pass the limit, but the first check keeps a full sampler from writing it.
        self.topics.load(Ordering::Relaxed) < TOPICS_MAX
            && self.topics.fetch_add(1, Ordering::Relaxed) < TOPICS_MAX
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use magpie_codec::TopicName;

    use super::*;

    const FILTER: &str = "a/#";

    fn poll(samplers: &Samplers, id: u64, now: Instant) -> Option<Sampled> {
        samplers.poll(id, &TopicFilter::from_static(FILTER), now)
    }

    fn publish(samplers: &Samplers, topic: &str, payload: &[u8]) {
        let message = Message::new(TopicName::try_from(topic).unwrap(), payload.to_vec().into());
        samplers.offer(&message, None, QoS::AtMostOnce, false, 1);
    }

    #[test]
    fn a_sampler_is_bounded_and_counts_every_matching_message() {
        let samplers = Samplers::default();
        let now = Instant::now();
        assert!(poll(&samplers, 1, now).unwrap().topics.is_empty());
        publish(&samplers, "b", b"another filter");
        publish(&samplers, &"a/".repeat(TOPIC_BYTES_MAX), b"too long");
        for payload in [&b"first"[..], &[7; 10_000]] {
            for number in 0..TOPICS_MAX + 5 {
                publish(&samplers, &format!("a/{number}"), payload);
            }
        }
        let sampled = poll(&samplers, 1, now).unwrap();
        assert_eq!((sampled.topics.len(), sampled.omitted), (TOPICS_MAX, 11));
        for (_, sample) in sampled.topics {
            assert_eq!((sample.messages, sample.payload_bytes), (2, 10_000));
            assert_eq!(sample.payload, [7; PAYLOAD_BYTES_MAX]);
        }
        publish(&samplers, "a/new", b"");
        let sampled = poll(&samplers, 1, now).unwrap();
        assert_eq!((sampled.topics.len(), sampled.omitted), (1, 0));
    }

    #[test]
    fn samplers_are_few_and_expire() {
        let samplers = Samplers::default();
        let start = Instant::now();
        for id in 0..SAMPLERS_MAX as u64 {
            assert!(poll(&samplers, id, start).is_some());
        }
        assert!(poll(&samplers, 99, start).is_none());
        samplers.end(0);
        assert!(poll(&samplers, 99, start + POLLED_WITHIN / 2).is_some());
        samplers.remove_expired(start + POLLED_WITHIN);
        assert_eq!(Vec::from_iter(samplers.samplers.read().keys()), [&99]);
        samplers.remove_expired(start + POLLED_WITHIN * 2);
        assert!(!samplers.is_on());
    }
}
