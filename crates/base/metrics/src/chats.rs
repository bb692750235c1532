//! The metrics of memberships, chat lists, amendments and push events.

crate::description::declare! {
    /// Edits and deletes checked against their originals, by result: verified, refused, gone (no
    /// such message) or failed.
    AMENDMENTS_TOTAL: Counter(kind = ["edit", "delete"], result = ["verified", "refused", "gone", "failed"]) = "magpie_amendments_total";
    /// Chat lists that were answered with reset, because of a restore.
    CHAT_LIST_RESETS_TOTAL: Counter = "magpie_chat_list_resets_total";
    /// Markers and mutes that were throttled by history.requests_per_second or
    /// history.pending_requests.
    CHAT_MARKS_THROTTLED_TOTAL: Counter = "magpie_chat_marks_throttled_total";
    /// Chats read for chat lists and for POST /unread.
    // Chats that got no row count too.
    CHAT_ROWS_READ_TOTAL: Counter = "magpie_chat_rows_read_total";
    /// Rows of chat lists that were incomplete, because too many quiet messages follow the newest one.
    CHAT_SEARCHES_STOPPED_TOTAL: Counter = "magpie_chat_searches_stopped_total";
    /// Watches that ended with stale: they missed notices, or lost their permission.
    CHAT_WATCHES_ENDED_TOTAL: Counter = "magpie_chat_watches_ended_total";
    /// Chats that clients of this node watch.
    CHATS_WATCHED: Gauge = "magpie_chats_watched";
    /// 1 if clients must log in and there are memberships, but no ACL rule protects the groups.
    GROUPS_EXPOSED: Gauge = "magpie_groups_exposed";
    /// Memberships added, changed or removed through this node.
    MEMBERSHIP_CHANGES_TOTAL: Counter = "magpie_membership_changes_total";
    /// Remaining steps of moving this node's memberships from the store to files.
    MEMBERSHIP_CONVERSION_STEPS: Gauge = "magpie_membership_conversion_steps";
    /// Size of this node's membership files, including outdated records.
    MEMBERSHIP_FILE_BYTES: Gauge = "magpie_membership_file_bytes";
    /// Rewrites of membership files.
    // The causes are compaction, an erasure, a repair and the conversion.
    MEMBERSHIP_FILE_REWRITES_TOTAL: Counter = "magpie_membership_file_rewrites_total";
    /// Changes of memberships that got status 503, because they were not confirmed in time.
    MEMBERSHIP_REQUESTS_UNCONFIRMED_TOTAL: Counter = "magpie_membership_requests_unconfirmed_total";
    /// Users whose changed memberships are not in effect on all nodes yet. Leader only.
    MEMBERSHIP_USERS_UNCONFIRMED: Gauge(partition) = "magpie_membership_users_unconfirmed";
    /// Group memberships. Leader only.
    MEMBERSHIPS: Gauge(partition) = "magpie_memberships";
    /// Group memberships refused because of cluster.memberships_max, cluster.user_memberships_max or memory_max.
    MEMBERSHIPS_REFUSED_TOTAL: Counter = "magpie_memberships_refused_total";
    /// Push events published. Leader only.
    PUSH_EVENTS_TOTAL: Counter = "magpie_push_events_total";
    /// Age of the oldest message whose push events are being composed. Leader only.
    // It is 0 between rounds.
    PUSH_LAG_SECONDS: Gauge(partition) = "magpie_push_lag_seconds";
    /// Mentions that push events ignore, beyond 10,000 by one sender in one chat and round.
    PUSH_MENTIONS_DROPPED_TOTAL: Counter = "magpie_push_mentions_dropped_total";
    /// Clients named in push events, counted once per event.
    PUSH_NOTIFICATIONS_TOTAL: Counter = "magpie_push_notifications_total";
    /// Push events that withdraw a deleted message. Leader only.
    PUSH_WITHDRAWALS_TOTAL: Counter = "magpie_push_withdrawals_total";
}
