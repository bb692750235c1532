//! Settings for message history.

use std::time::Duration;

use bytesize::ByteSize;
use magpie_config::Problem;
use serde::{Deserialize, Serialize};

/// Limits on reading message history, the removal of expired and erased messages, and the upkeep of its files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HistoryConfig {
    /// Requests to `$history/` per second and connection; 0 means no limit. Ten topics of a list count as one request. Further requests are
    /// answered with `rate_limited`. Markers and mutes have the same rate of their own, and wait instead. Default 100.
    pub requests_per_second: u32,
    /// The most unanswered requests to `$history/` per connection. Further requests are answered with `rate_limited`. Markers and mutes
    /// have the same limit of their own, and wait instead. Default 32.
    pub pending_requests: usize,
    /// A page over MQTT ends at this size, unless its first message is larger. The client's Maximum Packet Size may lower it. Default 256KiB.
    pub answer_size: ByteSize,
    /// The most concurrent reads of pages and lists, over MQTT and HTTP, from this node's disk. The
    /// node may also await that many from each other node. Each can hold about 2 MiB of messages. A
    /// request that waits 5 s for its turn at the disk fails as unavailable. Default 32.
    pub concurrent_reads: usize,
    /// The most `$from/` subscriptions of one client, 0 to 10000; further ones are refused with 0x97. One with a wildcard counts once per
    /// partition. Default 2048.
    pub replays_per_client: u16,
    /// The most concurrent reads for replays on this node. Further replays wait for their turn. Default 16.
    pub concurrent_replay_reads: u16,
    /// The time within which a message leaves the history, the queues and the logs on all disks after its Message Expiry Interval has passed;
    /// it is hidden at once. Deleted and erased messages take no longer either. Twice in this time, if a message has expired, every node copies
    /// its log and its store, and reads its queued messages. Default 24h.
    #[serde(with = "humantime_serde")]
    pub expire_within: Duration,
    /// A longer deadline for erasing users and topics from old history, such as 30d; 0s means `cluster.erase_within`. The messages are still hidden at
    /// once, and those from the last `cluster.erase_within` still leave the disks in that time. Twice in this time, one paced pass rewrites the older
    /// files for all erasures since the last. Needs data format 6. Default 0s.
    #[serde(with = "humantime_serde")]
    pub erase_old_within: Duration,
    /// The most history files that the node keeps open, at least 16. Others are opened for each read. Default 256.
    pub open_files: u64,
    /// The memory for the indexes of history files, at least 64KiB. A GiB of history needs about 40KiB. Others are read again when they are needed.
    /// Default 64MiB.
    pub index_memory: ByteSize,
    /// The bytes per second at which the node copies history from other replicas: for a replica that moves to it, or to repair one. Default 64MiB.
    pub copy_rate: ByteSize,
    /// How often the node reads all its history files, memberships and queued messages to find damage, which it then repairs from other replicas; 0s means
    /// never. The first time is at most 10 minutes after its start. Default 7d.
    #[serde(with = "humantime_serde")]
    pub verify_every: Duration,
    /// The bytes per second that it reads for that. Default 8MiB.
    pub verify_rate: ByteSize,
}

impl Default for HistoryConfig {
    fn default() -> Self {
        let cluster = magpie_cluster::Config::default();
        Self {
            requests_per_second: 100,
            pending_requests: 32,
            answer_size: ByteSize::kib(256),
            concurrent_reads: 32,
            replays_per_client: 2048,
            concurrent_replay_reads: 16,
            expire_within: cluster.settings.get().expire_within,
            erase_old_within: cluster.settings.get().erase_old_within,
            open_files: cluster.history_files_max,
            index_memory: ByteSize(cluster.history_index_bytes),
            copy_rate: ByteSize(cluster.copy_bytes_per_s),
            verify_every: cluster.verify_every,
            verify_rate: ByteSize(cluster.verify_bytes_per_s),
        }
    }
}

impl HistoryConfig {
    pub(crate) fn answer_bytes(&self) -> usize {
        usize::try_from(self.answer_size.as_u64()).unwrap_or(usize::MAX)
    }

    pub(crate) fn check(&self, problems: &mut Vec<Problem>) {
        if self.replays_per_client > 10_000 {
            problems.push(Problem::new(
                "history.replays_per_client",
                "must be at most 10000",
            ));
        }
        for (key, value) in [
            ("history.pending_requests", self.pending_requests),
            ("history.answer_size", self.answer_bytes()),
            ("history.concurrent_reads", self.concurrent_reads),
            (
                "history.concurrent_replay_reads",
                self.concurrent_replay_reads.into(),
            ),
        ] {
            if value == 0 {
                problems.push(Problem::new(key, "must be at least 1"));
            }
        }
    }
}
