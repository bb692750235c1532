//! A plan: the settings, devices and timed steps of one run. A seed generates it; a file stores it, so that it keeps its meaning.
//!
//! Any subset of a plan's steps is a valid plan, which is what makes it shrinkable. So every fault ends by itself.

mod faults;
mod generate;
mod growth;
mod healing;
mod switches;

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) use faults::{Effect, Fault, Filter, Side, Slowness, Sources};
pub(crate) use growth::Growth;
pub(crate) use healing::{Event, Mishap, Stage, Victims};
pub(crate) use switches::Switches;

/// Open to all devices, unless a rule or a token denies them.
pub(crate) const OPEN_CHATS: [&str; 2] = ["chat/a", "chat/b"];
/// Each topic with the filter of its memberships. Only members may use them.
pub(crate) const GROUPS: [(&str, &str); 2] = [("chat/g/a", "chat/g/a"), ("chat/g/b", "chat/g/b/#")];
/// The group whose membership has no wildcard, and so a read marker.
pub(crate) const CHAT: &str = GROUPS[0].0;
/// Without history, sink and push events.
pub(crate) const STATE: &str = "state/x";
/// In the direct class.
pub(crate) const LIVE: &str = "live/x";
/// In the direct class too, for observers. No wildcard of a device matches it.
pub(crate) const DIRECT: &str = "$direct";
pub(crate) const WILLS: &str = "state/wills";
/// The first level of the topics with which a [`Slowness`] is observed.
pub(crate) const CANARIES: &str = "canary";
/// The filter of the history rule, the sink, push events and the share group.
pub(crate) const CHATS: &str = "chat/#";
pub(crate) const IMPORTED: &str = "old/chat";
pub(crate) const USERS: usize = 2;
/// A user without devices and memberships, in whose name a backend edits and deletes.
pub(crate) const MODERATOR: usize = 99;
/// The edit window of the history rule, in a plan that [has edits](Plan::has_edits).
pub(crate) const EDIT_WITHIN_S: u32 = 12;
/// The delay of the scheduled messages that are due after the end of any run.
pub(crate) const FAR_DELAY_S: u32 = 7200;
/// A plan with this setting removes expired and erased messages from the disks soon, without a flush.
pub(crate) const EXPIRE_WITHIN: &str = "history.expire_within";
/// A plan with this setting may lose queued messages, if their session counts them.
pub(crate) const QUEUE_LIMIT: &str = "cluster.session_bytes_max";
/// A plan with this setting has links that are too long for the default, which is half as much.
pub(crate) const PAUSE_MAX: (&str, &str) = ("cluster.pause_max", "1s");
/// The setting for [`Fault::Fleet`].
pub(crate) const CERTIFICATE_IDS: &str = "auth.certificate_client_id";
/// With this setting, a sensor sometimes overflows the buffer of stored QoS 0 messages.
pub(crate) const SMALL_QOS0_BUFFER: (&str, &str) = ("cluster.qos0_buffer_bytes", "4KiB");

/// A plan with this setting, in whole seconds, ends with a check of the placement.
pub(crate) const REBUILD_AFTER: &str = "cluster.rebuild_after";
pub(crate) const FACTOR: &str = "replication_factor";

