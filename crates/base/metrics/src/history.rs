//! The metrics of history, replays, sinks and erasure.

crate::description::declare! {
    /// Notices of erasures that this node has published.
    ERASURE_NOTICES_TOTAL: Counter = "magpie_erasure_notices_total";
    /// Passes that removed erased topics and users from old history.
    ERASURE_OLD_PASSES_TOTAL: Counter = "magpie_erasure_old_passes_total";
    /// How long the oldest pending erasure has exceeded its deadline. Leader only.
    ERASURE_OVERDUE_SECONDS: Gauge(partition) = "magpie_erasure_overdue_seconds";
    /// Size of the record of completed erasures. Leader only.
    ERASURE_RECORD_BYTES: Gauge(partition) = "magpie_erasure_record_bytes";
    /// The part of cluster.erasure_record_bytes used since the last backup. Near 100, the next
    /// backup must be full.
    ERASURE_RECORD_UNSAVED_PERCENT: Gauge(partition) = "magpie_erasure_record_unsaved_percent";
    /// Failed attempts to clear the disk of erased messages, usually for lack of space.
    ERASURE_SCRUB_FAILURES_TOTAL: Counter = "magpie_erasure_scrub_failures_total";
    /// Times that this node cleared its disk of erased messages.
    ERASURE_SCRUBS_TOTAL: Counter = "magpie_erasure_scrubs_total";
    /// Erasures whose messages may still be on a disk. Leader only.
    ERASURES_PENDING: Gauge(partition) = "magpie_erasures_pending";
    /// Erasures of a message, a topic or a sender that were requested.
    ERASURES_TOTAL: Counter = "magpie_erasures_total";
    /// 1 while a partition awaits history from a backup.
    HISTORY_AWAITED: Gauge(partition) = "magpie_history_awaited";
    /// Times that a rule's budget dropped history within its retention period. Leader only.
    HISTORY_BUDGET_DROPS_TOTAL: Counter = "magpie_history_budget_drops_total";
    /// Size of a replica's history files, including the backlogs of sinks.
    HISTORY_BYTES: Gauge(partition) = "magpie_history_bytes";
    /// History files in which the background verification has found damage.
    HISTORY_DAMAGED_FILES_TOTAL: Counter = "magpie_history_damaged_files_total";
    /// Writes and deletions of the directories that name each topic's history files.
    HISTORY_DIRECTORY_UPDATES_TOTAL: Counter = "magpie_history_directory_updates_total";
    /// History files of a replica.
    HISTORY_FILES: Gauge(partition) = "magpie_history_files";
    /// Ranges of history that a replica lacks, because it is new or damaged.
    HISTORY_HOLES: Gauge(partition) = "magpie_history_holes";
    /// Memory for the indexes of history files; see history.index_memory.
    HISTORY_INDEX_BYTES: Gauge = "magpie_history_index_bytes";
    /// Applied log entries that a replica has not copied into history yet.
    HISTORY_LAG_ENTRIES: Gauge(partition) = "magpie_history_lag_entries";
    /// Ranges of history that this node gave up because no replica has an intact copy.
    HISTORY_LOSSES_TOTAL: Counter = "magpie_history_losses_total";
    /// Open history files; see history.open_files.
    HISTORY_OPEN_FILES: Gauge = "magpie_history_open_files";
    /// Running and waiting reads of pages and lists; see history.concurrent_reads.
    HISTORY_READS: Gauge = "magpie_history_reads";
    /// How long a replica has failed to copy its missing history.
    HISTORY_REPAIR_STALLED_SECONDS: Gauge(partition) = "magpie_history_repair_stalled_seconds";
    /// History that this node has copied from other replicas.
    HISTORY_REPAIRED_BYTES_TOTAL: Counter = "magpie_history_repaired_bytes_total";
    /// Time to answer a request to $history/, $chats/ or $timeline/, by kind: page, counts, chats,
    /// timeline or members.
    HISTORY_REQUEST_DURATION_SECONDS: Histogram(kind) = "magpie_history_request_duration_seconds";
    /// Requests for message history over HTTP or MQTT, by outcome: ok or the error code.
    HISTORY_REQUESTS_TOTAL: Counter(via = ["http", "mqtt"], outcome = ["ok", "rate_limited", "unavailable"]) = "magpie_history_requests_total";
    /// History that this node has received from magpie ctl restore-history.
    HISTORY_RESTORED_BYTES_TOTAL: Counter = "magpie_history_restored_bytes_total";
    /// History that this node has read in the background to find damage.
    HISTORY_VERIFIED_BYTES_TOTAL: Counter = "magpie_history_verified_bytes_total";
    /// When this node last finished verifying its history files, in Unix seconds.
    // It is absent before the first time.
    HISTORY_VERIFIED_TIMESTAMP_SECONDS: Gauge = "magpie_history_verified_timestamp_seconds";
    /// Failed attempts to write, merge or delete history files.
    HISTORY_WRITE_ERRORS_TOTAL: Counter = "magpie_history_write_errors_total";
    /// Size of the QoS 0 messages that wait to be stored; see cluster.qos0_buffer_bytes.
    QOS0_BUFFER_BYTES: Gauge(group) = "magpie_qos0_buffer_bytes";
    /// QoS 0 messages delivered but not stored for history and sinks, by reason: overflow,
    /// history_quota, disk_full, unavailable or takeover.
    QOS0_DROPPED_TOTAL: Counter(reason = ["overflow", "history_quota", "disk_full", "unavailable", "takeover"]) = "magpie_qos0_dropped_total";
    /// QoS 0 messages stored for history and sinks.
    QOS0_STORED_TOTAL: Counter = "magpie_qos0_stored_total";
    /// Pages of replays before which messages may be missing.
    // History no longer has those messages, or the permission was lost.
    REPLAY_GAPS_TOTAL: Counter = "magpie_replay_gaps_total";
    /// Messages read from history for $from/ subscriptions.
    REPLAY_MESSAGES_TOTAL: Counter = "magpie_replay_messages_total";
    /// Connections whose replays read history or wait to; see history.concurrent_replay_reads.
    REPLAY_READS: Gauge = "magpie_replay_reads";
    /// Size of one copy of a sink's backlog.
    SINK_BACKLOG_BYTES: Gauge(sink) = "magpie_sink_backlog_bytes";
    /// The size of its backlog above which a sink is suspended.
    SINK_BUDGET_BYTES: Gauge(sink) = "magpie_sink_budget_bytes";
    /// Messages that a sink's receiver has rejected for good. Leader only.
    SINK_DEAD_LETTERS_TOTAL: Counter(sink) = "magpie_sink_dead_letters_total";
    /// Messages that a sink's receiver has accepted. Leader only.
    SINK_DELIVERED_TOTAL: Counter(sink) = "magpie_sink_delivered_total";
    /// Messages that have expired or were erased in a sink's backlog.
    SINK_EXPIRED_MESSAGES: Gauge(sink) = "magpie_sink_expired_messages";
    /// Deliveries to a sink that ended in a retry or a pause.
    SINK_FAILURES_TOTAL: Counter(sink) = "magpie_sink_failures_total";
    /// Messages that a sink's condition or template has left out.
    SINK_FILTERED_MESSAGES: Gauge(sink) = "magpie_sink_filtered_messages";
    /// Messages in a sink's backlog. Like all gauges of sinks: control leader only.
    SINK_LAG_MESSAGES: Gauge(sink) = "magpie_sink_lag_messages";
    /// Age of the oldest message in a sink's backlog.
    SINK_LAG_SECONDS: Gauge(sink) = "magpie_sink_lag_seconds";
    /// Messages that a sink has missed while it was suspended.
    SINK_MISSED_MESSAGES: Gauge(sink) = "magpie_sink_missed_messages";
    /// 1 while a sink is paused, or its receiver refuses its address, login or permissions.
    SINK_PAUSED: Gauge(sink) = "magpie_sink_paused";
    /// QoS 0 and direct messages that match a sink's filters but are not sent.
    // A sink with qos0 skips no QoS 0 message.
    SINK_SKIPPED_TOTAL: Counter(sink) = "magpie_sink_skipped_total";
    /// 1 while a sink is suspended because its backlog has exceeded the budget.
    SINK_SUSPENDED: Gauge(sink) = "magpie_sink_suspended";
    /// 1 from the suspension of a sink until an operator resumes it, also if it collects again.
    SINK_GAP: Gauge(sink) = "magpie_sink_gap";
}
