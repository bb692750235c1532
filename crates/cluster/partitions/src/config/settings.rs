//! The section `[cluster]`: timing, retention and cluster-wide limits.

use std::time::Duration;

use bytesize::ByteSize;
use magpie_state::MembershipLimits;
use serde::{Deserialize, Serialize};

/// The default of [`ClusterSettings::will_wait`].
pub(super) const WILL_WAIT: Duration = Duration::from_secs(2);
/// A smaller outbox could block Will Messages and session ends forever.
const OUTBOX_BYTES_MIN: ByteSize = ByteSize::kib(64);

// The losses that a change of a setting can cause.
const JUMPS: &str = "after a jump of all clocks, messages expire and are published sooner, even if the clocks are wrong";
const QUEUED: &str = "queued messages beyond the new limit are deleted";
const RECORD: &str = "older erasures are deleted from the record, so a restore can undo them";

magpie_config::settings! {
    section = "cluster";

    /// Apart from the timing of Raft, these settings can change while the node runs.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields, default)]
    pub struct ClusterSettings {
        /// The longest stall of a disk, the network or a machine that is not a failure, up to a
        /// minute. Set it to at least ten times the p99.9 of fdatasync. The defaults marked
        /// "derived" follow it.
        ///
        /// Measure fdatasync on the data directory. On slow machines, you need to set only this one
        /// of the timing settings.
        #[serde(with = "humantime_serde")]
        #[setting(Equal)]
        pub pause_max: Duration = Duration::from_millis(500),
        /// Interval between the heartbeats of a Raft leader.
        #[serde(with = "humantime_serde")]
        #[setting(Equal, default_text = "derived: `\"200ms\"`")]
        pub heartbeat: Option<Duration> = None,
        /// Raft election timeout. An unresponsive leader is replaced after three to four times
        /// this.
        ///
        /// If it is set, `quorum_lost_after` and `down_after` are derived from it.
        #[serde(with = "humantime_serde")]
        #[setting(Equal, default_text = "derived: `\"500ms\"`")]
        pub election_timeout: Option<Duration> = None,
        /// After this time without a quorum, the node fails its readiness check.
        ///
        /// The load balancer then moves its clients. A node that reaches a majority of the nodes
        /// waits twice as long, which covers an election.
        #[serde(with = "humantime_serde")]
        #[setting(Equal, default_text = "derived: `\"1500ms\"`")]
        pub quorum_lost_after: Option<Duration> = None,
        /// A node that is unresponsive for this time is declared down, and its clients count as
        /// disconnected.
        ///
        /// The node stops serving them after at most half of this time, and closes their
        /// connections shortly before its end.
        #[serde(with = "humantime_serde")]
        #[setting(Equal, default_text = "derived: `\"10s\"`")]
        pub down_after: Option<Duration> = None,
        /// How long a node is down before its replicas are rebuilt on other nodes; 0s means never.
        ///
        /// Only nodes that have capacity take them. The node stays a member, and takes its share
        /// again if it returns. Below `log_hold`, replicas are copied that the node could have
        /// caught up on.
        #[serde(with = "humantime_serde")]
        #[setting(ClusterWide)]
        pub rebuild_after: Duration = Duration::from_secs(900),
        /// This node is set aside if its disk or its round trips keep taking this long, and four
        /// times as long as the other nodes'; 0s means never. Raise it on a distant node.
        ///
        /// By default, it is a tenth of `pause_max`.
        #[serde(with = "humantime_serde")]
        #[setting(Local, default_text = "derived: `\"50ms\"`")]
        pub slow_after: Option<Duration> = None,
        /// How long a reconnecting client's CONNACK waits for each node to deliver its earlier
        /// will, 10ms to 1m.
        ///
        /// The wait keeps the client's next QoS 0 messages from overtaking the will. Above 2s, it
        /// may be at most half of `session.publish_deadline`. A node that misses it gets a tenth of
        /// this time until it has kept up for five times this time.
        /// `magpie_will_waits_failed_total` counts the timeouts.
        #[serde(with = "humantime_serde")]
        #[setting(ClusterWide)]
        pub will_wait: Duration = WILL_WAIT,
        /// How long deletions by age, scheduled messages and the end of bans wait after most clocks
        /// have jumped by more than 5s, so that you can correct the clocks. 0s ends a hold.
        ///
        /// A hold also begins after all nodes were stopped for longer than this. It delays only the
        /// messages that were scheduled before, and expired messages are hidden at once. A jump
        /// that is corrected within this time deletes nothing. 0s raises an alarm until it is
        /// changed back.
        #[serde(with = "humantime_serde")]
        #[setting(ClusterWide, risk = Lowering(JUMPS))]
        pub clock_hold: Duration = Duration::from_secs(900),
        /// Bytes of log retained per Raft group for slow readers.
        ///
        /// This is beyond what replication needs. Older messages that sessions still need are
        /// stored separately.
        #[setting(ClusterWide)]
        pub log_retain_bytes: ByteSize = ByteSize::mib(64),
        /// Maximum age of the retained log.
        #[serde(with = "humantime_serde")]
        #[setting(ClusterWide)]
        pub log_retain: Duration = Duration::from_secs(60),
        /// How long this node keeps the log entries that an absent node has missed; 0 turns that
        /// off. A node that returns later copies its replicas whole.
        ///
        /// A node also copies them whole if it has missed an erasure batch, or more than a Raft
        /// group's share of 1 GiB beyond `log_retain_bytes`. Nothing is held while the disk has
        /// less than 1 GiB free.
        #[serde(with = "humantime_serde")]
        #[setting(Local)]
        pub log_hold: Duration = Duration::from_secs(900),
        /// Bytes of queued messages that a partition stores beyond its log. Above the limit, the
        /// users with the most queued bytes lose their oldest messages.
        ///
        /// They are counted in `magpie_messages_lost_total`. The setting also limits the log that a
        /// partition holds while it cannot determine which messages are needed.
        #[setting(ClusterWide, risk = Lowering(QUEUED))]
        pub message_hold_bytes: ByteSize = ByteSize::gib(4),
        /// How long a message stays queued after the log was trimmed; 0s means as long as a session
        /// needs it.
        ///
        /// Older messages are dropped, and counted in `magpie_messages_lost_total` and in each
        /// affected session.
        #[serde(with = "humantime_serde")]
        #[setting(ClusterWide, risk = Limiting(QUEUED))]
        pub message_hold_age: Duration = Duration::ZERO,
        /// The time within which erased messages leave all disks. A shorter time makes every node
        /// copy its log and its store more often.
        ///
        /// The messages are hidden at once. The work is done in batches, at most twice in this
        /// time. A shorter `history.expire_within` takes precedence.
        #[serde(with = "humantime_serde")]
        #[setting(ClusterWide)]
        #[bounds(Duration::from_secs(1).., "must be at least 1s")]
        pub erase_within: Duration = Duration::from_secs(3600),
        /// How long a completed erasure stays in the record that restores apply. Keep it at least
        /// as long as your backups.
        ///
        /// `magpie ctl erasure export` prints the record.
        #[serde(with = "humantime_serde")]
        #[setting(ClusterWide, risk = Lowering(RECORD))]
        pub erasure_record_age: Duration = Duration::from_secs(90 * 86_400),
        /// The most disk space for that record, at 67 bytes per erasure. Above the limit, the
        /// oldest erasures are dropped.
        ///
        /// Every backup contains the record, and each partition gets an equal share of the limit.
        /// First the deletes of users who have more than a sixteenth of a share are dropped, and
        /// then the erasures of the most numerous kind.
        #[setting(ClusterWide, risk = Lowering(RECORD))]
        pub erasure_record_bytes: ByteSize = ByteSize::mib(64),
        /// Up to 64 limits on queued messages by topic, each with a `filter`, and `age`, `bytes` or
        /// both. Write `[[cluster.retention]]` tables in a file, `[{filter="a/#",age="1h"}]` in a
        /// variable, and JSON for `magpie ctl settings set`.
        ///
        /// An example in JSON is `[{"filter": "telemetry/#", "age": "1h", "bytes": "1GiB"}]`.
        /// `bytes` applies to the whole cluster; for a filter with a wildcard, each partition gets
        /// an equal share.
        #[setting(ClusterWide, visibility = Public, risk = Lowering(QUEUED))]
        pub retention: Vec<RetentionRule> = Vec::new(),
        /// Maximum number of persistent sessions in the cluster.
        ///
        /// Each partition accepts its share. At the limit, a CONNECT that would create another is
        /// refused with 0x97. Light users have a reserve beyond the limit, as large as the part of
        /// the heaviest user.
        #[setting(ClusterWide)]
        pub sessions_max: u64 = 5_000_000,
        /// Maximum number of sessions per user, persistent or not; 0 means no limit. Up to twice as
        /// many may be accepted.
        ///
        /// The limit applies to the whole cluster. At the limit, a CONNECT that would create
        /// another session is refused with 0x97.
        #[setting(ClusterWide)]
        pub user_sessions_max: u64 = 0,
        /// Maximum number of group memberships in the cluster.
        ///
        /// Each partition stores its share. At the limit, a new one is refused with HTTP 409.
        /// `magpie_memberships` shows the current number.
        #[setting(ClusterWide)]
        pub memberships_max: u64 = 20_000_000,
        /// Maximum number of group memberships of one user, 1 to 25000.
        ///
        /// At the limit, a new one is refused with HTTP 409.
        #[setting(ClusterWide)]
        #[bounds(1..=MembershipLimits::USER_MAX, "must be 1 to 25000")]
        pub user_memberships_max: u64 = 10_000,
        /// Maximum number of retained messages in the cluster.
        ///
        /// Each partition stores its share. At the limit, a retained QoS 1 or 2 message for a new
        /// topic is refused with 0x97, and a QoS 0 message or a will is delivered but not retained.
        /// Light users have a reserve beyond the limit, as large as the part of the heaviest user.
        #[setting(ClusterWide)]
        pub retained_max: u64 = 1_000_000,
        /// Maximum size of all retained messages in the cluster, headers included.
        ///
        /// The policy is that of `retained_max`, and also applies to a replacement that is larger.
        /// If that is a QoS 0 message or a will, it removes the old message.
        #[setting(ClusterWide)]
        pub retained_bytes_max: ByteSize = ByteSize::gib(1),
        /// Whether client events, such as connects and disconnects, are published under `$events/`. A subscriber needs an ACL rule that allows reading
        /// them.
        #[setting(ClusterWide)]
        pub events: bool = false,
        /// Whether each connection that ends is published to `$events/connections/CLIENT`.
        ///
        /// The event has the connection's times, node, address and cause. With a history rule on
        /// `$events/connections/+`, `magpie ctl clients show` lists a client's recent connections.
        /// This does not need `events`.
        #[setting(ClusterWide)]
        pub connection_events: bool = false,
        /// Up to 64 topic filters whose QoS 1 and 2 messages cause push events on `$events/push/N`,
        /// which name the clients that have not acknowledged them.
        ///
        /// An event names the offline or unresponsive clients that have not acknowledged a topic's
        /// newest message. This does not need `events`.
        #[serde(deserialize_with = "magpie_config::list")]
        #[setting(ClusterWide, visibility = Public)]
        pub push_filters: Vec<String> = Vec::new(),
        /// Topic filters whose push events name the members of a chat who have not read its newest
        /// message. It takes precedence over `push_filters`.
        ///
        /// A member who has muted the chat is named only if mentioned. Members need no session.
        #[serde(deserialize_with = "magpie_config::list")]
        #[setting(ClusterWide, visibility = Public)]
        pub member_push_filters: Vec<String> = Vec::new(),
        /// Topic filters of public channels, whose push events name only the mentioned members. It
        /// takes precedence over `push_filters` and `member_push_filters`.
        ///
        /// Such a topic gets one push event with `"broadcast": true`.
        #[serde(deserialize_with = "magpie_config::list")]
        #[setting(ClusterWide, visibility = Public)]
        pub broadcast_push_filters: Vec<String> = Vec::new(),
        /// Enables read markers and chat lists (`$chats/`), timelines (`$timeline/`), and the user
        /// property `magpie-quiet`.
        #[setting(ClusterWide)]
        pub chats: bool = false,
        /// Reports to the clients that watch a chat which of its members with `receipts` are
        /// online.
        #[setting(ClusterWide)]
        pub chat_presence: bool = false,
        /// Enables scheduled messages, which are published to `$delayed/SECONDS/TOPIC`.
        #[setting(ClusterWide)]
        pub delayed: bool = false,
        /// The longest delay of a scheduled message.
        ///
        /// A longer one is refused with 0x90.
        #[serde(with = "humantime_serde")]
        #[setting(ClusterWide)]
        #[bounds(Duration::from_secs(1).., "must be at least 1s")]
        pub delay_max: Duration = Duration::from_secs(365 * 86_400),
        /// Maximum number of scheduled messages in the cluster.
        ///
        /// Each partition stores its share. At the limit, a new one is refused with 0x97.
        /// `magpie_delayed_messages` shows the current number. Light users have a reserve beyond
        /// the limit, as large as the part of the heaviest user.
        #[setting(ClusterWide)]
        pub delayed_max: u64 = 2_000_000,
        /// Maximum size of all scheduled messages in the cluster, headers included. Every replica
        /// holds them in memory.
        ///
        /// The policy is that of `delayed_max`.
        #[setting(ClusterWide)]
        pub delayed_bytes_max: ByteSize = ByteSize::mib(512),
        /// Maximum number of one user's scheduled messages in each partition.
        ///
        /// It therefore also limits those in one topic. The policy is that of `delayed_max`.
        #[setting(ClusterWide)]
        pub user_delayed_max: u64 = 10_000,
        /// Maximum size of one user's scheduled messages in each partition.
        ///
        /// The policy is that of `delayed_max`.
        #[setting(ClusterWide)]
        pub user_delayed_bytes_max: ByteSize = ByteSize::mib(4),
        /// Minimum time between two push events for one client and topic, 1s to 1h.
        ///
        /// The messages in between are reported together.
        #[serde(with = "humantime_serde")]
        #[setting(ClusterWide)]
        #[bounds(Duration::from_secs(1)..=Duration::from_secs(3600), "must be 1s to 1h")]
        pub push_interval: Duration = Duration::from_secs(5),
        /// How long a client has to acknowledge a message before a push event names it, up to 1m. A lower value notifies offline clients sooner, and
        /// names more clients on slow networks.
        #[serde(with = "humantime_serde")]
        #[setting(ClusterWide)]
        #[bounds(..=Duration::from_secs(60), "must be at most 1m")]
        pub push_delay: Duration = Duration::from_secs(3),
        /// How much of the start of a payload a push event includes, up to 4KiB. Every reader of `$events/push/N` sees it.
        #[setting(ClusterWide)]
        #[bounds(..=ByteSize::kib(4), "must be at most 4KiB")]
        pub push_payload_bytes: ByteSize = ByteSize(0),
        /// Maximum number of idempotency keys (`magpie-key`) in the cluster. The default allows
        /// about 3,000 messages with keys per second, spread over many topics.
        ///
        /// Each partition stores its share, at about 40 bytes per key. A key detects retries for
        /// ten minutes and is stored for up to 20. At the limit, a message with a new key is
        /// refused with 0x97. `magpie_message_keys` shows the current number. Light users have a
        /// reserve beyond the limit, as large as the part of the heaviest user.
        #[setting(ClusterWide)]
        pub keys_max: u64 = 4_000_000,
        /// Maximum size of the wills and session ends that one partition has queued for other
        /// partitions.
        ///
        /// At the limit, further ones are delayed but not lost, and a CONNECT that would end a
        /// session or trigger a will at once is refused with 0x97 (MQTT 3.1.1: 0x03). Light users
        /// have a reserve beyond the limit, as large as the part of the heaviest user.
        #[setting(ClusterWide)]
        #[bounds(OUTBOX_BYTES_MIN.., "must be at least 64KiB; this limit cannot be disabled")]
        pub outbox_bytes_max: ByteSize = ByteSize::mib(64),
        /// Maximum size of the queued messages of one session. Above the limit, that session loses
        /// its oldest messages.
        ///
        /// The size includes headers. The losses are counted in `magpie ctl sessions show` and in
        /// `magpie_session_messages_lost_total`. A session may exceed the limit for a while: it is
        /// checked about every ten seconds, while the client is offline, and only if the whole
        /// cluster has more than this queued.
        #[setting(ClusterWide, risk = Lowering(QUEUED))]
        pub session_bytes_max: ByteSize = ByteSize::mib(256),
        /// Maximum size of the QoS 0 messages that wait on this node for one partition to store
        /// them. Further messages miss history and sinks.
        ///
        /// It is at least 4KiB. One user can fill half of it, and is slowed down before that.
        /// Further messages are still delivered, and history reports a gap. A node with little
        /// memory uses less.
        #[setting(Local)]
        #[bounds(ByteSize::kib(4).., "must be at least 4KiB")]
        pub qos0_buffer_bytes: ByteSize = ByteSize::mib(8),
        /// Maximum number of unacknowledged messages per partition that are assigned to one member
        /// of a shared subscription.
        ///
        /// Further messages go to other members. If all members are at the limit, the group falls
        /// behind and its messages stay in the log.
        #[setting(ClusterWide)]
        #[bounds(1.., "must be at least 1")]
        pub share_window: usize = 256,
        /// A QoS 1 message of a shared subscription becomes a dead letter when this many connections
        /// have ended before they acknowledged it. With 0, it is redelivered without end.
        #[setting(ClusterWide)]
        #[bounds(Vec::from_iter((4..=100).chain([0])), "must be 4 to 100, or 0 to count no failures")]
        pub share_attempts_max: u8 = 5,
        /// Disconnects a member of a shared subscription that owes an acknowledgement, and has sent
        /// none for this long. 0s turns it off.
        ///
        /// That counts as a failure of its messages.
        #[serde(with = "humantime_serde")]
        #[setting(ClusterWide)]
        pub share_ack_timeout: Duration = Duration::ZERO,
        /// The most bytes of dead letters of shared subscriptions in each partition. Messages that
        /// members refuse may take half, and further ones are discarded.
        ///
        /// The limit is at most a quarter of the partition's share of `message_hold_bytes`. Beyond
        /// the limit, a message that ends connections is redelivered.
        #[setting(ClusterWide)]
        pub share_dead_letter_bytes: ByteSize = ByteSize::mib(64),
        /// How long a node keeps announcing a topic filter after its last unsubscription.
        ///
        /// A client may subscribe again meanwhile, and the other nodes then need no update.
        #[serde(with = "humantime_serde")]
        #[setting(ClusterWide)]
        pub route_linger: Duration = Duration::from_secs(30),
        /// With this many memberships of its clients below a prefix such as `app/chat/`, a node
        /// announces only `app/chat/#`, and receives all QoS 0 messages below it.
        ///
        /// A connect then writes no routes. The value is at least 1.
        #[setting(ClusterWide)]
        #[bounds(1.., "must be at least 1")]
        pub membership_routes_max: usize = 256,
        /// The setting `history.expire_within`, which also bounds `erase_within`.
        #[serde(skip)]
        pub expire_within: Duration = Duration::from_secs(86_400),
        /// The setting `history.erase_old_within`. Zero means `erase_within`.
        #[serde(skip)]
        pub erase_old_within: Duration = Duration::ZERO,
        /// Set from the start until the node has its cluster's values. Meanwhile it is not ready, and
        /// as a leader it neither deletes by these values nor proposes them.
        #[serde(skip)]
        pub is_provisional: bool = false,
    }
}

/// One `[[cluster.retention]]`: an age or size limit on the queued messages of the topics that match a filter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RetentionRule {
    /// The Topic Filter that selects the messages.
    pub filter: String,
    /// Older messages are dropped.
    #[serde(default, with = "humantime_serde")]
    pub age: Option<Duration>,
    /// Above this many bytes in the cluster, the heaviest users lose their oldest messages. For a
    /// filter with a wildcard, the limit is divided evenly among the partitions.
    #[serde(default)]
    pub bytes: Option<ByteSize>,
}
