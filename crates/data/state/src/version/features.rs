//! The data format that introduced each feature. A released number never changes.

use super::Version;

/// Release 0.1.0: data format 1.
impl Version {
    /// The format of a node or a file that names none.
    pub const FIRST: Self = Self(1);
}

/// Release 0.2.0: data format 2.
impl Version {
    /// Publishes carry [idempotency keys](crate::PublishKey), and partitions limit their number.
    pub const IDEMPOTENCY_KEYS: Self = Self(2);
    /// Partitions store and report the positions of messages, from which their ids are made.
    pub const MESSAGE_IDS: Self = Self(2);
    /// A retained message names the user who published it.
    pub const RETAINED_OWNERS: Self = Self(2);
    /// Partitions publish session events to `$events`.
    pub const SESSION_EVENTS: Self = Self(2);
}

/// Release 0.2.0: data format 3.
impl Version {
    /// Share groups can deliver in order.
    pub const ORDERED_SHARES: Self = Self(3);
    /// Replicas compute digests of their state for comparison.
    pub const REPLICA_COMPARISON: Self = Self(3);
    /// The server changes the subscriptions of offline sessions.
    pub const SERVER_SUBSCRIPTIONS: Self = Self(3);
}

/// Release 0.3.0: data format 4.
impl Version {
    /// The control group records when the last backup began.
    pub const BACKUP_TIME: Self = Self(4);
    /// A persistent session records one copy of a message per Subscription Identifier.
    pub const DELIVERY_COPIES: Self = Self(4);
    /// A replaced subscription keeps its earlier options for the messages that are queued.
    pub const EARLIER_SUBSCRIPTIONS: Self = Self(4);
    /// Messages can be erased by id, topic or sender.
    pub const ERASURE: Self = Self(4);
    /// A CONNECT that is not accepted leaves the session's expiry as it was.
    pub const EXPIRY_RESTORATION: Self = Self(4);
    /// A lower Session Expiry Interval takes effect only once its CONNECT is accepted.
    pub const EXPIRY_UPDATES: Self = Self(4);
    /// Topics can have a history, and ACL rules the action `history`.
    pub const HISTORY: Self = Self(4);
    /// The control state itself validates a node's request to join.
    pub const JOIN_CHECKS: Self = Self(4);
    /// A retry matches its idempotency key even if its Message Expiry Interval differs.
    pub const KEYS_IGNORE_EXPIRY: Self = Self(4);
    /// Partitions record when clients and nodes were last seen.
    pub const LAST_SEEN: Self = Self(4);
    /// The queued messages that a session gives up for lack of permission are counted.
    pub const LOSS_COUNTS: Self = Self(4);
    /// Users can be members of topics.
    pub const MEMBERSHIPS: Self = Self(4);
    /// Partitions publish push events.
    pub const PUSH_EVENTS: Self = Self(4);
    /// A received QoS 2 Packet Identifier is stored with a digest of its message.
    pub const QOS2_DIGESTS: Self = Self(4);
    /// A subscription can begin with a replay of history.
    pub const REPLAYS: Self = Self(4);
    /// The leader removes expired retained messages.
    pub const RETAINED_EXPIRY: Self = Self(4);
    /// Messages carry their verified sender.
    pub const SENDERS: Self = Self(4);
    /// An attach that only deletes a session causes the event `ended` instead of `connected`.
    pub const SESSION_DELETION_MARKS: Self = Self(4);
    /// A member returns a message that is too large for it to its share group.
    pub const SHARE_DECLINES: Self = Self(4);
    /// A share group pauses a stalled member.
    pub const SHARE_PAUSES: Self = Self(4);
    /// Sinks export messages.
    pub const SINKS: Self = Self(4);
    /// A `waiting` event can name a client again after a cooldown.
    pub const WAITING_COOLDOWN: Self = Self(4);
    /// The control group records the zones of nodes, and places replicas by them.
    pub const ZONES: Self = Self(4);
}

