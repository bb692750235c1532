//! The replicated state machines: the commands of the control group and of the partitions, and their deterministic application.
//!
//! This crate is pure. It uses no socket, clock, task, lock, disk or random number, so the same commands in the same order give the same state on
//! every replica. The cluster's crates replicate the commands with Raft and act on the results of `apply`. Side effects, such as closing a superseded
//! connection or ending a dead node's streams, are derived from the state by leaders, and never happen inside `apply`.
//!
//! A message is queued for a session if it is above the `since` of a matching subscription, above the floor of the session's cursor, and not listed as
//! done. Positions of different partitions cannot be compared. Up to `trimmed`, the log may be purged, and only the kept messages remain:
//!
//! ```text
//!  kept … kept  ≤  trimmed  ≤  applied  ≤  committed
//! ```
//!
//! A partition adopts a new data format by its leader's command or with the first record of that format, whichever comes first. Session expiry and Will
//! delays use the partition's own clock. Message expiry and schedules use cluster time, whose earlier reading a leader puts into a command.

pub mod control;
mod covering;
mod history_rules;
mod ident;
mod log_message;
mod machine;
pub mod partition;
mod record;
mod replay_terms;
mod shards;
mod sinks;
mod version;
mod wire;

pub use covering::any_covering;
pub use history_rules::{
    HISTORY_RULES_MAX, HistoryChange, HistoryRule, HistoryRules, Restrictions,
};
pub use ident::{
    ClientId, ClusterId, Epoch, Incarnation, JoinId, NodeId, NodeIncarnation, PARTITIONS_MAX,
    PartitionId, Position, ShareGroupId, partition_of, partitions_of, partitions_of_any,
};
pub use log_message::LogMessage;
pub use machine::{LogExcerpt, RecordSummary, RecordTable, Row, RowValue, StateMachine, Tables};
pub use partition::chats::record::{
    DirectoryRecord, FilterHash, KeptOptions, Marker, MembershipChange, MembershipCondition,
    MembershipLimits, MembershipOptions, MembershipRequest, MembershipStart, MembershipTexts,
    OpaqueText, TextChange, TopicMembership, TopicMembershipRecord, UserDigest, VisibleHistory,
};
pub use record::{
    Archived, Basis, Binding, CertificateChain, CloseKind, Condition, ConnectionDetails,
    ConnectionRecord, Cursor, Dedup, DelayedWill, EncodedRecords, ErasedBy, Erasure, Erasures,
    Extensions, FailedMessage, FailureLimits, Inflight, Laggard, LossRecord, LostTopic,
    NAME_DIGEST_CHARS, NOWHERE, ORIGINAL_ID_PROPERTY, ORIGINAL_TOPIC_PROPERTY, Permit, Publish,
    PublishHead, PublishKey, Qos0Loss, RECORDS_PER_BATCH_MAX, REPLAYED, Reach, Record, RecordFate,
    RecordedErasure, Replay, ReplayChange, ReplayCursor, ReplayRecord, RuleSet, ScheduleLimits,
    ScheduleRecord, ScheduleSize, SessionProgress, ShareFailure, ShareFault, ShareSession, Source,
    SourceKey, Stage, StoredReplays, StoredSubscription, StoredWill, encode_publish, name_digest,
    preview_properties, published_ms,
};
pub use replay_terms::{ReplayOldest, ReplayTerms, ReplayWindow};
pub use shards::{RowEdit, RowEdits, Shard, ShardedTables, Splice};
pub use sinks::{
    SINK_BYTES_DEFAULT, SINK_BYTES_MIN, SINK_FILTERS_MAX, SINKS_MAX, Sink, SinkChange,
    SinkDestination, SinkGap, SinkPause, SinkStart, Sinks,
};
pub use version::Version;
pub use wire::DecodeError;
