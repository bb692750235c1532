//! A plan: the settings, devices and timed steps of one run. A seed generates it; a file stores it, so that it keeps its meaning.
//!
//! Any subset of a plan's steps is a valid plan, which is what makes it shrinkable. So every fault ends by itself.

use std::collections::BTreeMap;

use fastrand::Rng;
use serde::{Deserialize, Serialize};

/// Few topics, so that everything meets. History and the sink cover those below `chat/`.
pub(crate) const TOPICS: [&str; 4] = ["chat/a", "chat/b", "chat/c", "state/x"];
const FILTERS: [&str; 5] = ["chat/a", "chat/b", "chat/c", "chat/+", "state/x"];
pub(crate) const CHATS: &str = "chat/#";
pub(crate) const SHARED: &str = "$share/workers/chat/#";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Plan {
    /// Decides what the plan leaves open: latencies, the order of threads, torn writes.
    pub(crate) seed: u64,
    pub(crate) nodes: usize,
    pub(crate) settings: BTreeMap<String, String>,
    pub(crate) latency_max_ms: u64,
    pub(crate) has_history: bool,
    pub(crate) has_sink: bool,
    pub(crate) devices: Vec<Profile>,
    /// Each with its time in milliseconds after the set-up, ascending.
    pub(crate) steps: Vec<(u64, Step)>,
}

