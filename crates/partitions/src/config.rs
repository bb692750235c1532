//! The cluster settings of a node, with their defaults and validation.
//!
//! The caller builds a [`Config`] and passes it to `Cluster::start`. This module does not parse the configuration
//! file, flags or environment variables.

mod erasure_schedule;
mod push;
pub(crate) mod timing;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use magpie_rpc::{NodeTls, TlsError, TlsFiles};
use magpie_state::control::{Settings, Zones};
use magpie_state::partition::PartitionLimits;
use magpie_state::{ClusterId, MembershipLimits, Version};

/// Bounds the work of a retention round, which evaluates every rule.
const RETENTION_RULES_MAX: usize = 64;

/// The cluster settings of a node. The default durations suit a local network; tests shorten them.
#[derive(Debug, Clone)]
pub struct Config {
    /// The directory for all persistent data. It is locked against a second process.
    pub data_dir: PathBuf,
    /// The node's human-readable name.
    pub node_name: String,
    /// The node's rack or availability zone.
    pub zone: Option<String>,
    /// Identifies this build. The consistency check compares only replicas on the same build.
    pub build: String,
    /// `ADDR:PORT` of the gRPC listener for other nodes.
    pub cluster_listen: String,
    /// `HOST:PORT` at which other nodes connect to this one.
    pub cluster_advertise: String,
    /// `HOST:PORT` of the seed nodes; the same list on every node. Names are resolved again on each attempt. Empty for a single-node
    /// cluster.
    pub seeds: Vec<String>,
    /// The only cluster that this node may belong to, as 32 hexadecimal digits. With it, the node never forms a cluster.
    pub cluster_id: Option<String>,
    /// The secret with which nodes authenticate each other. Required when `seeds` is not empty.
    pub cluster_secret: Option<String>,
    /// A second secret that this node presents and accepts during a rotation.
    pub second_cluster_secret: Option<String>,
    /// TLS between nodes. A node that requires it cannot talk to one without it.
    pub tls: Option<TlsFiles>,
    /// The address of the HTTP API. Informational: it appears in the member list.
    pub http_addr: String,
    /// The address of the MQTT listener. Informational: it appears in the member list.
    pub mqtt_addr: String,
    /// The newest data format that this node reads and writes. Tests change it to simulate an older or newer release.
    pub newest: Version,
    /// The cluster upgrades its data format automatically once every member supports the new format and has been up for this long. Default
    /// one day.
    pub upgrade_after: Duration,
    /// The number of partitions, 1 to 1024. Set when the cluster forms; only a restore raises it. Default 8.
    pub partitions: u16,
    /// Replicas per partition, 1 to 7. Fixed when the cluster forms. Default 3.
    pub replication_factor: u8,
    /// Topic Filters of the direct class, whose messages bypass the partition logs. Read only when the cluster forms. Default none.
    pub direct_filters: Vec<String>,
    /// The Raft heartbeat interval. [`Timing`](crate::Timing) keeps it consistent with the next three settings. Default 200 ms.
    pub heartbeat: Duration,
    /// The Raft election timeout. An unresponsive leader is replaced after three to four times this. Default 500 ms.
    pub election_timeout: Duration,
    /// The node is not ready after this long without a quorum. Default 1.5 s.
    pub quorum_lost_after: Duration,
    /// A node is declared down after being unresponsive for this long. It disconnects its own clients before that. Default 10 s.
    pub down_after: Duration,
    /// The longest wait for a commit. Default 10 s.
    pub publish_deadline: Duration,
    /// How long a will may take to reach a node before its client's next messages may overtake it there. Default 2 s.
    pub will_wait: Duration,
    /// Bytes of log that each Raft group keeps for slow readers, beyond what Raft needs. Default 64 MiB.
    pub log_retain_bytes: u64,
    /// How long log entries are kept for slow readers. Default 60 s.
    pub log_retain: Duration,
    /// Per partition, the limit on bytes of queued messages that have been trimmed from the log. It also limits the log while trimming is
    /// blocked by an unresponsive partition. Above the limit, the oldest messages are dropped. Default 4 GiB.
    pub message_hold_bytes: u64,
    /// Queued messages older than this are dropped, once they are trimmed from the log. Zero means no limit. Default zero.
    pub message_hold_age: Duration,
    /// The time within which erased messages are removed from all disks. Default 1 h.
    pub erase_within: Duration,
    /// The same for expired messages. It also bounds `erase_within`. Default 24 h.
    pub expire_within: Duration,
    /// How long completed erasures stay in the record. Default 90 days.
    pub erasure_record_age: Duration,
    /// The limit on the size of that record, divided evenly among the partitions. Default 64 MiB.
    pub erasure_record_bytes: u64,
    /// The interval at which all history files are verified. Zero means never. Default 7 days.
    pub verify_every: Duration,
    /// The rate at which they are read. Default 8 MiB/s.
    pub verify_bytes_per_s: u64,
    /// Age and size limits on the queued messages of particular topics; at most 64 rules. Default none.
    pub retention: Vec<RetentionRule>,
    /// The limit on persistent sessions in the cluster, divided evenly among the partitions. Default 5,000,000.
    pub sessions_max: u64,
    /// The limit on sessions per user in the cluster, including non-persistent ones. Zero means no limit. Default zero.
    pub user_sessions_max: u64,
    /// The limit on topic memberships in the cluster, divided evenly among the partitions. Default 20,000,000.
    pub memberships_max: u64,
    /// The limit on topic memberships per user, at most 25,000. Default 10,000.
    pub user_memberships_max: u64,
    /// The limit on retained messages in the cluster, divided evenly among the partitions. Default 1,000,000.
    pub retained_max: u64,
    /// The limit on bytes of retained records in the cluster, divided evenly among the partitions. Default 1 GiB.
    pub retained_bytes_max: u64,
    /// Whether session events are published as messages. Default false.
    pub events: bool,
    /// Topic Filters whose messages cause push events. Default none.
    pub push_filters: Vec<String>,
    /// Topic Filters whose push events name the members of a chat instead of sessions. Default none.
    pub member_push_filters: Vec<String>,
    /// Whether `$chats/` is reserved, and `magpie-quiet` has its meaning. Default false.
    pub chats: bool,
    /// Whether `$delayed/` schedules messages. Default false.
    pub delayed: bool,
    /// The longest delay of a scheduled message. Default 365 days.
    pub delay_max: Duration,
    /// The limit on scheduled messages in the cluster, divided evenly among the partitions. Default 2,000,000.
    pub delayed_max: u64,
    /// The same for the bytes of their records. Default 512 MiB.
    pub delayed_bytes_max: u64,
    /// The limit on one user's scheduled messages in each partition. Default 10,000.
    pub user_delayed_max: u64,
    /// The same for the bytes of their records. Default 4 MiB.
    pub user_delayed_bytes_max: u64,
    /// The least time between two push events for one client and topic. Default 5 s.
    pub push_interval: Duration,
    /// The time that a client has to acknowledge a message before a push event names it. Default 3 s.
    pub push_delay: Duration,
    /// Push events include up to this many bytes of the payload. Default zero.
    pub push_payload_bytes: usize,
    /// The limit on remembered idempotency keys in the cluster, divided evenly among the partitions. Default 4,000,000.
    pub keys_max: u64,
    /// The limit on bytes in a partition's outbox. While it is full, Will Messages and session ends are delayed. At least 64 KiB. Default
    /// 64 MiB.
    pub outbox_bytes_max: u64,
    /// The limit on bytes of queued messages per offline session. Above it, the session loses its oldest messages. Default 256 MiB.
    pub session_bytes_max: u64,
    /// The limit on unacknowledged messages per member of a shared subscription and partition. At the limit, messages go to other members
    /// or stay queued. Default 256.
    pub share_window: usize,
    /// The limit on bytes queued in one link to a peer, or in one stream into a partition. Default 16 MiB.
    pub queue_bytes: usize,
    /// How long a direct route is kept after the last unsubscription from its filter. Default 30 s.
    pub route_linger: Duration,
}

