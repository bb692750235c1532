//! The section `[cluster]`: timing, retention and cluster-wide limits. The doc comment of each field is its description in the reference.

use std::time::Duration;

use bytesize::ByteSize;
use magpie_cluster::{Config, ConfigError, RetentionRule, Timing};
use serde::{Deserialize, Serialize};

/// These settings must be the same on every node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct ClusterSettings {
    /// The longest stall of a disk, the network or a machine that does not count as a failure, up to a minute. Set it to at least ten times the usual
    /// p99.9 of fdatasync on the data directory. The next four settings are derived from it, so on slow machines you need to set only this one.
    #[serde(with = "humantime_serde")]
    pub(crate) pause_max: Duration,
    /// Interval between the heartbeats of a Raft leader.
    #[serde(with = "humantime_serde")]
    pub(crate) heartbeat: Option<Duration>,
    /// Raft election timeout. An unresponsive leader is replaced after three to four times this. If it is set, `quorum_lost_after` and `down_after`
    /// are derived from it.
    #[serde(with = "humantime_serde")]
    pub(crate) election_timeout: Option<Duration>,
    /// After this time without a quorum, the node fails its readiness check, so that the load balancer moves its clients. A node
    /// that reaches a majority of the nodes waits twice as long, which covers an election.
    #[serde(with = "humantime_serde")]
    pub(crate) quorum_lost_after: Option<Duration>,
    /// A node that is unresponsive for this time is declared down, and its clients count as disconnected. The node closes their connections itself
    /// after half of this time.
    #[serde(with = "humantime_serde")]
    pub(crate) down_after: Option<Duration>,
    /// How long a reconnecting client's CONNACK waits for each node to deliver the will of its earlier connection, so that its next QoS 0 messages
    /// cannot overtake the will. 10ms to 1m; above 2s, at most half of `session.publish_deadline`. A node that misses it gets a tenth of this time
    /// until it has kept up for five times this time. `magpie_will_waits_failed_total` counts the timeouts.
    #[serde(with = "humantime_serde")]
    pub(crate) will_wait: Duration,
    /// Bytes of log retained per Raft group for slow readers, beyond what replication needs. Older messages that sessions still need are stored
    /// separately.
    pub(crate) log_retain_bytes: ByteSize,
    /// Maximum age of the retained log.
    #[serde(with = "humantime_serde")]
    pub(crate) log_retain: Duration,
    /// Bytes of queued messages that a partition stores for sessions after its log was trimmed. It also limits the log that a partition holds while
    /// it cannot determine which messages are needed. Above the limit, the oldest messages are dropped and counted in `magpie_messages_lost_total`.
    pub(crate) message_hold_bytes: ByteSize,
    /// How long a message stays queued for sessions after the log was trimmed; 0s means as long as a session needs it. Older messages are dropped,
    /// and counted in `magpie_messages_lost_total` and in each affected session.
    #[serde(with = "humantime_serde")]
    pub(crate) message_hold_age: Duration,
    /// The time within which erased messages are removed from the disks of all nodes; they are hidden at once. The work is done in batches,
    /// at most twice in this time, and each batch makes every node copy its log and its store. A shorter `history.expire_within` takes
    /// precedence.
    #[serde(with = "humantime_serde")]
    pub(crate) erase_within: Duration,
    /// How long a completed erasure stays in the record that restores apply and `magpie ctl erasure export` prints. Keep it at least as long as
    /// your backups.
    #[serde(with = "humantime_serde")]
    pub(crate) erasure_record_age: Duration,
    /// The most disk space for that record, which every backup contains; each partition gets an equal share. An erasure takes 67 bytes. Above the
    /// limit, the oldest of the most numerous kind are dropped.
    pub(crate) erasure_record_bytes: ByteSize,
    /// Up to 64 retention rules for queued messages by topic, in the file only: `[[cluster.retention]]` with `filter = "telemetry/#"` and one or both
    /// of `age = "1h"` and `bytes = "1GiB"`. `bytes` applies to the whole cluster; for a filter with a wildcard, each partition gets an equal share.
    pub(crate) retention: Vec<RetentionSetting>,
    /// Maximum number of persistent sessions in the cluster; each partition accepts its share. At the limit, a CONNECT that would create another is
    /// refused with 0x97.
    pub(crate) sessions_max: u64,
    /// Maximum number of sessions per user in the cluster, persistent or not; 0 means no limit. At the limit, a CONNECT that would create another is
    /// refused with 0x97. The limit is approximate: up to twice as many may be accepted.
    pub(crate) user_sessions_max: u64,
    /// Maximum number of group memberships in the cluster; each partition stores its share. At the limit, a new one is refused with HTTP 409.
    /// `magpie_memberships` shows the current number.
    pub(crate) memberships_max: u64,
    /// Maximum number of group memberships of one user, 1 to 25000. At the limit, a new one is refused with HTTP 409.
    pub(crate) user_memberships_max: u64,
    /// Maximum number of retained messages in the cluster; each partition stores its share. At the limit, a retained QoS 1 or 2 message for a new
    /// topic is refused with 0x97, and a QoS 0 message or a will is delivered but not retained.
    pub(crate) retained_max: u64,
    /// Maximum size of all retained messages in the cluster, headers included. The policy is that of `retained_max`, and also applies to a
    /// replacement that is larger.
    pub(crate) retained_bytes_max: ByteSize,
    /// Whether client events, such as connects and disconnects, are published under `$events/`. A subscriber needs an ACL rule that allows reading
    /// them.
    pub(crate) events: bool,
    /// Up to 64 topic filters whose QoS 1 and 2 messages cause push events on `$events/push/N`. An event names the offline or unresponsive clients
    /// that have not acknowledged a topic's newest message. This does not need `events`.
    #[serde(deserialize_with = "magpie_config::list")]
    pub(crate) push_filters: Vec<String>,
    /// Topic filters whose push events name users instead: the members of the chat who have not read its newest message and have not muted it,
    /// with or without a session. It takes precedence over `push_filters`, and needs data format 5.
    #[serde(deserialize_with = "magpie_config::list")]
    pub(crate) member_push_filters: Vec<String>,
    /// Enables read markers and chat lists, reserves `$chats/`, and gives the user property `magpie-quiet` its meaning.
    pub(crate) chats: bool,
    /// Enables scheduled messages, and reserves `$delayed/SECONDS/TOPIC` for them.
    pub(crate) delayed: bool,
    /// The longest delay of a scheduled message. A longer one is refused with 0x90.
    #[serde(with = "humantime_serde")]
    pub(crate) delay_max: Duration,
    /// Maximum number of scheduled messages in the cluster; each partition stores its share. At the limit, a new one is refused with 0x97.
    /// `magpie_delayed_messages` shows the current number.
    pub(crate) delayed_max: u64,
    /// Maximum size of all scheduled messages in the cluster, headers included. Every replica holds them in memory. The policy is that of `delayed_max`.
    pub(crate) delayed_bytes_max: ByteSize,
    /// Maximum number of one user's scheduled messages in each partition, and so in one topic. The policy is that of `delayed_max`.
    pub(crate) user_delayed_max: u64,
    /// Maximum size of one user's scheduled messages in each partition. The policy is that of `delayed_max`.
    pub(crate) user_delayed_bytes_max: ByteSize,
    /// Minimum time between two push events for one client and topic, 1s to 1h. The messages in between are reported together.
    #[serde(with = "humantime_serde")]
    pub(crate) push_interval: Duration,
    /// How long a client has to acknowledge a message before a push event names it, up to 1m. A lower value notifies offline clients sooner, and
    /// names more clients on slow networks.
    #[serde(with = "humantime_serde")]
    pub(crate) push_delay: Duration,
    /// How much of the start of a payload a push event includes, up to 4KiB. Every reader of `$events/push/N` sees it.
    pub(crate) push_payload_bytes: ByteSize,
    /// Maximum number of idempotency keys (`magpie-key`) in the cluster; each partition stores its share, at about 40 bytes per key. A key detects
    /// retries for ten minutes and is stored for up to 20, so the default allows about 3,000 messages with keys per second, spread over many topics.
    /// At the limit, a message with a new key is refused with 0x97. `magpie_message_keys` shows the current number.
    pub(crate) keys_max: u64,
    /// Maximum size of the wills and session ends that one partition has queued for other partitions. At the limit, further ones are delayed but not
    /// lost, and a CONNECT that would end a session or trigger a will at once is refused with 0x97 (MQTT 3.1.1: 0x03).
    pub(crate) outbox_bytes_max: ByteSize,
    /// Maximum size of the queued messages of one session, headers included. Above the limit, that session alone loses its oldest messages, which are
    /// counted in `magpie ctl sessions show` and in `magpie_session_messages_lost_total`. A session may exceed the limit for a while: it is checked
    /// about every ten seconds, while the client is offline, and only if the whole cluster has more than this queued.
    pub(crate) session_bytes_max: ByteSize,
    /// Maximum number of unacknowledged messages per partition that are assigned to one member of a shared subscription. Further messages go to other
    /// members. If all members are at the limit, the group falls behind and its messages stay in the log.
    pub(crate) share_window: usize,
    /// How long a node waits after the last unsubscription from a filter before it informs the other nodes, in case a client subscribes again.
    #[serde(with = "humantime_serde")]
    pub(crate) route_linger: Duration,
}

