//! Status reports for operators, and the errors that stop a node or prevent its start.
//!
//! The control plane fills in the reports. The HTTP API serializes those that derive `JsonSchema`,
//! so their field names are a public interface, and their doc comments are its OpenAPI document.
//! A new field needs `serde(skip)`, or `serde(default)` for the nodes of the previous release.

pub mod fatal_switch;
mod replica_memory;

pub use replica_memory::ReplicaMemory;

use std::collections::BTreeMap;

use magpie_state::Version;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::interface::group_ids::name_of;

/// One node's view of the cluster.
#[derive(Debug, Clone)]
pub struct Status {
    /// The cluster's id, once the cluster is formed.
    pub cluster_id: Option<String>,
    /// The id of the node that reports, as 16 hexadecimal digits.
    pub node_id: String,
    /// The reporting node's name.
    pub node_name: String,
    /// Empty when the node may accept clients, else the reason why not.
    pub not_ready: String,
    /// All members, including this node and those that are down.
    pub members: Vec<MemberStatus>,
    /// The Raft groups that have a replica on this node.
    pub groups: Vec<GroupStatus>,
    /// The number of direct routes.
    pub routes: usize,
    /// The node-wide log.
    pub log: LogStatus,
    /// Seeds of this node that belong to another cluster.
    pub foreign_seeds: Vec<ForeignSeed>,
    /// The nodes outside the cluster that have no secret in common with this node.
    pub secret_refusals: SecretRefusals,
    /// How many more nodes may fail; `None` until the cluster is formed.
    pub margin: Option<Margin>,
    /// The partitions with fewer replicas than the replication factor and the members allow, in ascending order.
    pub under_replicated: Vec<u16>,
    /// The partitions that are marked as unavailable, in ascending order.
    pub unavailable: Vec<u16>,
    /// By node name, the partitions whose history that node is still copying.
    pub missing_history: BTreeMap<String, Vec<u16>>,
    /// The members' zones, by name.
    pub zones: Vec<ZoneStatus>,
}

/// How many more nodes may fail before a Raft group loses its majority.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Margin {
    /// That number. It is also 0 if a group has lost its majority already.
    pub failures: u32,
    /// Whether the control group tolerates no more than that.
    pub is_control_weakest: bool,
    /// The partitions that tolerate no more than that, in ascending order.
    pub weakest_partitions: Vec<u16>,
}

/// A zone, and the Raft groups that would have no majority without it.
#[derive(Debug, Clone)]
pub struct ZoneStatus {
    /// The name that its nodes report.
    pub name: String,
    /// Whether its loss would stop the control group.
    pub stops_control: bool,
    /// The partitions that its loss would stop, in ascending order.
    pub stops_partitions: Vec<u16>,
}

/// How a member's cluster secrets compare with those of the reporting node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SecretMatch {
    /// Both have the same first secret.
    Same,
    /// Their first secrets differ, so they trust each other only through a second one.
    Different,
    /// They have no secret in common, and refuse each other.
    Refused,
}

/// Recent calls that failed because of the cluster secret, apart from those that [`MemberStatus::cluster_secret`] reports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SecretRefusals {
    /// The seeds that refuse this node.
    pub seeds: Vec<String>,
    /// The IP addresses of the nodes that this node refuses.
    pub callers: Vec<String>,
}

/// A seed that belongs to another cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ForeignSeed {
    /// `HOST:PORT`, as in the list of seeds.
    pub seed: String,
    /// The name of the node at that address.
    pub node_name: String,
    /// The id of its cluster.
    pub cluster_id: String,
    /// Whether that cluster has this cluster's id, because one of them began with a copy of a data directory.
    #[serde(default)]
    pub is_copy: bool,
}

impl ForeignSeed {
    /// One line that names these seeds and says how to resolve the split; `None` if there are none.
    pub fn problem(seeds: &[Self]) -> Option<String> {
        let name = |it: &Self| {
            let copy = if it.is_copy {
                "a separate copy of "
            } else {
                ""
            };
            format!(
                "{} ({}, {copy}cluster {})",
                it.seed, it.node_name, it.cluster_id
            )
        };
        let names: Vec<String> = seeds.iter().map(name).collect();
        (!names.is_empty()).then(|| {
            format!(
                "split cluster: this node has seeds in another cluster, which gets none of its messages: {}. If the list of seeds is wrong, correct \
                 it. Otherwise keep one cluster running, stop all nodes of the others, move their data directories away, and start them again: they \
                 join it without their sessions, messages and users",
                names.join(", ")
            )
        })
    }
}

