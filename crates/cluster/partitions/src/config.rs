//! The cluster settings of a node, with their defaults and validation.
//!
//! The caller builds a [`Config`] and passes it to `Cluster::start`. This module reads no file, flag or environment variable.

pub(crate) mod erasure_schedule;
mod push;
pub(crate) mod settings;
mod timing;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use magpie_clock::Clock;
use magpie_config::Section as _;
use magpie_failpoint::Size;
use magpie_rpc::{NodeTls, TlsError, TlsFiles};
use magpie_state::control::MemoryOffer;
use magpie_state::control::{Settings, Zones};
use magpie_state::partition::PartitionLimits;
use magpie_state::{ClusterId, MembershipLimits, Version};
use magpie_task::Live;
use settings::{ClusterSettings, WILL_WAIT};

/// Bounds the work of a retention round, which evaluates every rule.
const RETENTION_RULES_MAX: usize = 64;
/// Bounds the work of a subscription, whose filter is compared with every cover.
const ROUTE_COVERS_MAX: usize = 64;
/// Lets the simulation reach the ceiling with a few messages.
const FIXED_BUDGET: Size<Option<u64>> = Size::new(None, "memory budget", Some(256 << 10));

/// The cluster settings of a node. The default durations suit a local network; tests shorten them.
#[derive(Debug, Clone)]
pub struct Config {
    /// The directory for all persistent data. It is locked against a second process.
    pub data_dir: PathBuf,
    /// The node's human-readable name.
    pub node_name: String,
    /// The node's rack or availability zone.
    pub zone: Option<String>,
    /// Whether the node holds every partition, and serves no client.
    pub is_standby: bool,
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
    /// Topic Filters that this node registers with the others in place of its clients' narrower ones. Default none.
    pub route_covers: Vec<String>,
    /// The Raft heartbeat interval. [`derive_timeouts`](Self::derive_timeouts) sets it and the next three. Default 200 ms.
    pub heartbeat: Duration,
    /// The Raft election timeout. An unresponsive leader is replaced after three to four times this. Default 500 ms.
    pub election_timeout: Duration,
    /// The node is not ready after this long without a quorum. Default 1.5 s.
    pub quorum_lost_after: Duration,
    /// A node is declared down after being unresponsive for this long. It disconnects its own clients before that. Default 10 s.
    pub down_after: Duration,
    /// The longest wait for a commit. Default 10 s.
    pub publish_deadline: Duration,
    /// The most history files that stay open. Default 256.
    pub history_files_max: u64,
    /// The memory for the indexes of history files. Default 64 MiB.
    pub history_index_bytes: u64,
    /// The rate at which this node copies history from other replicas. Default 64 MiB/s.
    pub copy_bytes_per_s: u64,
    /// The interval at which all history and payload files are verified. Zero means never. Default 7 days.
    pub verify_every: Duration,
    /// The rate at which they are read. Default 8 MiB/s.
    pub verify_bytes_per_s: u64,
    /// The section `[cluster]`. Its timeouts take effect only through [`derive_timeouts`](Self::derive_timeouts).
    pub settings: Live<ClusterSettings>,
    /// The limit on bytes queued in one link to a peer, or in one stream into a partition. Default 16 MiB.
    pub queue_bytes: usize,
    /// The memory that this node may use, in bytes. It does not change while the node runs. Default `None`: no limit.
    pub memory_max: Option<u64>,
}

