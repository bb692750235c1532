//! Settings for message history.

use std::time::Duration;

use bytesize::ByteSize;
use magpie_cluster::{ClusterSettings, Config as ClusterConfig};
use serde::{Deserialize, Serialize};

magpie_config::settings! {
    section = "history";

    /// Limits on reading message history, the removal of expired and erased messages, and the upkeep of its files.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields, default)]
    pub struct HistoryConfig {
        /// Requests to `$history/` per second and connection; 0 means no limit.
        ///
        /// Ten topics of a list count as one request. Further requests are answered with
        /// `rate_limited`. Markers and mutes have the same rate of their own, and wait instead.
        #[setting(Reloaded)]
        pub requests_per_second: u32 = 100,
        /// The most unanswered requests to `$history/` per connection.
        ///
        /// Further requests are answered with `rate_limited`. Markers and mutes have the same limit
        /// of their own, and wait instead.
        #[setting(Local)]
        #[bounds(1.., "must be at least 1")]
        pub pending_requests: usize = 32,
        /// A page over MQTT ends at this size, unless its first message is larger.
        ///
        /// The client's Maximum Packet Size may lower it.
        #[setting(Local)]
        #[bounds(ByteSize(1).., "must be at least 1")]
        pub answer_size: ByteSize = ByteSize::kib(256),
        /// The most concurrent reads of pages and lists from this node's disk. Each can hold about
        /// 2 MiB.
        ///
        /// It covers MQTT and HTTP. The node may also await that many reads from each other node. A
        /// request that waits 5 s for its turn at the disk fails as unavailable.
        #[setting(Local)]
        #[bounds(1.., "must be at least 1")]
        pub concurrent_reads: usize = 32,
        /// The most `$from/` subscriptions of one client, 0 to 10000. One with a wildcard counts
        /// once per partition.
        ///
        /// Further ones are refused with 0x97.
        #[setting(Local)]
        #[bounds(..=10_000, "must be at most 10000")]
        pub replays_per_client: u16 = 2048,
        /// The most concurrent reads for replays on this node.
        ///
        /// Further replays wait for their turn.
        #[setting(Local)]
        #[bounds(1.., "must be at least 1")]
        pub concurrent_replay_reads: u16 = 16,
        /// The time within which an expired message leaves all disks. It is also the upper bound
        /// for `cluster.erase_within`. A shorter time makes every node copy its log and its store
        /// more often.
        ///
        /// A message is hidden as soon as its Message Expiry Interval has passed, and later leaves
        /// the history, the queues and the logs. Twice in this time, if a message has expired,
        /// every node copies its log and its store, and reads its queued messages.
        #[serde(with = "humantime_serde")]
        #[setting(ClusterWide)]
        pub expire_within: Duration = ClusterSettings::default().expire_within,
        /// A longer deadline for erasing users and topics from old history, such as 30d; 0s means
        /// `cluster.erase_within`.
        ///
        /// The messages are still hidden at once, and those from the last `cluster.erase_within`
        /// still leave the disks in that time. Twice in this time, one paced pass rewrites the
        /// older files for all erasures since the last.
        #[serde(with = "humantime_serde")]
        #[setting(ClusterWide)]
        pub erase_old_within: Duration = ClusterSettings::default().erase_old_within,
        /// The most history files that the node keeps open, at least 16.
        ///
        /// Others are opened for each read.
        #[setting(Local)]
        pub open_files: u64 = ClusterConfig::default().history_files_max,
        /// The memory for the indexes of history files, at least 64KiB. A GiB of history needs
        /// about 40KiB.
        ///
        /// Others are read again when they are needed.
        #[setting(Local)]
        pub index_memory: ByteSize = ByteSize(ClusterConfig::default().history_index_bytes),
        /// The bytes per second at which the node copies history from other replicas.
        ///
        /// It does so for a replica that moves to it, or to repair one.
        #[setting(Local)]
        pub copy_rate: ByteSize = ByteSize(ClusterConfig::default().copy_bytes_per_s),
        /// How often the node reads its history, memberships and queued messages to find and repair
        /// damage; 0s means never.
        ///
        /// Repairs come from other replicas. The first time is at most 10 minutes after the node's
        /// start.
        #[serde(with = "humantime_serde")]
        #[setting(Local)]
        pub verify_every: Duration = ClusterConfig::default().verify_every,
        /// The bytes per second of that verification.
        #[setting(Local)]
        pub verify_rate: ByteSize = ByteSize(ClusterConfig::default().verify_bytes_per_s),
    }
}

impl HistoryConfig {
    pub(crate) fn answer_bytes(&self) -> usize {
        usize::try_from(self.answer_size.as_u64()).unwrap_or(usize::MAX)
    }
}