/// Statistics of the log since the process started.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Log")]
pub struct LogStatus {
    /// A cumulative histogram: pairs of seconds, ascending, and the number of fsyncs that took at most that long.
    #[schemars(with = "Vec<[f64; 2]>")]
    pub fsyncs_within_s: Vec<(f64, u64)>,
    /// The number of fsyncs.
    pub fsyncs: u64,
    /// Their total duration in seconds.
    pub fsyncs_s: f64,
    /// Bytes written.
    pub written_bytes: u64,
    /// Segment files in use.
    pub segments: u64,
    /// The free disk space: `ok`, `soft` (publishes are refused) or `hard` (the node is not ready).
    pub space: String,
}

impl LogStatus {
    /// Reads the log's counters.
    pub fn of(log: &magpie_storage::Log) -> Self {
        let metrics = log.metrics();
        let mut within = 0;
        // Bucket n counts syncs of less than 2^n microseconds.
        let fsyncs_within_s = (0i32..).zip(metrics.fsyncs.buckets).map(|(power, count)| {
            within += count;
            (2f64.powi(power) / 1e6, within)
        });
        Self {
            fsyncs_within_s: fsyncs_within_s.collect(),
            fsyncs: metrics.fsyncs.count,
            fsyncs_s: std::time::Duration::from_micros(metrics.fsyncs.sum_us).as_secs_f64(),
            written_bytes: metrics.written_bytes,
            segments: metrics.segments,
            space: format!("{:?}", metrics.space).to_lowercase(),
        }
    }
}

/// How complete a standby's copy of the cluster is.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct StandbyStatus {
    /// It has everything that was acknowledged this many milliseconds ago; null if it has not been complete since its start.
    pub lag_ms: Option<u64>,
    /// Whether the lag is 30 s or more, or has been unknown for as long.
    pub behind: bool,
    /// The partitions of which it lacks the replica, history or queued messages.
    pub missing_partitions: Vec<u16>,
}

/// A member of the cluster, as the responding node sees it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct MemberStatus {
    /// The id, as 16 hexadecimal digits.
    pub id: String,
    /// The name.
    pub name: String,
    /// `up` or `down`, as the control group has recorded it.
    pub state: String,
    /// Whether it has responded recently. Unlike `state`, this changes without a quorum too.
    pub reachable: bool,
    /// Whether it is draining or stopping, and so accepts no clients. Its `state` stays `up`.
    pub draining: bool,
    /// Why it is much slower than the others: `disk`, `network`, `cpu`, or `crashes` in a crash loop; null if it is not.
    pub slow: Option<String>,
    /// Whether the cluster has taken it out of service because it is slow. It returns by itself.
    pub set_aside: bool,
    /// Its lag, if it is a standby; null if it is not, or has not responded since this node started.
    pub standby: Option<StandbyStatus>,
    /// Identifies the current run of its process.
    pub incarnation: String,
    /// `HOST:PORT` for other nodes.
    pub cluster_addr: String,
    /// `HOST:PORT` for MQTT clients.
    pub mqtt_addr: String,
    /// `HOST:PORT` of this API.
    pub http_addr: String,
    /// Its rack or availability zone; null if it has none.
    pub zone: Option<String>,
    /// Whether it is a voter of the control group.
    pub voter: bool,
    /// Whether it is the responding node.
    // Always present, but a Go client does not compile if a field of this name is required.
    #[schemars(default, skip_serializing_if = "std::ops::Not::not")]
    pub this: bool,
    /// The release that it last reported; null if it has not responded since this node started.
    pub version: Option<String>,
    /// The newest data format that it supports; null likewise.
    pub newest_format: Option<u32>,
    /// How its cluster secrets compare with the responding node's: `same` (the first secrets are equal), `different` (the two depend on a second
    /// secret) or `refused` (they have none in common); null if there was no contact in the last seconds.
    #[schemars(with = "Option<String>")]
    pub cluster_secret: Option<SecretMatch>,
    /// Whether it has a second cluster secret; null if that is unknown.
    pub has_second_secret: Option<bool>,
    /// The name of the node through which the reporting node reaches it, during a partial network partition.
    #[serde(skip)]
    pub relay: Option<String>,
    /// The fault of the link with it, if no route avoids that.
    #[serde(skip)]
    pub broken_link: Option<BrokenLink>,
    /// The cause that `slow` names. That field is text, so that a reader accepts the causes of
    /// later releases.
    #[serde(skip)]
    pub slowness: Option<magpie_state::control::Slowness>,
}