/// The settings for [`Fault::Greed`]. The plan's devices need less than a third of each limit.
pub(crate) const SMALL_LIMITS: [(&str, &str); 6] = [
    ("partitions", "1"),
    ("cluster.delayed", "true"),
    ("cluster.delayed_max", "120"),
    ("cluster.keys_max", "120"),
    ("cluster.retained_max", "32"),
    ("cluster.sessions_max", "32"),
];
/// With this setting, an outage in [`Fault::Healing`] includes a flood of messages. That needs a
/// plan without devices.
pub(crate) const HOLD: &str = "cluster.message_hold_bytes";
/// The value of [`HOLD`], also in a plan with [`Fault::Hoard`]. The devices queue far less.
pub(crate) const HOLD_BYTES: usize = 2 << 20;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Plan {
    /// The [counts](crate::story::count) that a run must reach, each with its minimum.
    #[serde(default)]
    pub(crate) reaches: BTreeMap<String, NonZeroU64>,
    /// Decides what the plan leaves open: latencies, the order of threads, torn writes.
    pub(crate) seed: u64,
    /// The nodes that form the cluster. There is one more machine.
    pub(crate) nodes: usize,
    /// The zone of each machine; empty if they have none.
    #[serde(default)]
    pub(crate) zones: Vec<usize>,
    /// Whether the last machine is a standby. `generate/standby.rs` lists the faults that may then occur.
    #[serde(default)]
    pub(crate) has_standby: bool,
    /// Whether the nodes have a small limit of memory, and measure what the steps tell them.
    #[serde(default)]
    pub(crate) has_memory_limit: bool,
    pub(crate) settings: BTreeMap<String, String>,
    /// The groups of [sizes](magpie_failpoint::Size) that are tiny.
    pub(crate) tiny: Vec<String>,
    pub(crate) latency_max_ms: u64,
    /// The time that each machine adds to the latency of its links to other nodes; 0 for those that are not listed.
    #[serde(default)]
    pub(crate) distances_ms: Vec<u64>,
    /// A machine whose clock is wrong from start to end, with the milliseconds that it is ahead.
    #[serde(default)]
    pub(crate) wrong_clock: Option<(usize, i64)>,
    pub(crate) sync_max_ms: u64,
    /// Whether the file systems can reserve space.
    pub(crate) has_fallocate: bool,
    /// The bytes that follow the mark of each payload.
    pub(crate) padding: usize,
    /// Whether devices have users and tokens, and the cluster has ACL rules.
    pub(crate) has_access: bool,
    /// Whether the steps use history.
    pub(crate) has_history: bool,
    /// Whether the history rule enables edits. It is then never removed.
    #[serde(default)]
    pub(crate) has_edits: bool,
    /// Whether its flag turns chats on, in place of `cluster.chats`. It needs [edits](Self::has_edits).
    #[serde(default)]
    pub(crate) flags_chats: bool,
    /// Whether it announces erasures.
    #[serde(default)]
    pub(crate) announces_erasures: bool,
    /// Whether each user has a further device, which keeps a copy of [`CHAT`]. Members then have receipts at QoS 1.
    #[serde(default)]
    pub(crate) has_caches: bool,
    /// Whether those devices stay connected for as long as they can.
    #[serde(default)]
    pub(crate) has_lasting_watches: bool,
    /// Whether those devices and the backend write the texts of their memberships.
    #[serde(default)]
    pub(crate) has_texts: bool,
    /// Whether most backups are taken by partition.
    #[serde(default)]
    pub(crate) has_backup_parts: bool,
    /// Whether the cluster begins as the restore of an import, which has the chat [`IMPORTED`].
    #[serde(default)]
    pub(crate) is_imported: bool,
    /// Whether sensors publish at QoS 0 beside the steps, to a rule and a sink with `qos0`.
    #[serde(default)]
    pub(crate) has_sensors: bool,
    /// The rounds of switches that are checked before the devices connect.
    #[serde(default)]
    pub(crate) switches: Vec<Switches>,
    /// Whether a client then subscribes to retained values that keep changing.
    #[serde(default)]
    pub(crate) checks_last_state: bool,
    /// The history rule at the start.
    pub(crate) rule: Option<Rule>,
    pub(crate) sink: Option<Sink>,
    /// If set, the sink is a bridge and not a webhook.
    pub(crate) bridge: Option<Bridge>,
    #[serde(default)]
    pub(crate) bridge_outage: Outage,
    /// The sink's limit of messages a second.
    #[serde(default)]
    pub(crate) sink_rate: Option<u32>,
    pub(crate) share_group: ShareGroup,
    pub(crate) devices: Vec<Profile>,
    /// If set, all is deleted at the end, and after this many seconds nothing may be left.
    pub(crate) empty_within_s: Option<u64>,
    /// If set, the run measures costs, and has no steps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) growth: Option<Growth>,
    /// Each with its time in milliseconds after the set-up, ascending.
    pub(crate) steps: Vec<(u64, Step)>,
}

/// The limits of the history rule.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Rule {
    Ample,
    ShortPeriod,
    SmallBudget,
}

impl Rule {
    pub(crate) const SHORT_PERIOD_S: u32 = 3;
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Sink {
    Accepting,
    /// Its receiver rejects some messages, which become dead letters.
    Rejecting,
}

/// The behaviour of a bridge's broker during [`Fault::FailReceiver`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) enum Outage {
    /// It answers that the bridge is not authorized.
    #[default]
    Refuses,
    /// It closes the connection on each message.
    Closes,
    /// It allows one connection, so that each new one displaces the others.
    LimitsSessions,
}

