//! The metrics of sessions, subscriptions and wills.

crate::description::declare! {
    /// Connections that were taken over at least the fifth time in a row on this node, with at most two minutes in between: several devices use one
    /// client id.
    CLIENT_ID_CONFLICTS_TOTAL: Counter = "magpie_client_id_conflicts_total";
    /// Connection events that were dropped because too many were waiting in their partition.
    CONNECTION_EVENTS_DROPPED_TOTAL: Counter = "magpie_connection_events_dropped_total";
    /// Batches of wills, events and session ends from a partition that this node leads, which other partitions have not committed yet.
    OUTBOX_BATCHES: Gauge(group) = "magpie_outbox_batches";
    /// Size of the batches in magpie_outbox_batches; at most cluster.outbox_bytes_max, plus the reserve for light users and one command.
    OUTBOX_BYTES: Gauge(group) = "magpie_outbox_bytes";
    /// The part of cluster.outbox_bytes_max that magpie_outbox_bytes uses.
    OUTBOX_USED_RATIO: Gauge(group) = "magpie_outbox_used_ratio";
    /// Positions and packet ids that were not stored with a session because they exceeded a safety limit; should be 0.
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
    /// Sessions of a partition that this node leads: connected (attached) or offline (detached).
    SESSIONS: Gauge(group, state) = "magpie_sessions";
    /// Times that a session's queue exceeded session_bytes_max and its oldest messages were dropped.
    SESSIONS_CUT_TOTAL: Counter = "magpie_sessions_cut_total";
    /// The share of cluster.sessions_max of a partition that this node leads.
    SESSIONS_MAX: Gauge(group) = "magpie_sessions_max";
    /// CONNECT packets refused because of cluster.sessions_max.
    SESSIONS_REFUSED_TOTAL: Counter = "magpie_sessions_refused_total";
    /// Messages dispatched to members of shared subscriptions and not yet acknowledged, in a partition that this node leads.
    SHARE_OPEN_MESSAGES: Gauge(partition) = "magpie_share_open_messages";
    /// Messages ready to be dispatched to members of shared subscriptions, in a partition that this node leads.
    SHARE_PENDING_MESSAGES: Gauge(partition) = "magpie_share_pending_messages";
    /// Messages that a member of a shared subscription did not acknowledge, and that were redelivered to another.
    SHARE_REDELIVERED_TOTAL: Counter = "magpie_share_redelivered_total";
    /// Connected members of shared subscriptions that have messages and have acknowledged none for 30 s.
    SHARE_STALLED_MEMBERS: Gauge = "magpie_share_stalled_members";
    /// Messages of a shared subscription that are not acknowledged, including those in flight. The leader of the control group reports it for 100 subscriptions.
    SHARE_BACKLOG_MESSAGES: Gauge(subscription) = "magpie_share_backlog_messages";
    /// The age of the oldest message in magpie_share_backlog_messages.
    SHARE_OLDEST_SECONDS: Gauge(subscription) = "magpie_share_oldest_seconds";
    /// Messages of shared subscriptions that were deleted because the last member unsubscribed or its session ended.
    SHARE_ABANDONED_TOTAL: Counter = "magpie_share_abandoned_total";
    /// Shared subscriptions with a persistent member that have stopped counting failures, because every message fails. The leader of the control group reports it.
    SHARE_FAILING_GROUPS: Gauge = "magpie_share_failing_groups";
    /// Dead letters that a sink or a shared subscription keeps. The leader of the control group reports it for all sinks and for 100 subscriptions.
    DEAD_LETTERS: Gauge(owner) = "magpie_dead_letters";
    /// Sinks, and shared subscriptions with a persistent member, that have no space for further dead letters. The leader of the control group reports it.
    DEAD_LETTERS_FULL: Gauge = "magpie_dead_letters_full";
    /// Messages that were discarded because their dead letters did not fit into the budget.
    DEAD_LETTERS_MISSED_TOTAL: Counter = "magpie_dead_letters_missed_total";
    /// Dead letters that were deleted for their age: after 14 days for a sink, and 7 days after the end of a share group.
    DEAD_LETTERS_EXPIRED_TOTAL: Counter = "magpie_dead_letters_expired_total";
    /// Distinct topic filters that connected clients subscribe to.
    SUBSCRIBED_FILTERS: Gauge = "magpie_subscribed_filters";
    /// Writes to this node's table of subscriptions. Each briefly delays the lookups of subscribers.
    SUBSCRIPTION_TABLE_WRITES_TOTAL: Counter = "magpie_subscription_table_writes_total", copied;
    /// Subscriptions of connected clients.
    SUBSCRIPTIONS: Gauge = "magpie_subscriptions";
    /// Session takeovers on this node. The old connection passed on its state (handed_over), was known to be gone (confirmed), or neither (fenced).
    TAKEOVERS_TOTAL: Counter(how = ["handed_over", "confirmed", "fenced"]) = "magpie_takeovers_total";
    /// CONNECT packets refused because of cluster.user_sessions_max.
    USER_SESSIONS_REFUSED_TOTAL: Counter = "magpie_user_sessions_refused_total";
    /// Batches of wills that a node did not confirm, because it was unreachable or slower than cluster.will_wait. The clients' next QoS 0 messages
    /// may have overtaken them there.
    WILL_WAITS_FAILED_TOTAL: Counter = "magpie_will_waits_failed_total";
    /// Wills that were dropped when they were due, because their clients had lost the permission.
    WILLS_DENIED_TOTAL: Counter = "magpie_wills_denied_total";
    /// Clients that were accepted before the will of their previous connection was committed, because the partition of its topic was unavailable.
    WILLS_LATE_TOTAL: Counter = "magpie_wills_late_total";
}