/// An age or size limit on the queued messages of the topics that match a filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetentionRule {
    /// The Topic Filter that selects the messages.
    pub filter: String,
    /// Older messages are dropped.
    pub age: Option<Duration>,
    /// Above this many bytes in the cluster, the oldest messages are dropped. For a filter with a wildcard, the limit is divided evenly
    /// among the partitions.
    pub bytes: Option<u64>,
}

/// All memberships of a user must fit into one log entry.
const USER_MEMBERSHIPS_MAX: u64 = 25_000;

/// The default of [`Config::will_wait`].
const WILL_WAIT: Duration = Duration::from_secs(2);

/// A smaller outbox could block Will Messages and session ends forever.
const OUTBOX_BYTES_MIN: u64 = 64 << 10;

/// An error or a warning about one setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {problem}")]
pub struct ConfigError {
    /// The key, as in the configuration file.
    pub key: &'static str,
    /// The problem and its remedy.
    pub problem: String,
}

impl From<TlsError> for ConfigError {
    fn from(TlsError { key, problem }: TlsError) -> Self {
        Self { key, problem }
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::from("./data"),
            node_name: String::from("magpie"),
            zone: None,
            build: String::new(),
            cluster_listen: String::from("127.0.0.1:7883"),
            cluster_advertise: String::from("127.0.0.1:7883"),
            seeds: Vec::new(),
            cluster_id: None,
            cluster_secret: None,
            second_cluster_secret: None,
            tls: None,
            http_addr: String::new(),
            mqtt_addr: String::new(),
            newest: Version::NEWEST,
            upgrade_after: Duration::from_secs(24 * 3600),
            partitions: 8,
            replication_factor: 3,
            direct_filters: Vec::new(),
            heartbeat: Duration::from_millis(200),
            election_timeout: Duration::from_millis(500),
            quorum_lost_after: Duration::from_millis(1500),
            down_after: Duration::from_secs(10),
            publish_deadline: Duration::from_secs(10),
            will_wait: WILL_WAIT,
            log_retain_bytes: 64 << 20,
            log_retain: Duration::from_secs(60),
            message_hold_bytes: 4 << 30,
            message_hold_age: Duration::ZERO,
            erase_within: Duration::from_secs(3600),
            expire_within: Duration::from_secs(86_400),
            erasure_record_age: Duration::from_secs(90 * 86_400),
            erasure_record_bytes: 64 << 20,
            verify_every: Duration::from_secs(7 * 86_400),
            verify_bytes_per_s: 8 << 20,
            retention: Vec::new(),
            sessions_max: 5_000_000,
            user_sessions_max: 0,
            memberships_max: 20_000_000,
            user_memberships_max: 10_000,
            outbox_bytes_max: 64 << 20,
            retained_max: 1_000_000,
            retained_bytes_max: 1 << 30,
            keys_max: 4_000_000,
            events: false,
            push_filters: Vec::new(),
            member_push_filters: Vec::new(),
            chats: false,
            delayed: false,
            delay_max: Duration::from_secs(365 * 86_400),
            delayed_max: 2_000_000,
            delayed_bytes_max: 512 << 20,
            user_delayed_max: 10_000,
            user_delayed_bytes_max: 4 << 20,
            push_interval: Duration::from_secs(5),
            push_delay: Duration::from_secs(3),
            push_payload_bytes: 0,
            session_bytes_max: 256 << 20,
            share_window: 256,
            queue_bytes: 16 << 20,
            route_linger: Duration::from_secs(30),
        }
    }
}

