//! The metrics of memberships, chat lists, amendments and push events.

crate::description::declare! {
    /// Edits and deletes that this node has checked against their originals, by the result: verified, refused, gone (a delete of a message that does
    /// not exist), or failed to read.
    AMENDMENTS_TOTAL: Counter(kind = ["edit", "delete"], result = ["verified", "refused", "gone", "failed"]) = "magpie_amendments_total";
    /// Chat lists with since that were answered with reset, because the cluster was restored in between.
    CHAT_LIST_RESETS_TOTAL: Counter = "magpie_chat_list_resets_total";
    /// Markers and mutes after which reading from their client paused, because of history.requests_per_second or history.pending_requests.
    CHAT_MARKS_THROTTLED_TOTAL: Counter = "magpie_chat_marks_throttled_total";
    /// Chats that this node has read for chat lists and for POST /unread, including those that got no row.
    CHAT_ROWS_READ_TOTAL: Counter = "magpie_chat_rows_read_total";
    /// Rows of chat lists that were incomplete, because too many quiet messages follow the newest one.
    CHAT_SEARCHES_STOPPED_TOTAL: Counter = "magpie_chat_searches_stopped_total";
    /// Watches that ended with stale: they missed notices, or lost their permission.
    CHAT_WATCHES_ENDED_TOTAL: Counter = "magpie_chat_watches_ended_total";
    /// Chats that clients of this node watch.
    CHATS_WATCHED: Gauge = "magpie_chats_watched";
    /// 1 if clients must log in and this node has memberships, but no ACL rule keeps other users out of the groups.
    GROUPS_EXPOSED: Gauge = "magpie_groups_exposed";
    /// Group memberships that were added, changed or removed through this node.
    MEMBERSHIP_CHANGES_TOTAL: Counter = "magpie_membership_changes_total";
    /// Steps that remain until this node's memberships have moved from the store to files.
    MEMBERSHIP_CONVERSION_STEPS: Gauge = "magpie_membership_conversion_steps";
    /// Size of this node's files of memberships, including outdated records.
    MEMBERSHIP_FILE_BYTES: Gauge = "magpie_membership_file_bytes";
    /// Files of memberships that were written again: for compaction, an erasure, a repair or the conversion.
    MEMBERSHIP_FILE_REWRITES_TOTAL: Counter = "magpie_membership_file_rewrites_total";
    /// Requests to change memberships that got status 503, because a node or a partition did not confirm them in time.
    MEMBERSHIP_REQUESTS_UNCONFIRMED_TOTAL: Counter = "magpie_membership_requests_unconfirmed_total";
    /// Users whose changed memberships are not in effect on all nodes yet, in a partition that this node leads.
    MEMBERSHIP_USERS_UNCONFIRMED: Gauge(partition) = "magpie_membership_users_unconfirmed";
    /// Group memberships in a partition that this node leads.
    MEMBERSHIPS: Gauge(partition) = "magpie_memberships";
    /// Group memberships refused because of cluster.memberships_max, cluster.user_memberships_max or memory_max.
    MEMBERSHIPS_REFUSED_TOTAL: Counter = "magpie_memberships_refused_total";
    /// Push events published for the partitions that this node leads.
    PUSH_EVENTS_TOTAL: Counter = "magpie_push_events_total";
    /// Age of the oldest message whose push events are being composed, in a partition that this node leads; 0 between rounds.
    PUSH_LAG_SECONDS: Gauge(partition) = "magpie_push_lag_seconds";
    /// Mentions that push events ignore, because their sender has mentioned 10,000 other users in the same chat and round.
    PUSH_MENTIONS_DROPPED_TOTAL: Counter = "magpie_push_mentions_dropped_total";
    /// Clients named in the events of magpie_push_events_total, counted once per event.
    PUSH_NOTIFICATIONS_TOTAL: Counter = "magpie_push_notifications_total";
    /// Events that withdraw a deleted message, for the partitions that this node leads.
    PUSH_WITHDRAWALS_TOTAL: Counter = "magpie_push_withdrawals_total";
}