/// How the link between the reporting node and a running member fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BrokenLink {
    /// The reporting node cannot call the member, whose calls arrive.
    Outgoing,
    /// The member answers calls, but cannot call the reporting node.
    Incoming,
    /// The reporting node's connections to the member carry only small packets.
    LargePackets,
}

/// The state of the upgrade of the data format.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Upgrade {
    /// The data format that the cluster writes.
    pub format: u32,
    /// A newer format that some node supports; null if there is none.
    pub to: Option<u32>,
    /// Whether the upgrade is prepared: older releases cannot start on the data of the nodes that have confirmed it.
    pub prepared: bool,
    /// The nodes that block the upgrade.
    pub waits_for: Vec<UpgradeBlocker>,
}

/// A node that blocks an upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "BlockingNode")]
pub struct UpgradeBlocker {
    /// The id of the node.
    pub id: String,
    /// The name of the node.
    pub name: String,
    /// The reason, phrased to follow the name.
    pub why: String,
}

impl std::fmt::Display for UpgradeBlocker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.name, self.why)
    }
}

/// A Raft group, as this node's replica sees it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Group")]
pub struct GroupStatus {
    /// `control`, or the number of the partition.
    pub group: String,
    /// The Raft term.
    pub term: u64,
    /// The node id of the leader, if one is known.
    pub leader: Option<String>,
    /// Whether a leader with a quorum has responded recently. If not, `leader` may still name the last leader.
    pub has_quorum: bool,
    /// Whether this node is the leader.
    pub leading: bool,
    /// The node ids of the voters.
    pub voters: Vec<String>,
    /// The index of the last entry in this replica's log.
    pub last_log: u64,
    /// The commit index.
    pub committed: u64,
    /// The index that this replica has applied.
    pub applied: u64,
    /// The index up to which messages were passed to this node's subscribers; partitions only.
    pub tail: Option<u64>,
    /// The contents of this replica; partitions only.
    pub holds: Option<PartitionContents>,
    /// The result of the last comparison with the other replicas; partitions only.
    pub compared: Option<ConsistencyCheck>,
    /// Bytes of the log that are held for a member that is absent or behind.
    #[serde(skip)]
    pub log_held_bytes: u64,
}

/// The result of a consistency check between the replicas of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ReplicaComparison")]
pub struct ConsistencyCheck {
    /// The log index at which they were compared.
    pub index: u64,
    /// Whether this replica agrees with the majority.
    pub equal: bool,
}

/// The contents of a replica of a partition, besides the messages in its log.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PartitionContents {
    /// Sessions with a connection.
    pub sessions_attached: usize,
    /// Offline sessions.
    pub sessions_detached: usize,
    /// The partition's share of `cluster.sessions_max`; null until its leader has set it.
    pub sessions_max: Option<u64>,
    /// Entries of session state that were not stored because they exceeded a safety limit. This should be 0.
    pub entries_cut: u64,
    /// Retained messages.
    pub retained: usize,
    /// The stored size of the retained messages.
    pub retained_bytes: u64,
    /// Messages that were not retained because of a limit, since the replica started.
    pub retained_not_kept: u64,
    /// Stored idempotency keys.
    pub keys: usize,
    /// Batches of wills, events and session ends that other partitions have not committed yet.
    pub outbox: usize,
    /// The size of those batches.
    pub outbox_bytes: u64,
    /// Memberships of the partition's users.
    #[serde(skip)]
    pub memberships: usize,
    /// The used part of `outbox_bytes_max`.
    #[serde(skip)]
    pub outbox_used: f64,
    /// For each cluster-wide limit, by the name of its setting: the used part of this partition's share.
    #[serde(skip)]
    pub limits_used: Vec<(&'static str, f64)>,
    /// The replica's estimated memory. [`of`](Self::of) leaves out the index.
    #[serde(skip)]
    pub memory: ReplicaMemory,
}

