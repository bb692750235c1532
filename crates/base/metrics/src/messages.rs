//! The metrics of messages: published, queued, retained and scheduled.

crate::description::declare! {
    /// Size of the scheduled messages. Leader only.
    DELAYED_BYTES: Gauge(partition) = "magpie_delayed_bytes";
    /// Scheduled messages that became due, by result: published, denied or expired. Leader only.
    // A message is denied if its publisher was banned or deleted, or is no longer allowed.
    DELAYED_DUE_TOTAL: Counter(result = ["published", "denied", "expired"]) = "magpie_delayed_due_total";
    /// Scheduled messages. Leader only.
    DELAYED_MESSAGES: Gauge(partition) = "magpie_delayed_messages";
    /// Direct messages queued for another node.
    LINK_QUEUED_MESSAGES: Gauge(node) = "magpie_link_queued_messages";
    /// Memory of the messages queued for connected clients; see mailbox.bytes_max.
    MAILBOX_BYTES: Gauge = "magpie_mailbox_bytes";
    /// Messages queued in memory for connected clients.
    MAILBOX_MESSAGES: Gauge = "magpie_mailbox_messages";
    /// Connections closed because their mailbox overflowed with QoS 1 or 2 messages.
    MAILBOX_OVERFLOWS_TOTAL: Counter = "magpie_mailbox_overflows_total";
    /// Stored idempotency keys; see cluster.keys_max. Leader only.
    MESSAGE_KEYS: Gauge(group) = "magpie_message_keys";
    /// Messages dropped instead of delivered, by reason. Only the reason link_full has the label
    /// qos.
    MESSAGES_DROPPED_TOTAL: Counter(reason, qos) = "magpie_messages_dropped_total";
    /// Memory of the topic index. Leader only.
    MESSAGES_INDEX_BYTES: Gauge(partition) = "magpie_messages_index_bytes";
    /// Queued messages that have moved from the log to payload files. Leader only.
    MESSAGES_KEPT: Gauge(partition) = "magpie_messages_kept";
    /// Size of the messages in magpie_messages_kept.
    MESSAGES_KEPT_BYTES: Gauge(partition) = "magpie_messages_kept_bytes";
    /// Queued messages dropped, by limit: room (cluster.message_hold_bytes), age, bytes, or damage
    /// (no intact copy). Leader only.
    MESSAGES_LOST_TOTAL: Counter(partition, limit) = "magpie_messages_lost_total";
    /// The part of magpie_messages_lost_total that the affected sessions do not count as lost.
    MESSAGES_LOST_UNTOLD_TOTAL: Counter(partition) = "magpie_messages_lost_untold_total";
    /// Payload bytes from clients, by QoS.
    MESSAGES_RECEIVED_BYTES_TOTAL: Counter(qos) = "magpie_messages_received_bytes_total";
    /// PUBLISH packets from clients, by QoS.
    MESSAGES_RECEIVED_TOTAL: Counter(qos) = "magpie_messages_received_total";
    /// Damaged queued messages that were replaced by an intact copy.
    MESSAGES_REPAIRED_TOTAL: Counter = "magpie_messages_repaired_total";
    /// Payload bytes to clients, by QoS.
    MESSAGES_SENT_BYTES_TOTAL: Counter(qos) = "magpie_messages_sent_bytes_total";
    /// PUBLISH packets to clients, by QoS.
    MESSAGES_SENT_TOTAL: Counter(qos) = "magpie_messages_sent_total";
    /// Messages in the log. Leader only.
    MESSAGES_YOUNG: Gauge(partition) = "magpie_messages_young";
    /// Messages over a limit that MQTT 3 clients resent after being disconnected for them.
    OVER_LIMIT_RESENDS_TOTAL: Counter = "magpie_over_limit_resends_total";
    /// Size of a replica's payload files, including deleted messages.
    PAYLOAD_FILE_BYTES: Gauge(partition) = "magpie_payload_file_bytes";
    /// Payload files of a replica that await repair.
    PAYLOAD_FILES_DAMAGED: Gauge(partition) = "magpie_payload_files_damaged";
    /// Time from reading a PUBLISH to writing its PUBACK or PUBREC, without throttling.
    PUBLISH_DURATION_SECONDS: Histogram = "magpie_publish_duration_seconds";
    /// Times that a client was throttled or disconnected for its publish rate.
    PUBLISH_RATE_EXCEEDED_TOTAL: Counter = "magpie_publish_rate_exceeded_total";
    /// Messages of MQTT 3 clients that exceeded a limit and were dropped, by reason.
    // They are dropped at QoS 0, on a forbidden topic, or if session.mqtt3_over_limit is drop.
    PUBLISHES_DROPPED_TOTAL: Counter(reason) = "magpie_publishes_dropped_total";
    /// Publishes refused, by reason: disk_full, retained (also for idempotency keys), deletes,
    /// delayed, history_quota or memory.
    PUBLISHES_REFUSED_TOTAL: Counter(reason) = "magpie_publishes_refused_total";
    /// Receipts that were committed for the acknowledgements of this node's clients.
    RECEIPTS_TOTAL: Counter = "magpie_receipts_total";
    /// RETAIN flags of MQTT 3 clients that were ignored.
    RETAIN_IGNORED_TOTAL: Counter = "magpie_retain_ignored_total";
    /// Size of the retained messages. Leader only.
    RETAINED_BYTES: Gauge(group) = "magpie_retained_bytes";
    /// Retained QoS 0 messages that were delivered, but could not wait for their unavailable partition.
    RETAINED_DROPPED_TOTAL: Counter = "magpie_retained_dropped_total";
    /// Retained messages. Leader only.
    RETAINED_MESSAGES: Gauge(group) = "magpie_retained_messages";
    /// Messages that a replica did not retain because of retained_max, retained_bytes_max or
    /// memory_max.
    RETAINED_NOT_KEPT_TOTAL: Counter(group) = "magpie_retained_not_kept_total", copied;
    /// Retained QoS 0 messages replaced by newer ones before they were stored.
    RETAINED_REPLACED_TOTAL: Counter = "magpie_retained_replaced_total";
    /// Abandoned waits for pending retained messages, because a node, link or partition was slow.
    RETAINED_WAITS_FAILED_TOTAL: Counter = "magpie_retained_waits_failed_total";
    /// Topics for which a partition asked whether sessions still need their messages. Leader only.
    RETENTION_QUERY_TOPICS_TOTAL: Counter = "magpie_retention_query_topics_total";
    /// Entries in the routing table for direct messages.
    ROUTES: Gauge = "magpie_routes";
    /// Topic filters refused because the cluster's routing table is full.
    ROUTES_REFUSED_TOTAL: Counter = "magpie_routes_refused_total";
    /// Applied entries that have not been passed to this node's subscribers.
    TAIL_LAG_ENTRIES: Gauge(group) = "magpie_tail_lag_entries";
}