/// One `[[cluster.retention]]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RetentionSetting {
    filter: String,
    #[serde(default, with = "humantime_serde")]
    age: Option<Duration>,
    #[serde(default)]
    bytes: Option<ByteSize>,
}

impl RetentionSetting {
    pub(super) fn rule(&self) -> RetentionRule {
        RetentionRule {
            filter: self.filter.clone(),
            age: self.age,
            bytes: self.bytes.map(|bytes| bytes.as_u64()),
        }
    }
}

impl Default for ClusterSettings {
    fn default() -> Self {
        let (config, timing) = (Config::default(), Timing::default());
        Self {
            pause_max: timing.pause_max,
            heartbeat: timing.heartbeat,
            election_timeout: timing.election_timeout,
            quorum_lost_after: timing.quorum_lost_after,
            down_after: timing.down_after,
            will_wait: config.will_wait,
            log_retain_bytes: ByteSize::b(config.log_retain_bytes),
            log_retain: config.log_retain,
            message_hold_bytes: ByteSize::b(config.message_hold_bytes),
            message_hold_age: config.message_hold_age,
            erase_within: config.erase_within,
            erasure_record_age: config.erasure_record_age,
            erasure_record_bytes: ByteSize(config.erasure_record_bytes),
            retention: Vec::new(),
            sessions_max: config.sessions_max,
            user_sessions_max: config.user_sessions_max,
            memberships_max: config.memberships_max,
            user_memberships_max: config.user_memberships_max,
            retained_max: config.retained_max,
            retained_bytes_max: ByteSize::b(config.retained_bytes_max),
            events: config.events,
            push_filters: config.push_filters,
            member_push_filters: config.member_push_filters,
            chats: config.chats,
            delayed: config.delayed,
            delay_max: config.delay_max,
            delayed_max: config.delayed_max,
            delayed_bytes_max: ByteSize::b(config.delayed_bytes_max),
            user_delayed_max: config.user_delayed_max,
            user_delayed_bytes_max: ByteSize::b(config.user_delayed_bytes_max),
            push_interval: config.push_interval,
            push_delay: config.push_delay,
            push_payload_bytes: ByteSize::b(config.push_payload_bytes as u64),
            keys_max: config.keys_max,
            outbox_bytes_max: ByteSize::b(config.outbox_bytes_max),
            session_bytes_max: ByteSize::b(config.session_bytes_max),
            share_window: config.share_window,
            route_linger: config.route_linger,
        }
    }
}