/// The broker that a bridge publishes to.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Bridge {
    /// It refuses MQTT 5, and can refuse a message only by closing the connection.
    V3,
    /// It may refuse a message and accept the next.
    V5,
    /// It accepts nothing after a refusal, like a MagpieMQ cluster.
    Cluster,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum ShareGroup {
    AtLeastOnce,
    ExactlyOnce,
    Ordered,
}

/// How a device connects.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Profile {
    pub(crate) role: Role,
    pub(crate) is_v5: bool,
    /// Whether it connects as the bridge of another cluster does, and reconnects after a refusal.
    #[serde(default)]
    pub(crate) is_bridge: bool,
    /// Whether it asks for a notice at the end of each replay.
    #[serde(default)]
    pub(crate) wants_live: bool,
    /// The Session Expiry Interval. In MQTT 3, it is either 0 or [`Profile::LASTING_S`].
    pub(crate) expiry_s: u32,
    /// The Will Delay Interval, if it has a will. It then also publishes to [`WILLS`] after each CONNACK.
    pub(crate) will_delay_s: Option<u32>,
    pub(crate) receive_maximum: u16,
    /// How long it takes for each message that it receives.
    pub(crate) busy_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Role {
    /// With its user, which it names only if the plan [has access](Plan::has_access).
    Phone(usize),
    /// A superuser in the share group, without another subscription.
    Worker,
    /// A superuser that only subscribes.
    Observer,
}

impl Profile {
    /// Longer than any run.
    pub(crate) const LASTING_S: u32 = 86_400;
    pub(crate) const OBSERVER: Self = Self {
        role: Role::Observer,
        is_v5: true,
        is_bridge: false,
        wants_live: false,
        expiry_s: Self::LASTING_S,
        will_delay_s: None,
        receive_maximum: 100,
        busy_ms: 0,
    };
}

impl Plan {
    pub(crate) fn distance_ms(&self, machine: usize) -> u64 {
        self.distances_ms.get(machine).copied().unwrap_or(0)
    }

    /// The time that the distances add to the longest round trip between nodes.
    pub(crate) fn round_trip_ms(&self) -> u64 {
        let mut distances = self.distances_ms.clone();
        distances.sort_unstable();
        2 * distances.iter().rev().take(2).sum::<u64>()
    }

    /// The time that the links add to an observer's connects, subscription, join, message and removal.
    pub(crate) fn observation_ms(&self) -> u64 {
        30 * self.round_trip_ms()
    }

    /// The replication factor at the start.
    pub(crate) fn factor(&self) -> usize {
        let factor = self.settings.get(FACTOR);
        factor.map_or(3, |it| it.parse().expect("a number"))
    }

    /// `None` if no replica is rebuilt within a run.
    pub(crate) fn rebuild_after(&self) -> Option<Duration> {
        let seconds = self.settings.get(REBUILD_AFTER)?.trim_end_matches('s');
        let time = Duration::from_secs(seconds.parse().expect("whole seconds"));
        (!time.is_zero()).then_some(time)
    }

    pub(crate) fn has_chats(&self) -> bool {
        self.flags_chats || self.settings.contains_key("cluster.chats")
    }

    /// Whether the nodes have a listener with client certificates.
    pub(crate) fn has_certificates(&self) -> bool {
        self.settings.contains_key(CERTIFICATE_IDS)
    }

    pub(crate) fn pushes_to_members(&self, topic: &str) -> bool {
        self.settings
            .get("cluster.member_push_filters")
            .is_some_and(|it| it == topic)
    }

    /// Whether a message is published when its check fails.
    pub(crate) fn checks_fail_open(&self) -> bool {
        self.settings
            .get("publish_check.on_failure")
            .is_some_and(|it| it == "allow")
    }

    /// Observers follow the plan's own devices.
    pub(crate) fn profile(&self, device: usize) -> &Profile {
        self.devices.get(device).unwrap_or(&Profile::OBSERVER)
    }

    /// The observer that subscribes to everything from the start.
    pub(crate) const fn auditor(&self) -> usize {
        self.devices.len()
    }

    /// The user whose permissions apply to a device.
    pub(crate) fn user(&self, device: usize) -> Option<usize> {
        match self.profile(device).role {
            Role::Phone(user) if self.has_access => Some(user),
            _ => None,
        }
    }