/// Release 0.4.0: data format 5.
impl Version {
    /// Members have read markers, receipts and chat lists.
    pub const CHATS: Self = Self(5);
    /// An attach names the connection that it expects to replace.
    pub const CONDITIONAL_ATTACH: Self = Self(5);
    /// A publish can have a condition, which the partition checks.
    pub const CONDITIONAL_PUBLISH: Self = Self(5);
    /// The routes of a node that is down are removed by later commands, not all at once.
    pub const DEFERRED_ROUTE_REMOVAL: Self = Self(5);
    /// Messages can be edited and deleted.
    pub const EDITS: Self = Self(5);
    /// Partitions keep a record of completed erasures.
    pub const ERASURE_RECORD: Self = Self(5);
    /// Expired messages are removed from the disks.
    pub const EXPIRY_ERASURE: Self = Self(5);
    /// History files have a Bloom filter of their topics, and their earliest expiry time.
    pub const HISTORY_FILE_SUMMARIES: Self = Self(5);
    /// Partitions record which ranges of history are dropped or lost.
    pub const HISTORY_GAPS: Self = Self(5);
    /// Checkpoints write queued messages to payload files.
    pub const PAYLOAD_FILES: Self = Self(5);
    /// A partition remembers the connections that a takeover has superseded.
    pub const PREDECESSORS: Self = Self(5);
    /// A publish whose payload was replaced identifies the original.
    pub const REPLACED_PAYLOADS: Self = Self(5);
    /// A persistent session stores the terms of a replay, and that a member has ended it.
    pub const REPLAY_TERMS: Self = Self(5);
    /// Messages can be scheduled and cancelled.
    pub const SCHEDULED_MESSAGES: Self = Self(5);
    /// Checkpoints shorten long keys in the store.
    pub const SHORTENED_KEYS: Self = Self(5);
    /// The backlog of a sink includes the client ids of publishers.
    pub const SINK_CLIENT_IDS: Self = Self(5);
    /// One command detaches fewer connections of a stream that has ended.
    pub const SMALL_DETACH_BATCHES: Self = Self(5);
    /// A completed delivery of a message that is in no log leaves no cursor.
    pub const UNLOGGED_DELIVERIES: Self = Self(5);
}

/// Release 0.5.0: data format 6.
impl Version {
    /// A restored cluster can start before its history has arrived.
    pub const AWAITED_HISTORY: Self = Self(6);
    /// The erasure of a topic or a user from old history has a later deadline.
    pub const DEFERRED_ERASURES: Self = Self(6);
    /// Erasures can be announced in the topics that they affect.
    pub const ERASURE_NOTICES: Self = Self(6);
    /// The record of erasures notes when its size limit has removed entries.
    pub const ERASURE_RECORD_OVERFLOW: Self = Self(6);
    /// A series of history files has a directory.
    pub const HISTORY_DIRECTORIES: Self = Self(6);
    /// A directory lists the partitions that have a chat's members or a user's sessions.
    pub const MEMBERSHIP_DIRECTORY: Self = Self(6);
    /// A user's memberships are stored in pages, which digests select by user.
    pub const MEMBERSHIP_PAGES: Self = Self(6);
    /// A read marker can be set to a position from before the member joined.
    pub const RECEIPTS_BEFORE_JOIN: Self = Self(6);
    /// The expiry times of retries and of refused messages are recorded.
    pub const RETRY_EXPIRY: Self = Self(6);
    /// Deletes and erasures reach a scheduled message, before and after it is published.
    pub const SCHEDULED_DELETES: Self = Self(6);
}

/// Release 0.6.0: data format 7.
impl Version {
    /// Partitions count their heavy users, and light users have a reserve beyond a full limit.
    pub const FAIR_SHARES: Self = Self(7);
    /// A history rule can limit the bytes that one user adds per day.
    pub const HISTORY_QUOTA: Self = Self(7);
    /// A marker that was set without the option `receipts` is never shown to other members.
    pub const PRIVATE_MARKERS: Self = Self(7);
    /// The result of an attach says whether the session that it supersedes was persistent.
    pub const CLEAN_TAKEOVERS: Self = Self(7);
    /// A user can clear a chat.
    pub const CLEARED_CHATS: Self = Self(7);
    /// The record of erasures keeps the deletes of heavy users apart.
    pub const ERASURE_OWNERS: Self = Self(7);
    /// History keeps an erased delete or edit without its sender and text.
    pub const ERASURE_REMAINS: Self = Self(7);
    /// The erasure of a user is announced in all topics that have messages of that user.
    pub const FORMER_CHAT_NOTICES: Self = Self(7);
    /// The data directory records the end of its log, and a sealed segment has a successor.
    pub const LOG_END: Self = Self(7);
    /// The first entry of a Raft term has a nonce, and a checkpoint lists the recent terms.
    pub const LINEAGE: Self = Self(7);
    /// Checkpoints write memberships to files, which the erasure of a topic clears everywhere.
    pub const MEMBERSHIP_FILES: Self = Self(7);
    /// A will records the source of its permission, which is checked again when the will is due.
    pub const WILL_PERMITS: Self = Self(7);
}