impl ClusterSettings {
    /// Whether `key` of [`Config`] is set in this section.
    pub(crate) fn has(key: &str) -> bool {
        super::keys::known().any(|known| known.section == "cluster" && known.name == key)
    }

    /// Copies this section's values into `config`. Returns a warning for each duration that had to be raised.
    pub(crate) fn apply(&self, config: &mut Config) -> Vec<ConfigError> {
        config.log_retain_bytes = self.log_retain_bytes.as_u64();
        config.will_wait = self.will_wait;
        config.log_retain = self.log_retain;
        config.erase_within = self.erase_within;
        config.erasure_record_age = self.erasure_record_age;
        config.erasure_record_bytes = self.erasure_record_bytes.as_u64();
        config.message_hold_bytes = self.message_hold_bytes.as_u64();
        config.message_hold_age = self.message_hold_age;
        config.retention = self.retention.iter().map(RetentionSetting::rule).collect();
        config.sessions_max = self.sessions_max;
        config.user_sessions_max = self.user_sessions_max;
        config.memberships_max = self.memberships_max;
        config.user_memberships_max = self.user_memberships_max;
        config.retained_max = self.retained_max;
        config.retained_bytes_max = self.retained_bytes_max.as_u64();
        config.events = self.events;
        config.push_filters.clone_from(&self.push_filters);
        config
            .member_push_filters
            .clone_from(&self.member_push_filters);
        config.chats = self.chats;
        config.delayed = self.delayed;
        config.delay_max = self.delay_max;
        config.delayed_max = self.delayed_max;
        config.delayed_bytes_max = self.delayed_bytes_max.as_u64();
        config.user_delayed_max = self.user_delayed_max;
        config.user_delayed_bytes_max = self.user_delayed_bytes_max.as_u64();
        config.push_interval = self.push_interval;
        config.push_delay = self.push_delay;
        config.push_payload_bytes =
            usize::try_from(self.push_payload_bytes.as_u64()).unwrap_or(usize::MAX);
        config.keys_max = self.keys_max;
        config.outbox_bytes_max = self.outbox_bytes_max.as_u64();
        config.session_bytes_max = self.session_bytes_max.as_u64();
        config.share_window = self.share_window;
        config.route_linger = self.route_linger;
        let timing = Timing {
            pause_max: self.pause_max,
            heartbeat: self.heartbeat,
            election_timeout: self.election_timeout,
            quorum_lost_after: self.quorum_lost_after,
            down_after: self.down_after,
        };
        timing.apply(config)
    }
}