/// How a device connects.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Profile {
    pub(crate) is_v5: bool,
    pub(crate) is_persistent: bool,
    pub(crate) has_will: bool,
    pub(crate) receive_maximum: u16,
    /// It is a member of [`SHARED`], and has no other subscription.
    pub(crate) is_worker: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Step {
    Device(usize, Action),
    Backend(Call),
    /// With its duration in milliseconds.
    Fault(Fault, u64),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Action {
    Publish {
        topic: String,
        qos: u8,
        retain: bool,
        count: u32,
    },
    Subscribe {
        filter: String,
        qos: u8,
    },
    /// Subscribes to `$from/all/TOPIC`.
    Replay {
        topic: String,
        qos: u8,
    },
    Unsubscribe {
        filter: String,
    },
    /// Ends the connection, and connects again after `ms`.
    Leave {
        how: Leave,
        ms: u64,
        clean_start: bool,
    },
    /// Reads and sends nothing.
    Stall {
        ms: u64,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Leave {
    Disconnect,
    Close,
    /// The broker is not told, so the next connection is a takeover.
    Vanish,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Call {
    /// With an idempotency key, and repeated until it succeeds.
    Publish {
        topic: String,
    },
    ReadHistory {
        topic: String,
        limit: u32,
    },
    EraseTopic {
        topic: String,
    },
    FlushErasures,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Fault {
    Stop(usize),
    Kill(usize),
    /// During the node's sync of this number from now on, or at once.
    PowerLoss {
        node: usize,
        in_sync: u32,
    },
    /// A power loss of all nodes.
    Blackout,
    /// Waits until the cluster can do without the node. Other faults then wait until it has replaced it.
    Wipe(usize),
    Freeze(usize),
    StallDisk(usize),
    Isolate(usize),
    Cut(usize, usize),
    CutOneWay(usize, usize),
    WrongClock {
        node: usize,
        ahead_ms: i64,
    },
    Drain(usize),
    FailReceiver,
}

impl Plan {
    /// Each seed uses only some kinds of steps, so that the rare combinations of those are common in it (swarm testing).
    pub(crate) fn generate(seed: u64) -> Self {
        let rng = &mut Rng::with_seed(seed);
        let mut setting =
            |key: &str, values: &[&str]| (key.to_owned(), pick(rng, values).to_owned());
        let settings = [
            setting("partitions", &["1", "2", "3"]),
            setting("cluster.log_retain", &["1s", "1m"]),
            setting("cluster.erase_within", &["10s", "1h"]),
            setting("cluster.share_window", &["2", "256"]),
            setting("session.inflight_max", &["2", "256"]),
        ];
        let workers = pick(rng, &[0, 0, 2]);
        let devices = (0..rng.usize(2..=4) + workers).map(|index| Profile {
            is_v5: rng.u8(..4) > 0,
            is_persistent: index < workers || rng.u8(..4) > 0,
            has_will: rng.bool(),
            receive_maximum: pick(rng, &[1, 2, 100]),
            is_worker: index < workers,
        });
        let mut plan = Self {
            seed,
            devices: devices.collect(),
            nodes: pick(rng, &[3, 3, 3, 4]),
            settings: settings.into(),
            latency_max_ms: pick(rng, &[5, 20, 80]),
            has_history: rng.u8(..4) > 0,
            has_sink: rng.bool(),
            steps: Vec::new(),
        };
        let mut swarm = |kinds| (0..kinds).filter(|_| rng.u8(..5) < 3).collect::<Vec<u8>>();
        let (mut uses, faults) = (swarm(11), swarm(13));
        uses.extend([0, 0, 0, 2]);
        let (mut at, fault_in) = (0, pick(rng, &[8, 15, 30]));
        for _ in 0..rng.usize(80..=160) {
            at += pick(rng, &[0, 0, 5, 20, 100, 300, 1000]);
            let step = match !faults.is_empty() && rng.u8(..fault_in) == 0 {
                true => Some(plan.fault(pick(rng, &faults), rng)),
                false => plan.use_of(pick(rng, &uses), rng),
            };
            plan.steps.extend(step.map(|step| (at, step)));
        }
        plan
    }

    fn use_of(&self, kind: u8, rng: &mut Rng) -> Option<Step> {
        let device = rng.usize(..self.devices.len());
        let subscribes = !self.devices[device].is_worker;
        let (topic, chat) = (pick(rng, &TOPICS).into(), pick(rng, &TOPICS[..3]).into());
        let (filter, qos) = (pick(rng, &FILTERS).into(), pick(rng, &[0, 1, 1, 2, 2]));
        let ms = pick(rng, &[0, 50, 1000, 5000]);
        let call = |call| Some(Step::Backend(call));
        let action = match kind {
            0 | 1 => Action::Publish {
                topic,
                qos,
                retain: kind == 1,
                count: pick(rng, &[1, 1, 3, 10]),
            },
            2 if subscribes => Action::Subscribe { filter, qos },
            3 if subscribes => Action::Unsubscribe { filter },
            4 if subscribes && self.has_history => Action::Replay {
                topic: chat,
                qos: qos.max(1),
            },
            5 => Action::Leave {
                how: pick(rng, &[Leave::Disconnect, Leave::Close, Leave::Vanish]),
                ms,
                clean_start: subscribes && rng.u8(..6) == 0,
            },
            6 => Action::Stall { ms },
            7 => return call(Call::Publish { topic }),
            8 if self.has_history => {
                let limit = pick(rng, &[2, 5, 1000]);
                return call(Call::ReadHistory { topic: chat, limit });
            }
            9 if rng.u8(..3) == 0 => return call(Call::EraseTopic { topic }),
            10 if rng.u8(..3) == 0 => return call(Call::FlushErasures),
            _ => return None,
        };
        Some(Step::Device(device, action))
    }

    fn fault(&self, kind: u8, rng: &mut Rng) -> Step {
        let node = rng.usize(..self.nodes);
        let other = (node + rng.usize(1..self.nodes)) % self.nodes;
        let fault = match kind {
            0 => Fault::Stop(node),
            1 => Fault::Kill(node),
            2 => Fault::PowerLoss {
                node,
                in_sync: rng.u32(..6),
            },
            3 => Fault::Blackout,
            4 => Fault::Wipe(node),
            5 => Fault::Freeze(node),
            6 => Fault::StallDisk(node),
            7 => Fault::Isolate(node),
            8 => Fault::Cut(node, other),
            9 => Fault::CutOneWay(node, other),
            10 => Fault::WrongClock {
                node,
                ahead_ms: pick(rng, &[-60_000, -3000, 3000, 60_000]),
            },
            11 => Fault::Drain(node),
            _ => Fault::FailReceiver,
        };
        // The longest exceeds `cluster.down_after`.
        Step::Fault(fault, pick(rng, &[100, 1000, 3000, 13_000]))
    }
}

fn pick<T: Copy>(rng: &mut Rng, values: &[T]) -> T {
    values[rng.usize(..values.len())]
}
