//! The timeouts and limits of a Raft group, and the openraft configuration derived from them.
//!
//! These are internal values. `control` sets some of them from the operator's settings.

use std::sync::Arc;
use std::time::Duration;

/// The timeouts, limits and log compaction policy of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The leader's heartbeat interval. Default 200 ms.
    pub heartbeat_every: Duration,
    /// The minimum election timeout. A follower starts an election after it has heard nothing for the leader's lease plus a random time
    /// between this and [`election_max`](Self::election_max). It should be at least ten times the disk's usual p99.9 fdatasync latency.
    /// Default 1 s.
    pub election_min: Duration,
    /// The maximum election timeout, and also the length of the leader's lease. Default 2 s.
    pub election_max: Duration,
    /// A replication stream is reopened if its pending requests get no reply for this long. Default 5 s.
    pub append_within: Duration,
    /// The timeout of votes, heartbeats and leadership transfer requests. Default 1 s.
    pub call_within: Duration,
    /// A snapshot transfer is aborted if it makes no progress for this long. Default 10 s.
    pub snapshot_progress_within: Duration,
    /// A snapshot transfer may take this long plus one second per MiB sent. It needs a limit because the sender writes no checkpoint
    /// meanwhile, so its log grows. Default 10 min.
    pub snapshot_slow_for: Duration,
    /// A read index request fails if no quorum confirms it within this time. Default 2 s.
    pub read_within: Duration,
    /// The limit on bytes proposed on this node and not yet applied. Further proposals wait. Default 16 MiB.
    pub inflight_bytes_max: usize,
    /// The limit on payload bytes in one AppendEntries request. A larger entry is sent alone. Default 1 MiB.
    pub append_bytes_max: usize,
    /// The limit on entries in one AppendEntries request. Default 1024.
    pub append_entries_max: u64,
    /// A checkpoint is due after this many bytes of commands have been applied since the previous one. Default 16 MiB.
    pub checkpoint_bytes: u64,
    /// A checkpoint is also due this long after the previous one, or up to a quarter sooner, if anything has been applied. Default 30 s.
    pub checkpoint_every: Duration,
    /// An entry may be purged once this many bytes have been appended after it. Default 256 MiB.
    pub log_retain_bytes: u64,
    /// An entry may also be purged once it is this old. Default 10 min.
    pub log_retain: Duration,
    /// [`GroupParts::hold`](crate::GroupParts::hold) stops protecting an entry once this many bytes have been appended after it. Default 1
    /// GiB. All groups of a node together hold as much for their members, while the disk has as
    /// much free space.
    pub log_hold_bytes_max: u64,
    /// An entry that a member lacks is held until it is this old. Default 0.
    pub log_hold: Duration,
    /// The interval at which the checkpoint and purge policies are evaluated. Default 200 ms.
    pub retention_every: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            heartbeat_every: Duration::from_millis(200),
            election_min: Duration::from_millis(1000),
            election_max: Duration::from_millis(2000),
            append_within: Duration::from_secs(5),
            call_within: Duration::from_secs(1),
            snapshot_progress_within: Duration::from_secs(10),
            snapshot_slow_for: Duration::from_secs(600),
            read_within: Duration::from_secs(2),
            inflight_bytes_max: 16 << 20,
            append_bytes_max: 1 << 20,
            append_entries_max: 1024,
            checkpoint_bytes: 16 << 20,
            checkpoint_every: Duration::from_secs(30),
            log_retain_bytes: 256 << 20,
            log_retain: Duration::from_secs(600),
            log_hold_bytes_max: 1 << 30,
            log_hold: Duration::ZERO,
            retention_every: Duration::from_millis(200),
        }
    }
}

impl Config {
    pub(super) fn to_openraft(&self) -> Result<Arc<openraft::Config>, openraft::ConfigError> {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let config = openraft::Config {
            cluster_name: "magpie".to_owned(),
            heartbeat_interval: millis(self.heartbeat_every),
            election_timeout_min: millis(self.election_min),
            election_timeout_max: millis(self.election_max),
            max_payload_entries: self.append_entries_max,
            // openraft's policies count entries. We trigger checkpoints and purges ourselves, by bytes and time.
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            api_channel_size: Some(4096),
            notification_channel_size: Some(16_384),
            // A leader that receives nothing may still reach its followers. It suspends its heartbeats when its lease expires, so that they
            // can elect another leader.
            quorum_loss_probe_interval: Some(2 * millis(self.election_max)),
            // One timer per node starts the heartbeats (ADR 13). Elections do not depend on this switch.
            enable_tick: false,
            // `Candidacy` turns them on.
            enable_elect: false,
            // A node that rejoins after a network partition must not disrupt the group with a higher term.
            enable_pre_vote: Some(true),
            // A restarted leader must be elected again, because its state may be behind what it acknowledged before.
            enable_leader_restore: Some(false),
            // Otherwise a leader would keep counting the entries that a follower has lost, and never
            // send them again. `rollback` makes the follower's return safe.
            allow_log_reversion: Some(true),
            ..openraft::Config::default()
        };
        Ok(Arc::new(config.validate()?))
    }
}
