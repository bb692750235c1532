//! The metrics of messages: published, queued, retained and scheduled.

crate::description::declare! {
    /// Size of the scheduled messages of a partition that this node leads.
    DELAYED_BYTES: Gauge(partition) = "magpie_delayed_bytes";
    /// Scheduled messages that became due in a partition that this node led: published, denied because the publisher was banned, deleted or no
    /// longer allowed, or expired because it was too late.
    DELAYED_DUE_TOTAL: Counter(result = ["published", "denied", "expired"]) = "magpie_delayed_due_total";
    /// Scheduled messages of a partition that this node leads.
    DELAYED_MESSAGES: Gauge(partition) = "magpie_delayed_messages";
    /// Direct messages queued for another node.
    LINK_QUEUED_MESSAGES: Gauge(node) = "magpie_link_queued_messages";
    /// Memory of the messages queued for connected clients: topic, payload and properties, plus about 300 bytes each.
    MAILBOX_BYTES: Gauge = "magpie_mailbox_bytes";
    /// Messages queued in memory for connected clients.
    MAILBOX_MESSAGES: Gauge = "magpie_mailbox_messages";
    /// Connections closed because their mailbox overflowed with QoS 1 or 2 messages.
    MAILBOX_OVERFLOWS_TOTAL: Counter = "magpie_mailbox_overflows_total";
    /// Idempotency keys stored in a partition that this node leads; at most its share of cluster.keys_max, plus the reserve for light users.
    MESSAGE_KEYS: Gauge(group) = "magpie_message_keys";
    /// Messages dropped instead of delivered to a subscriber, by reason. Only the reason link_full has the label qos.
    MESSAGES_DROPPED_TOTAL: Counter(reason, qos) = "magpie_messages_dropped_total";
    /// Memory of the topic index of a partition that this node leads.
    MESSAGES_INDEX_BYTES: Gauge(partition) = "magpie_messages_index_bytes";
    /// Queued messages that have moved from the log to payload files, in a partition that this node leads.
    MESSAGES_KEPT: Gauge(partition) = "magpie_messages_kept";
    /// Size of the messages in magpie_messages_kept.
    MESSAGES_KEPT_BYTES: Gauge(partition) = "magpie_messages_kept_bytes";
    /// Queued messages dropped from a partition that this node leads, by the limit that was reached: room (message_hold_bytes), age or bytes; or
    /// damage, if no replica had an intact copy.
    MESSAGES_LOST_TOTAL: Counter(partition, limit) = "magpie_messages_lost_total";
    /// The part of magpie_messages_lost_total that was not added to the lost messages of the affected sessions.
    MESSAGES_LOST_UNTOLD_TOTAL: Counter(partition) = "magpie_messages_lost_untold_total";
    /// Payload bytes from clients, by QoS.
    MESSAGES_RECEIVED_BYTES_TOTAL: Counter(qos) = "magpie_messages_received_bytes_total";
    /// PUBLISH packets from clients, by QoS.
    MESSAGES_RECEIVED_TOTAL: Counter(qos) = "magpie_messages_received_total";
    /// Queued messages that were damaged on this node, and were replaced by an intact copy.
    MESSAGES_REPAIRED_TOTAL: Counter = "magpie_messages_repaired_total";
    /// Payload bytes to clients, by QoS.
    MESSAGES_SENT_BYTES_TOTAL: Counter(qos) = "magpie_messages_sent_bytes_total";
    /// PUBLISH packets to clients, by QoS.
    MESSAGES_SENT_TOTAL: Counter(qos) = "magpie_messages_sent_total";
    /// Messages in the log of a partition that this node leads.
    MESSAGES_YOUNG: Gauge(partition) = "magpie_messages_young";
    /// Messages over a limit that an MQTT 3.1 or 3.1.1 client sent again after this node had disconnected it for one to the same topic.
    OVER_LIMIT_RESENDS_TOTAL: Counter = "magpie_over_limit_resends_total";
    /// Size of the payload files of this node's replica of a partition, including deleted messages.
    PAYLOAD_FILE_BYTES: Gauge(partition) = "magpie_payload_file_bytes";
    /// Payload files of this node's replica of a partition that have messages which are waiting for repair.
    PAYLOAD_FILES_DAMAGED: Gauge(partition) = "magpie_payload_files_damaged";
    /// Time from reading a PUBLISH at QoS 1 or 2 to writing its PUBACK or PUBREC. It excludes the time for which a client is throttled.
    PUBLISH_DURATION_SECONDS: Histogram = "magpie_publish_duration_seconds";
    /// Times that a client exceeded its publish rate limit and was throttled or disconnected.
    PUBLISH_RATE_EXCEEDED_TOTAL: Counter = "magpie_publish_rate_exceeded_total";
    /// Messages of MQTT 3.1 and 3.1.1 clients that exceeded a limit and were dropped, by reason: at QoS 0, on a forbidden topic, or because
    /// session.mqtt3_over_limit is drop.
    PUBLISHES_DROPPED_TOTAL: Counter(reason) = "magpie_publishes_dropped_total";
    /// Publishes refused because the disk is nearly full (disk_full), or because of a limit on retained messages or idempotency keys (retained),
    /// pending deletes (deletes), scheduled messages (delayed), a user's history (history_quota) or replicated state (memory).
    PUBLISHES_REFUSED_TOTAL: Counter(reason) = "magpie_publishes_refused_total";
    /// Receipts that were committed for the acknowledgements of this node's clients.
    RECEIPTS_TOTAL: Counter = "magpie_receipts_total";
    /// RETAIN flags of MQTT 3.1 and 3.1.1 clients that were ignored.
    RETAIN_IGNORED_TOTAL: Counter = "magpie_retain_ignored_total";
    /// Size of the retained messages of a partition that this node leads.
    RETAINED_BYTES: Gauge(group) = "magpie_retained_bytes";
    /// Retained QoS 0 messages that were delivered, but could not wait for their unavailable partition.
    RETAINED_DROPPED_TOTAL: Counter = "magpie_retained_dropped_total";
    /// Retained messages of a partition that this node leads.
    RETAINED_MESSAGES: Gauge(group) = "magpie_retained_messages";
    /// Messages that this node's replica of a partition did not retain because of retained_max, retained_bytes_max or memory_max.
    RETAINED_NOT_KEPT_TOTAL: Counter(group) = "magpie_retained_not_kept_total", copied;
    /// Retained QoS 0 messages replaced by a newer one on their topic before they were stored.
    RETAINED_REPLACED_TOTAL: Counter = "magpie_retained_replaced_total";
    /// Waits for pending retained messages that were abandoned because a node, link or partition was slow or failed.
    RETAINED_WAITS_FAILED_TOTAL: Counter = "magpie_retained_waits_failed_total";
    /// Topics about which the partitions that this node leads have asked a partition whether its sessions still need their messages.
    RETENTION_QUERY_TOPICS_TOTAL: Counter = "magpie_retention_query_topics_total";
    /// Entries in the routing table for direct messages.
    ROUTES: Gauge = "magpie_routes";
    /// Topic filters of this node that were refused because the cluster's routing table is full.
    ROUTES_REFUSED_TOTAL: Counter = "magpie_routes_refused_total";
    /// Applied entries that have not been passed to this node's subscribers.
    TAIL_LAG_ENTRIES: Gauge(group) = "magpie_tail_lag_entries";
}