impl PartitionContents {
    /// Counts what a replica has applied.
    pub fn of(
        state: &magpie_state::partition::PartitionState,
        settings: &crate::ClusterSettings,
        partitions: u16,
    ) -> Self {
        let attached = state.sessions().attached_count();
        let scheduled = state.schedule().size();
        let limited = [
            (
                "sessions_max",
                state.sessions().stored_count() as u64,
                settings.sessions_max,
            ),
            (
                "memberships_max",
                state.memberships().count() as u64,
                settings.memberships_max,
            ),
            (
                "keys_max",
                state.limited_key_count() as u64,
                settings.keys_max,
            ),
            (
                "retained_max",
                state.retained().count() as u64,
                settings.retained_max,
            ),
            (
                "retained_bytes_max",
                state.retained().bytes(),
                settings.retained_bytes_max.as_u64(),
            ),
            ("delayed_max", scheduled.messages, settings.delayed_max),
            (
                "delayed_bytes_max",
                scheduled.bytes,
                settings.delayed_bytes_max.as_u64(),
            ),
        ];
        let part = |used: u64, limit: u64| {
            used as f64 / limit.div_ceil(partitions.max(1).into()).max(1) as f64
        };
        Self {
            limits_used: limited
                .map(|(setting, used, limit)| (setting, part(used, limit)))
                .into(),
            memory: ReplicaMemory {
                state: state.memory(),
                index: 0,
                share: state.limits().memory,
                smallest: None,
            },
            sessions_attached: attached,
            sessions_detached: state.sessions().count().saturating_sub(attached),
            sessions_max: Some(state.limits().sessions_max).filter(|max| *max < u64::MAX),
            entries_cut: state.sessions().entries_cut(),
            retained: state.retained().count(),
            memberships: state.memberships().count(),
            keys: state.key_count(),
            outbox_bytes: state.outbox().bytes(),
            outbox_used: state.outbox().bytes() as f64
                / state.limits().outbox_bytes_max.max(1) as f64,
            retained_bytes: state.retained().bytes(),
            retained_not_kept: state.retained().not_kept(),
            outbox: state
                .outbox()
                .targets()
                .iter()
                .map(|(_, batches)| batches)
                .sum(),
        }
    }
}

/// An error that stops a running node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fatal {
    /// An I/O operation failed. Exit code 70.
    #[error("{0}")]
    Disk(String),
    /// Stored data is damaged. Exit code 70; the next start finds the same damage and reports that the data directory must not be used
    /// again.
    #[error("{0}")]
    Damaged(String),
    /// The disk filled up despite the reserve, and left a partial write. The node must restart with a new incarnation.
    #[error("{0}")]
    Full(String),
    /// The data directory is fenced and must not be used again. Exit code 71.
    #[error("{0}")]
    Fenced(String),
    /// The data is intact but needs a newer release. Exit code 72.
    #[error("{0}")]
    Newer(String),
    /// This incarnation was declared down while the node was unreachable. The node must restart with a new one.
    #[error("{0}")]
    Down(String),
}

/// Why a node could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A setting or the environment is wrong; the text says what, where and what to do. Exit code 1.
    #[error("{0}")]
    Config(String),
    /// This data directory must not be used again. Exit code 71.
    #[error("{0}")]
    DataDir(String),
    /// The data is intact but needs a newer release. Exit code 72.
    #[error("{0}")]
    Newer(String),
    /// An I/O operation failed; the data may be intact. Exit code 70.
    #[error("{0}")]
    Disk(String),
    /// The disk is full and nothing was started. The same process can retry when there is free space.
    #[error("{0}")]
    NoRoom(String),
    /// The disk filled up partway through the start. A retry needs a new process.
    #[error("{0}")]
    Full(String),
}