/// Release 0.7.0: data format 8.
impl Version {
    /// A membership has the texts `data` and `private`, and its changes can have a condition.
    pub const MEMBERSHIP_TEXTS: Self = Self(8);
    /// Partitions publish an event for each connection that has ended.
    pub const CONNECTION_EVENTS: Self = Self(8);
    /// Nodes offer a budget of memory, and partitions refuse growth beyond their share of it.
    pub const MEMORY_CEILING: Self = Self(8);
    /// A public key can be banned, and wills and scheduled messages record their client's key.
    pub const KEY_BANS: Self = Self(8);
    /// A history rule can restrict the messages of clients.
    pub const HISTORY_RESTRICTIONS: Self = Self(8);
    /// A user, and so a message, can be exempt from history quotas.
    pub const HISTORY_EXEMPTIONS: Self = Self(8);
    /// An attach can replace the session of another user.
    pub const SESSION_REPLACEMENT: Self = Self(8);
    /// History rules and sinks can store QoS 0 messages.
    pub const STORED_QOS0: Self = Self(8);
    /// Partitions withdraw the push events of deleted messages.
    pub const WITHDRAWALS: Self = Self(8);
}

/// Release 0.8.0: data format 9.
impl Version {
    /// The removal of an ACL rule can be refused if it is the last one.
    pub const LAST_RULE_GUARD: Self = Self(9);
    /// The replication factor can change in a running cluster.
    pub const REPLICATION_FACTOR: Self = Self(9);
    /// A crash loop of a member that is down and has no replica does not keep another member from
    /// being set aside.
    pub const EMPTIED_MEMBERS: Self = Self(9);
    /// Revocations of tokens end with `auth.jwt_lifetime_max`, can be lifted, and number a million.
    pub const REVOCATION_ENDS: Self = Self(9);
    /// A scheduled message records its client's certificate chain.
    pub const SCHEDULED_CERTIFICATES: Self = Self(9);
    /// A session that loses queued messages has a flag, until its client has learned of the loss.
    pub const LOSS_FLAGS: Self = Self(9);
    /// Erasures reach the copies of a message: push previews, dead letters, and the retained
    /// message of a stored QoS 0 message.
    pub const COPY_ERASURES: Self = Self(9);
    /// A dropped copy of a QoS 0 message leaves a gap in history.
    pub const QOS0_GAPS: Self = Self(9);
    /// A write of a retained message has a stamp, which orders it among those of its topic.
    pub const RETAINED_STAMPS: Self = Self(9);
    /// At a limit, a retained write that cannot be refused replaces or removes the old message, and
    /// a write that frees memory is accepted.
    pub const RETAINED_AT_LIMITS: Self = Self(9);
    /// A partition without a majority is marked as unavailable, and stops only its own requests.
    pub const PARTIAL_AVAILABILITY: Self = Self(9);
    /// The limits of a partition include the weights of its estimate of memory.
    pub const MEMORY_WEIGHTS: Self = Self(9);
    /// A sink can have a condition and a template, and counts the messages that it leaves out.
    pub const SINK_TEMPLATES: Self = Self(9);
    /// A publisher can ask for an event whenever a subscriber acknowledges its message.
    pub const RECEIPTS: Self = Self(9);
    /// Every replica can outline history for a timeline.
    pub const TIMELINES: Self = Self(9);
    /// The members of a group can be counted, and be removed by one record.
    pub const GROUP_CLOSING: Self = Self(9);
    /// A withdrawal with many recipients waits in a queue, so that other erasures pass it.
    pub const QUEUED_WITHDRAWALS: Self = Self(9);
}

/// Release 0.9.0: data format 10.
impl Version {
    /// The newest format that this release reads and writes.
    pub const NEWEST: Self = Self(10);
    /// A history rule can declare its topics to be chats.
    pub const CHAT_RULES: Self = Self(10);
    /// The replacement of an ACL rule has no effect if that rule is gone.
    pub const RULE_REPLACEMENT: Self = Self(10);
    /// The control group records the ids of recent backups.
    pub const BACKUP_IDS: Self = Self(10);
    /// A will with a delay records its client's certificate chain, and ends with its credentials.
    pub const DELAYED_WILLS: Self = Self(10);
    /// A partition whose disks are short of space refuses growth.
    pub const DISK_CEILING: Self = Self(10);
    /// A retained QoS 0 message never replaces a later one of the same client.
    pub const PARKED_RETAINED: Self = Self(10);
    /// The control group records which members are standbys.
    pub const STANDBYS: Self = Self(10);
    /// Share groups count the failures of their messages, and they and sinks keep dead letters.
    /// A sink collects again after a suspension, and its comparisons and values are strict.
    pub const DEAD_LETTERS: Self = Self(10);
    /// A sink's batch can wait to fill up.
    pub const BATCH_WAITS: Self = Self(10);
    /// A membership records the messages that its user's devices have received.
    pub const DELIVERED_MARKERS: Self = Self(10);
}