impl Config {
    /// The parsed `cluster_id`, if it is set and valid.
    pub fn required_cluster(&self) -> Option<ClusterId> {
        let is_id = |hex: &&str| hex.len() == 32 && hex.bytes().all(|it| it.is_ascii_hexdigit());
        let hex = self.cluster_id.as_deref().filter(is_id)?;
        u128::from_str_radix(hex, 16).ok().map(ClusterId)
    }

    /// How long a SUBSCRIBE waits for retained messages to arrive, and again for them to be stored. Grows with `quorum_lost_after`, to
    /// tolerate slow nodes.
    pub fn retained_wait(&self) -> Duration {
        self.quorum_lost_after.max(Duration::from_secs(2))
    }

    /// The limits of one partition in a cluster with `partitions` partitions.
    pub fn limits(&self, partitions: u16) -> PartitionLimits {
        let share = |limit: u64| limit.div_ceil(u64::from(partitions.max(1)));
        PartitionLimits {
            sessions_max: share(self.sessions_max),
            outbox_bytes_max: self.outbox_bytes_max,
            retained_max: share(self.retained_max),
            retained_bytes_max: share(self.retained_bytes_max),
            keys_max: share(self.keys_max),
        }
    }

    /// The limits on topic memberships in a cluster with `partitions` partitions.
    pub fn membership_limits(&self, partitions: u16) -> MembershipLimits {
        MembershipLimits {
            user_max: self.user_memberships_max,
            partition_max: self.memberships_max.div_ceil(u64::from(partitions.max(1))),
        }
    }

    /// Problems that do not prevent the start but need the operator's attention.
    #[must_use]
    pub fn warnings(&self) -> Vec<ConfigError> {
        match self.tls.clone().map(NodeTls::load) {
            Some(Ok(tls)) => tls.warnings().into_iter().map(Into::into).collect(),
            _ => Vec::new(),
        }
    }