impl From<Fatal> for StartError {
    fn from(fatal: Fatal) -> Self {
        match fatal {
            Fatal::Newer(why) => Self::Newer(why),
            Fatal::Disk(why) => Self::Disk(why),
            Fatal::Full(why) => Self::Full(why),
            Fatal::Damaged(why) | Fatal::Fenced(why) | Fatal::Down(why) => Self::DataDir(why),
        }
    }
}

impl From<magpie_raft::StartError> for Fatal {
    fn from(error: magpie_raft::StartError) -> Self {
        match &error {
            magpie_raft::StartError::Newer(what) => Self::newer(what),
            magpie_raft::StartError::Storage { source, .. } if is_refused(source) => {
                Self::Disk(error.to_string())
            }
            magpie_raft::StartError::Storage { group, source } => Self::Damaged(format!(
                "this node's replica of {} is damaged: {source}",
                name_of(*group)
            )),
            magpie_raft::StartError::Config { .. } => Self::Damaged(error.to_string()),
        }
    }
}

impl From<magpie_raft::Failure> for Fatal {
    fn from(failure: magpie_raft::Failure) -> Self {
        match failure {
            magpie_raft::Failure::Newer(what) => Self::newer(&what),
            magpie_raft::Failure::Broken(why) => Self::Disk(why.to_string()),
        }
    }
}

impl Fatal {
    /// The error for intact data that this release cannot interpret.
    fn newer(what: &str) -> Self {
        Self::Newer(format!(
            "{what}. The data is intact, but newer than this version, which supports data formats up to {}: start the version that ran here last, or \
             a newer one",
            Version::NEWEST
        ))
    }
}

/// Whether an operating system call failed, now or earlier; that does not imply damaged data. Errors that pass through the Raft library
/// arrive as text only, in which the standard library's `(os error N)` identifies them.
fn is_refused(error: &std::io::Error) -> bool {
    use magpie_storage::Error;
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(
        cause,
        Some(Error::Io { .. } | Error::Stopped { .. } | Error::Closed)
    ) || error.to_string().contains("(os error ")
}

impl StartError {
    /// Classifies a storage error, and names the data directory in its message.
    pub fn from_storage(dir: &std::path::Path, error: &magpie_storage::Error) -> Self {
        let dir = format!("{}: ", dir.display());
        let text = error.to_string();
        // An error about the directory itself begins with its path.
        let text = text.strip_prefix(&dir).unwrap_or(&text);
        Self::classify(error, format!("data directory {dir}{text}"))
    }

    /// The kind of failure that a storage error is at start, with `text` as its message.
    pub fn classify(error: &magpie_storage::Error, text: String) -> Self {
        match error {
            error if error.is_shortage() => Self::NoRoom(text),
            error if error.is_damage() => Self::DataDir(text),
            magpie_storage::Error::NewerFormat { .. } => Self::Newer(text),
            magpie_storage::Error::Io { source, .. } if source.raw_os_error() == Some(EIO) => {
                Self::Disk(format!("{text}; check the disk, then start the node again"))
            }
            _ => Self::Config(text),
        }
    }
}

/// The error number of a failing device, on every Unix.
const EIO: i32 = 5;

#[cfg(test)]
mod tests {
    use std::io;

    use magpie_storage::Error;

    use super::*;
    use magpie_raft::GroupId;

    fn failed_read(number: i32) -> Error {
        Error::Io {
            what: "read",
            path: "log/1".into(),
            source: io::Error::from_raw_os_error(number).into(),
        }
    }

    #[test]
    fn a_failed_read_at_start_blames_the_disk_and_not_the_data() {
        let of_group = |text: String| {
            StartError::from(Fatal::from(magpie_raft::StartError::Storage {
                group: GroupId(1),
                source: io::Error::other(text),
            }))
        };
        let failed = of_group(failed_read(EIO).to_string());
        assert!(matches!(failed, StartError::Disk(_)), "{failed:?}");
        let damaged = of_group("the vote cannot be read".into());
        assert!(matches!(damaged, StartError::DataDir(_)), "{damaged:?}");

        let of_directory = |number| StartError::from_storage("data".as_ref(), &failed_read(number));
        assert!(matches!(of_directory(EIO), StartError::Disk(_)));
        let not_a_directory = 20;
        assert!(matches!(
            of_directory(not_a_directory),
            StartError::Config(_)
        ));
    }
}
