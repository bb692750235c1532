//! The metrics of the cluster: its members, Raft groups, time and backups.

crate::description::declare! {
    /// When the newest stored backup began, in Unix seconds; 0 if there is none.
    BACKUP_LAST_TIMESTAMP_SECONDS: Gauge = "magpie_backup_last_timestamp_seconds";
    /// Replicas whose checkpoints wait for a running backup.
    BACKUP_PINNED_CHECKPOINTS: Gauge = "magpie_backup_pinned_checkpoints";
    /// Disk space of the backup that this node collects or sends.
    BACKUP_SPOOL_BYTES: Gauge = "magpie_backup_spool_bytes";
    /// Backups that this node began and could not send completely.
    BACKUPS_FAILED_TOTAL: Counter = "magpie_backups_failed_total";
    /// 1 once this node has cluster time. Until then, expiry and scheduled messages wait.
    CLOCK_AGREED: Gauge = "magpie_clock_agreed";
    /// The jump of cluster time during `cluster.clock_hold`; negative for a jump back.
    CLOCK_HELD_JUMP_SECONDS: Gauge = "magpie_clock_held_jump_seconds";
    /// How far this node's system clock is ahead of cluster time; negative if it is behind.
    CLOCK_OFFSET_SECONDS: Gauge = "magpie_clock_offset_seconds";
    /// Nodes with another cluster secret: different (another first secret), refused (no secret in
    /// common) or caller (refused by this node).
    CLUSTER_SECRET_MISMATCHES: Gauge(state) = "magpie_cluster_secret_mismatches";
    /// Cluster secrets that this node accepts: 2 during a rotation, otherwise 1.
    CLUSTER_SECRETS: Gauge = "magpie_cluster_secrets";
    /// Expiry time of the inter-node TLS certificate, in Unix seconds.
    CLUSTER_TLS_CERTIFICATE_EXPIRES_SECONDS: Gauge = "magpie_cluster_tls_certificate_expires_seconds";
    /// Estimated memory of the routes, users, ACL rules and bans on this node.
    CONTROL_MEMORY_BYTES: Gauge = "magpie_control_memory_bytes";
    /// Seeds of this node that belong to another cluster, or to a separate copy of this one.
    FOREIGN_SEEDS: Gauge = "magpie_foreign_seeds";
    /// The used part of a partition's share of a limit. At 1, requests are refused. Leader only.
    LIMIT_USED_RATIO: Gauge(group, setting) = "magpie_limit_used_ratio";
    /// Links that work in only one direction or only for small packets, on every route.
    LINKS_BROKEN: Gauge = "magpie_links_broken";
    /// 1 while a node is slow or set aside for this cause: disk, network, cpu or crashes.
    MEMBER_SLOW: Gauge(member, cause) = "magpie_member_slow";
    /// Nodes of the cluster by their recorded state, which changes only with a quorum.
    MEMBERS: Gauge(state) = "magpie_members";
    /// Nodes that respond to this node, itself included.
    MEMBERS_REACHABLE: Gauge = "magpie_members_reachable";
    /// Nodes that this node reaches only through a third one.
    MEMBERS_RELAYED: Gauge = "magpie_members_relayed";
    /// Nodes that do not respond to this node.
    MEMBERS_UNREACHABLE: Gauge = "magpie_members_unreachable";
    /// 1 while this node is out of service because it is slow or keeps crashing.
    NODE_SET_ASIDE: Gauge = "magpie_node_set_aside";
    /// 1 if this node is a standby.
    NODE_STANDBY: Gauge = "magpie_node_standby";
    /// How far the standby is behind; infinite while that is unknown, and absent without a standby.
    STANDBY_LAG_SECONDS: Gauge = "magpie_standby_lag_seconds";
    /// Calls that queried partitions on other nodes.
    // One call may carry many queries.
    PARTITION_CALLS_TOTAL: Counter = "magpie_partition_calls_total";
    /// Linearizable reads that needed the leader's heartbeats, as during an election.
    PARTITION_READ_FALLBACKS_TOTAL: Counter = "magpie_partition_read_fallbacks_total";
    /// Linearizable reads of a partition, as for a connect or a chat list.
    PARTITION_READS_TOTAL: Counter = "magpie_partition_reads_total";
    /// Partitions without a majority, whose requests fail at once.
    PARTITIONS_UNAVAILABLE: Gauge = "magpie_partitions_unavailable";
    /// Partitions with fewer replicas than the replication factor and the members allow.
    // A replica counts once it has copied its history, and while its member is down.
    PARTITIONS_UNDER_REPLICATED: Gauge = "magpie_partitions_under_replicated";
    /// How many more nodes may fail before some Raft group loses its majority.
    // Only voters that respond and have caught up count.
    FAILURES_TOLERATED: Gauge = "magpie_failures_tolerated";
    /// Replicas by state: down, copying, missing, surplus, or unplaced (no node fits). One replica
    /// can be in several states.
    REPLICAS_PENDING: Gauge(state) = "magpie_replicas_pending";
    /// The number of replicas that each partition should have.
    REPLICATION_FACTOR: Gauge = "magpie_replication_factor";
    /// Committed entries that this node has not applied.
    RAFT_APPLY_LAG_ENTRIES: Gauge(group) = "magpie_raft_apply_lag_entries";
    /// Entries in this node's log that are not committed.
    RAFT_COMMIT_LAG_ENTRIES: Gauge(group) = "magpie_raft_commit_lag_entries";
    /// Commit index of the group.
    RAFT_COMMITTED_ENTRIES_TOTAL: Counter(group) = "magpie_raft_committed_entries_total", copied;
    /// 1 if this node knows a leader of the group.
    RAFT_HAS_LEADER: Gauge(group) = "magpie_raft_has_leader";
    /// 1 if a leader of the group with a quorum has responded to this node recently.
    RAFT_HAS_QUORUM: Gauge(group) = "magpie_raft_has_quorum";
    /// 1 if this node leads the group.
    RAFT_LEADING: Gauge(group) = "magpie_raft_leading";
    /// Size of the log that `cluster.log_hold` keeps for an absent or lagging replica.
    RAFT_LOG_HELD_BYTES: Gauge(group) = "magpie_raft_log_held_bytes";
    /// Raft term of the group, as this node knows it.
    RAFT_TERM: Gauge(group) = "magpie_raft_term";
    /// Estimated memory of a replica, by part.
    REPLICA_MEMORY_BYTES: Gauge(group, part) = "magpie_replica_memory_bytes";
    /// The memory that a replica may use; absent without a limit.
    REPLICA_MEMORY_SHARE_BYTES: Gauge(group) = "magpie_replica_memory_share_bytes";
    /// The used part of magpie_replica_memory_share_bytes. The partition refuses growth at about 1.
    REPLICA_MEMORY_USED_RATIO: Gauge(group) = "magpie_replica_memory_used_ratio";
    /// Replicas that had lost acknowledged log entries.
    REPLICAS_ROLLED_BACK_TOTAL: Counter = "magpie_replicas_rolled_back_total";
    /// Slow nodes that were set aside. Control leader only.
    SET_ASIDE_TOTAL: Counter = "magpie_set_aside_total";
    /// A digest of the settings of the publish check, chats and scheduled messages, comparable
    /// across releases.
    // It is 0 if none is set.
    SETTINGS_DIGEST: Gauge = "magpie_settings_digest";
    /// A digest of all settings that must be equal, comparable within one release.
    SHARED_SETTINGS_DIGEST: Gauge(release) = "magpie_shared_settings_digest";
    /// Raft groups that the loss of this zone would leave without a majority.
    ZONE_DEPENDENT_GROUPS: Gauge(zone) = "magpie_zone_dependent_groups";
}