/// A smaller buffer would not hold a full batch.
const BUFFER_BYTES_MIN: usize = 512 << 10;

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
            is_standby: false,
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
            route_covers: Vec::new(),
            heartbeat: Duration::from_millis(200),
            election_timeout: Duration::from_millis(500),
            quorum_lost_after: Duration::from_millis(1500),
            down_after: Duration::from_secs(10),
            publish_deadline: Duration::from_secs(10),
            history_files_max: 256,
            history_index_bytes: 64 << 20,
            copy_bytes_per_s: 64 << 20,
            verify_every: Duration::from_secs(7 * 86_400),
            verify_bytes_per_s: 8 << 20,
            settings: Live::default(),
            queue_bytes: 16 << 20,
            memory_max: None,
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

    /// The size of one of `count` equal buffers or caches: `bytes`, or less on a node with little memory. Nothing else bounds their sum, so each
    /// kind gets at most a 64th of the memory.
    pub fn buffer_bytes(&self, bytes: usize, count: u16) -> usize {
        let part = self
            .memory_max
            .map_or(u64::MAX, |it| it / 64 / u64::from(count.max(1)));
        bytes.min(BUFFER_BYTES_MIN.max(part as usize))
    }

    /// The memory that this node offers for replicated state, in bytes. It depends only on the limit;
    /// only the backstop follows the measured use. The rest is for the reserves, connections,
    /// snapshots and restarts.
    pub fn memory_budget(&self) -> Option<u64> {
        let of_limit = || self.memory_max.map(MemoryOffer::budget_for);
        FIXED_BUDGET.get().or_else(of_limit)
    }

    /// The limits of one partition in a cluster with `partitions` partitions, without its share of memory and its weights.
    pub fn limits(&self, partitions: u16) -> PartitionLimits {
        let settings = self.settings.get();
        let share = |limit: u64| limit.div_ceil(u64::from(partitions.max(1)));
        PartitionLimits {
            sessions_max: share(settings.sessions_max),
            outbox_bytes_max: settings.outbox_bytes_max.as_u64(),
            retained_max: share(settings.retained_max),
            retained_bytes_max: share(settings.retained_bytes_max.as_u64()),
            keys_max: share(settings.keys_max),
            ..PartitionLimits::default()
        }
    }

    /// The limits on topic memberships in a cluster with `partitions` partitions.
    pub fn membership_limits(&self, partitions: u16) -> MembershipLimits {
        let settings = self.settings.get();
        MembershipLimits {
            user_max: settings.user_memberships_max,
            partition_max: settings
                .memberships_max
                .div_ceil(u64::from(partitions.max(1))),
        }
    }

    /// Problems that do not prevent the start but need the operator's attention.
    #[must_use]
    pub fn warnings(&self) -> Vec<ConfigError> {
        match self
            .tls
            .clone()
            .map(|it| NodeTls::load(it, Clock::default()))
        {
            Some(Ok(tls)) => tls.warnings().into_iter().map(Into::into).collect(),
            _ => Vec::new(),
        }
    }

    /// The settings that have no effect, because the cluster has other values.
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
            problem: match key {
                // The factor may have changed while this node was down.
                "replication_factor" => format!(
                    "{own} is ignored, because it applies only when a cluster forms, and the last factor that this node knows is {formed}; \
                     `magpie ctl replication-factor` shows and changes it. Set the same value on this node"
                ),
                _ => format!(
                    "{own} is ignored, because the cluster was formed with {formed} and keeps that value; set it to {formed} on this node, or form a new \
                     cluster from empty data directories{}",
                    if key == "partitions" { ", or raise it with `magpie restore --partitions`" } else { "" }
                ),
            },
        });
        ignored.collect()
    }

    /// Validates the settings and returns all errors.
    #[must_use]
    pub fn problems(&self) -> Vec<ConfigError> {
        let settings = self.settings.get();
        let mut problems = Vec::new();
        let mut problem = |key, text: &str| {
            problems.push(ConfigError {
                key,
                problem: text.to_owned(),
            })
        };
        self.check_membership(&mut problem);
        push::check(self, &mut problem);
        for (key, text) in settings.out_of_bounds() {
            problem(key, text);
        }
        self.check_deadlines(&mut problem);
        self.check_history(&mut problem);
        self.check_filters(&mut problem);
        problems
    }

    fn check_membership(&self, problem: &mut impl FnMut(&'static str, &str)) {
        if self.partitions == 0 || self.partitions > magpie_state::PARTITIONS_MAX {
            problem("partitions", "must be 1 to 1024");
        }
        if !Settings::REPLICATION_FACTORS.contains(&self.replication_factor) {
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
            && let Err(error) = NodeTls::load(files.clone(), Clock::default())
        {
            problem(error.key, &error.problem);
        }
    }

    fn check_deadlines(&self, problem: &mut impl FnMut(&'static str, &str)) {
        let settings = self.settings.get();
        if settings.expire_within < Duration::from_secs(1) {
            problem("history.expire_within", "must be at least 1s");
        }
        if !(Duration::from_millis(10)..=Duration::from_secs(60)).contains(&settings.will_wait) {
            problem("will_wait", "must be 10ms to 1m");
        } else if settings.will_wait > WILL_WAIT.max(self.publish_deadline / 2) {
            problem(
                "will_wait",
                "must be at most half of session.publish_deadline, which limits the wait for CONNACK; raise that too",
            );
        }
        if !settings.erase_old_within.is_zero()
            && !(self.erasure_deadline()..=Duration::from_secs(366 * 86_400))
                .contains(&settings.erase_old_within)
        {
            problem(
                "history.erase_old_within",
                "must be 0s, or from cluster.erase_within to 366d",
            );
        }
    }

    fn check_history(&self, problem: &mut impl FnMut(&'static str, &str)) {
        if self.history_files_max < 16 {
            problem("history.open_files", "must be at least 16");
        }
        for (key, bytes) in [
            ("history.index_memory", self.history_index_bytes),
            ("history.copy_rate", self.copy_bytes_per_s),
        ] {
            if bytes < 64 << 10 {
                problem(key, "must be at least 64KiB");
            }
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
    }

    fn check_filters(&self, problem: &mut impl FnMut(&'static str, &str)) {
        let settings = self.settings.get();
        if settings.retention.len() > RETENTION_RULES_MAX {
            problem("retention", "has too many rules: at most 64");
        }
        for rule in &settings.retention {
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
        if self.route_covers.len() > ROUTE_COVERS_MAX {
            problem("route_covers", "has too many filters: at most 64");
        }
        for cover in &self.route_covers {
            if let Err(why) = check_cover(cover) {
                problem("route_covers", &format!("{cover:?} is not a cover: {why}"));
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
    }
}

/// Refuses what would cover no filter, or not the intended ones.
fn check_cover(cover: &str) -> Result<(), String> {
    let filter = magpie_codec::TopicFilter::try_from(cover).map_err(|it| it.to_string())?;
    let why = if filter.is_shared() || cover.starts_with("$queue/") {
        "a shared subscription cannot be covered"
    } else if filter.levels().any(|it| matches!(it, "%u" | "%c")) {
        "only ACL rules have %u and %c, so write + for that level"
    } else if cover.contains(',') || cover.trim() != cover {
        "write each filter as a list element of its own, without spaces around it"
    } else if filter.is_exact() {
        "it has no wildcard, so write + for the level in which the filters differ"
    } else {
        return Ok(());
    };
    Err(why.to_owned())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_mistaken_cover_is_refused_with_its_cause() {
        for (cover, cause) in [
            ("cmd/#/x", "not its last level"),
            ("cmd/dev+", "not a whole level"),
            ("cmd/*", "no wildcard"),
            ("cmd/%u/#", "ACL rules"),
            ("$share/g/cmd/+", "shared"),
            ("$queue/cmd/+", "shared"),
            ("cmd/+/a,job/+/b", "list element"),
            (" cmd/+", "spaces"),
        ] {
            let why = super::check_cover(cover).expect_err(cover);
            assert!(why.contains(cause), "{cover}: {why}");
        }
        assert_eq!(super::check_cover("cmd/+/set"), Ok(()));
    }
}