    /// The settings that have no effect, because the cluster was formed with other values.
    pub fn ignored(&self, formed: &Settings) -> Vec<ConfigError> {
        let filters = |list: &[String]| format!("{:?}", Vec::from_iter(BTreeSet::from_iter(list)));
        let values = [
            (
                "partitions",
                self.partitions.to_string(),
                formed.partitions.to_string(),
            ),
            (
                "replication_factor",
                self.replication_factor.to_string(),
                formed.replication_factor.to_string(),
            ),
            (
                "direct_filters",
                filters(&self.direct_filters),
                filters(&formed.direct_filters),
            ),
        ];
        let differing = values.into_iter().filter(|(_, own, formed)| own != formed);
        let ignored = differing.map(|(key, own, formed)| ConfigError {
            key,
            problem: format!(
                "{own} is ignored, because the cluster was formed with {formed} and keeps that value; set it to {formed} on this node, or form a new \
                 cluster from empty data directories{}",
                if key == "partitions" { ", or raise it with `magpie restore --partitions`" } else { "" }
            ),
        });
        ignored.collect()
    }

    /// Validates the settings and returns all errors.
    #[must_use]
    pub fn problems(&self) -> Vec<ConfigError> {
        let mut problems = Vec::new();
        let mut problem = |key, text: &str| {
            problems.push(ConfigError {
                key,
                problem: text.to_owned(),
            })
        };
        if self.partitions == 0 || self.partitions > magpie_state::PARTITIONS_MAX {
            problem("partitions", "must be 1 to 1024");
        }
        if self.replication_factor == 0 || self.replication_factor > 7 {
            problem("replication_factor", "must be 1 to 7");
        }
        if self.zone.as_deref().is_some_and(|it| !Zones::is_name(it)) {
            problem(
                "zone",
                "must be at most 63 ASCII letters, digits, hyphens, underscores and dots, such as eu-west-1a",
            );
        }
        if self.cluster_id.is_some() && self.required_cluster().is_none() {
            problem(
                "cluster_id",
                "must be 32 hexadecimal digits, as magpie ctl status and magpie restore print them",
            );
        }
        if !self.seeds.is_empty() && self.cluster_secret.as_deref().is_none_or(str::is_empty) {
            problem(
                "cluster_secret_file",
                "a cluster with seeds needs a secret that all nodes share: set cluster_secret_file, or MAGPIE_CLUSTER_SECRET",
            );
        }
        if let Some(files) = &self.tls
            && let Err(error) = NodeTls::load(files.clone())
        {
            problem(error.key, &error.problem);
        }
        push::check(self, &mut problem);
        if !(1..=USER_MEMBERSHIPS_MAX).contains(&self.user_memberships_max) {
            problem("user_memberships_max", "must be 1 to 25000");
        }
        for (key, time) in [
            ("erase_within", self.erase_within),
            ("history.expire_within", self.expire_within),
            ("delay_max", self.delay_max),
        ] {
            if time < Duration::from_secs(1) {
                problem(key, "must be at least 1s");
            }
        }
        if !(Duration::from_millis(10)..=Duration::from_secs(60)).contains(&self.will_wait) {
            problem("will_wait", "must be 10ms to 1m");
        } else if self.will_wait > WILL_WAIT.max(self.publish_deadline / 2) {
            problem(
                "will_wait",
                "must be at most half of session.publish_deadline, which limits the wait for CONNACK; raise that too",
            );
        }
        if self.verify_bytes_per_s < 64 << 10 {
            problem(
                "history.verify_rate",
                "must be at least 64KiB; to turn the verification off, set verify_every to 0s",
            );
        }
        if !self.verify_every.is_zero()
            && !(Duration::from_secs(1)..=Duration::from_secs(366 * 86_400))
                .contains(&self.verify_every)
        {
            problem("history.verify_every", "must be 0s, or 1s to 366d");
        }
        if self.share_window == 0 {
            problem("share_window", "must be at least 1");
        }
        if self.outbox_bytes_max < OUTBOX_BYTES_MIN {
            problem(
                "outbox_bytes_max",
                "must be at least 64KiB; this limit cannot be disabled",
            );
        }
        if self.retention.len() > RETENTION_RULES_MAX {
            problem("retention", "has too many rules: at most 64");
        }
        for rule in &self.retention {
            let filter = magpie_codec::TopicFilter::try_from(rule.filter.as_str());
            if !filter.is_ok_and(|filter| !filter.is_shared()) {
                problem(
                    "retention",
                    &format!("\"{}\" is not a topic filter", rule.filter),
                );
            }
            if rule.age.is_none() && rule.bytes.is_none() {
                problem(
                    "retention",
                    &format!("\"{}\" has neither age nor bytes", rule.filter),
                );
            }
        }
        for filter in &self.direct_filters {
            if magpie_codec::TopicFilter::try_from(filter.as_str()).is_err() {
                problem(
                    "direct_filters",
                    &format!("\"{filter}\" is not a topic filter"),
                );
            }
        }
        problems
    }
}