    /// The most unacknowledged deliveries to a device.
    pub(crate) fn window(&self, device: usize) -> usize {
        let (profile, limit) = (self.profile(device), &self.settings["session.inflight_max"]);
        let own = profile.is_v5.then_some(profile.receive_maximum.into());
        own.unwrap_or(usize::MAX)
            .min(limit.parse().expect("a number"))
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Step {
    Device(usize, Action),
    Backend(Call),
    Change(Change),
    /// With its duration in milliseconds.
    Fault(Fault, u64),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Action {
    Publish {
        topic: String,
        qos: u8,
        retain: bool,
        /// The Message Expiry Interval. Only in MQTT 5.
        expiry_s: Option<u32>,
        count: u32,
    },
    Subscribe {
        filter: String,
        qos: u8,
    },
    /// Sends a SUBSCRIBE for each filter, without waiting for the answers in between.
    SubscribeEach {
        filters: Vec<String>,
        qos: u8,
    },
    /// Only in MQTT 5. With the QoS.
    Amend(Amend, u8),
    Schedule {
        topic: String,
        qos: u8,
        delay_s: u32,
    },
    JoinShareGroup,
    /// Subscribes to `$from/START/FILTER`. It starts this many messages before the topic's newest, or with `all`.
    Replay {
        filter: String,
        qos: u8,
        back: Option<usize>,
    },
    Unsubscribe {
        filter: String,
    },
    /// Publishes to `$history/TOPIC`.
    ReadPage {
        topic: String,
    },
    /// Changes its user's marker in [`CHAT`].
    Mark(Mark),
    /// Publishes to `$chats/`.
    ListChats,
    /// By AUTH in MQTT 5; otherwise the next CONNECT has the new token.
    RenewToken {
        denies: Option<(String, Right)>,
    },
    /// Ends the connection, and connects again after `ms`, or else when all faults have ended.
    Leave {
        how: Leave,
        ms: Option<u64>,
        clean_start: bool,
    },
    /// Reads and sends nothing.
    Stall {
        ms: u64,
    },
}

/// An edit or a delete.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Amend {
    pub(crate) topic: String,
    /// The original is this many messages before the topic's newest.
    pub(crate) back: usize,
    /// If set, only this user's messages count, and no edits or deletes.
    pub(crate) of_user: Option<usize>,
    pub(crate) deletes: bool,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Mark {
    /// Up to the message that is this many before the newest.
    Read(usize),
    Muted(bool),
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Leave {
    Disconnect,
    Close,
    /// The broker is not told, so the next connection is a takeover.
    Vanish,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Right {
    Publish,
    Subscribe,
    History,
    /// History from before a user joined a group.
    EarlierHistory,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Call {
    /// With an idempotency key, and repeated until it succeeds.
    Publish {
        topic: String,
    },
    /// As `Publish`.
    Amend(Amend),
    /// As `Amend`, with the [`MODERATOR`] as the sender.
    Moderate(Amend),
    EraseModerator,
    /// Keeps the devices with a cache offline for this many seconds.
    PauseCaches(u64),
    /// As `Publish`.
    Schedule {
        topic: String,
        delay_s: u32,
    },
    /// Cancels the message that was scheduled last.
    Cancel,
    /// Deletes it by the id of its acknowledgement.
    DeleteScheduled,
    /// Forwards from this many messages before the topic's newest, or else backwards.
    ReadHistory {
        topic: String,
        limit: u32,
        back: Option<usize>,
    },
    /// Reads from the `upto` of the topic's last whole read.
    Resume {
        topic: String,
    },
    Dump {
        of: Dumped,
        limit: u32,
    },
    /// With the user.
    Mark(usize, Mark),
    EraseTopic {
        topic: String,
    },
    EraseMessage {
        topic: String,
        back: usize,
    },
    FlushErasures,
    /// Polls this node for the ACL rules until it lists them, for a few seconds. Only in stored plans.
    AwaitRules(usize),
}

/// The subject of a dump.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Dumped {
    All,
    Topic(String),
    User(usize),
}

/// These run one at a time, and are repeated until they succeed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Change {
    /// Sets several cluster-wide settings to the values of this number; 0 unsets them.
    Configure(u64),
    /// Adds an ACL rule that denies this, or removes it if it exists.
    ToggleDeny {
        user: usize,
        topic: String,
        right: Right,
    },
    /// Replaces the ACL several times. It needs [access](Plan::has_access), and a plan in which
    /// no other step changes the ACL.
    ApplyConfigurations,
    /// `lacks` are the rights that the membership does not give.
    Join {
        user: usize,
        group: usize,
        qos: u8,
        lacks: Vec<Right>,
    },
    Leave {
        user: usize,
        group: usize,
    },
    SetRule(Option<Rule>),
    EraseUser(usize),
    /// Revokes the tokens of a user that has this number and no device.
    LogOut(u64),
}
