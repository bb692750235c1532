//! The metrics of sessions, subscriptions and wills.

crate::description::declare! {
    /// Repeated takeovers that indicate several devices with one client id.
    // They count from the fifth in a row on this node, with at most two minutes in between.
    CLIENT_ID_CONFLICTS_TOTAL: Counter = "magpie_client_id_conflicts_total";
    /// Connection events that were dropped because too many were waiting in their partition.
    CONNECTION_EVENTS_DROPPED_TOTAL: Counter = "magpie_connection_events_dropped_total";
    /// Batches of wills, events and session ends that other partitions have not committed yet.
    /// Leader only.
    OUTBOX_BATCHES: Gauge(group) = "magpie_outbox_batches";
    /// Size of the batches in magpie_outbox_batches.
    // It is at most cluster.outbox_bytes_max, plus the reserve for light users and one command.
    OUTBOX_BYTES: Gauge(group) = "magpie_outbox_bytes";
    /// The part of cluster.outbox_bytes_max that magpie_outbox_bytes uses.
    OUTBOX_USED_RATIO: Gauge(group) = "magpie_outbox_used_ratio";
    /// Positions and packet ids of sessions that exceeded a safety limit; should be 0.
    SESSION_ENTRIES_CUT_TOTAL: Counter(group) = "magpie_session_entries_cut_total", copied;
    /// Queued messages dropped because their client connected without permission for them.
    SESSION_MESSAGES_DENIED_TOTAL: Counter = "magpie_session_messages_denied_total";
    /// Queued messages that clients of this node discarded by connecting with Clean Start.
    SESSION_MESSAGES_DISCARDED_TOTAL: Counter = "magpie_session_messages_discarded_total";
    /// Queued messages dropped by cluster.session_bytes_max, counted for each session that lost them.
    SESSION_MESSAGES_LOST_TOTAL: Counter = "magpie_session_messages_lost_total";
    /// Reports of the delivery progress of this node's sessions to their partitions.
    SESSION_PROGRESS_TOTAL: Counter = "magpie_session_progress_total";
    /// Clean Starts that discarded queued messages, or a queue that could not be counted in time.
    SESSION_QUEUES_DISCARDED_TOTAL: Counter = "magpie_session_queues_discarded_total";
    /// Sessions, by state: attached (connected) or detached (offline). Leader only.
    SESSIONS: Gauge(group, state) = "magpie_sessions";
    /// Times that a session's queue exceeded session_bytes_max and its oldest messages were dropped.
    SESSIONS_CUT_TOTAL: Counter = "magpie_sessions_cut_total";
    /// A partition's share of cluster.sessions_max. Leader only.
    SESSIONS_MAX: Gauge(group) = "magpie_sessions_max";
    /// CONNECT packets refused because of cluster.sessions_max.
    SESSIONS_REFUSED_TOTAL: Counter = "magpie_sessions_refused_total";
    /// Messages that members of shared subscriptions have not acknowledged yet. Leader only.
    SHARE_OPEN_MESSAGES: Gauge(partition) = "magpie_share_open_messages";
    /// Messages ready for members of shared subscriptions. Leader only.
    SHARE_PENDING_MESSAGES: Gauge(partition) = "magpie_share_pending_messages";
    /// Unacknowledged messages of shared subscriptions that were redelivered to another member.
    SHARE_REDELIVERED_TOTAL: Counter = "magpie_share_redelivered_total";
    /// Connected members of shared subscriptions that have messages and have acknowledged none for 30 s.
    SHARE_STALLED_MEMBERS: Gauge = "magpie_share_stalled_members";
    /// Unacknowledged messages, including those in flight, for up to 100 shared subscriptions.
    /// Control leader only.
    SHARE_BACKLOG_MESSAGES: Gauge(subscription) = "magpie_share_backlog_messages";
    /// The age of the oldest message in magpie_share_backlog_messages.
    SHARE_OLDEST_SECONDS: Gauge(subscription) = "magpie_share_oldest_seconds";
    /// Messages of shared subscriptions deleted because the last member left.
    SHARE_ABANDONED_TOTAL: Counter = "magpie_share_abandoned_total";
    /// Shared subscriptions with a persistent member in which every message fails. Control leader
    /// only.
    // They have stopped counting failures.
    SHARE_FAILING_GROUPS: Gauge = "magpie_share_failing_groups";
    /// Dead letters of each sink, and of up to 100 shared subscriptions. Control leader only.
    DEAD_LETTERS: Gauge(owner) = "magpie_dead_letters";
    /// Sinks and shared subscriptions without space for further dead letters. Control leader only.
    // A shared subscription counts only if it has a persistent member.
    DEAD_LETTERS_FULL: Gauge = "magpie_dead_letters_full";
    /// Messages discarded because their dead letters did not fit.
    DEAD_LETTERS_MISSED_TOTAL: Counter = "magpie_dead_letters_missed_total";
    /// Dead letters deleted for their age.
    // That is after 14 days for a sink, and 7 days after the end of a share group.
    DEAD_LETTERS_EXPIRED_TOTAL: Counter = "magpie_dead_letters_expired_total";
    /// Distinct topic filters that connected clients subscribe to.
    SUBSCRIBED_FILTERS: Gauge = "magpie_subscribed_filters";
    /// Writes to this node's table of subscriptions.
    // Each briefly delays the lookups of subscribers.
    SUBSCRIPTION_TABLE_WRITES_TOTAL: Counter = "magpie_subscription_table_writes_total", copied;
    /// Subscriptions of connected clients.
    SUBSCRIPTIONS: Gauge = "magpie_subscriptions";
    /// Session takeovers. The old connection passed on its state (handed_over), was gone
    /// (confirmed), or neither (fenced).
    TAKEOVERS_TOTAL: Counter(how = ["handed_over", "confirmed", "fenced"]) = "magpie_takeovers_total";
    /// CONNECT packets refused because of cluster.user_sessions_max.
    USER_SESSIONS_REFUSED_TOTAL: Counter = "magpie_user_sessions_refused_total";
    /// Batches of wills that a node did not confirm within cluster.will_wait.
    // The clients' next QoS 0 messages may have overtaken them there.
    WILL_WAITS_FAILED_TOTAL: Counter = "magpie_will_waits_failed_total";
    /// Wills dropped because their clients had lost the permission.
    WILLS_DENIED_TOTAL: Counter = "magpie_wills_denied_total";
    /// Clients accepted before their previous will was committed, because its partition was
    /// unavailable.
    WILLS_LATE_TOTAL: Counter = "magpie_wills_late_total";
}
