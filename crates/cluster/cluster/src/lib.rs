//! The cluster as the rest of a node sees it: one [`Cluster`] handle, with a handle for each of its [`Features`].
//!
//! Its users never learn whether a leader, a replica or a subscriber is local. It does not know MQTT conversations, only messages, filters
//! and clients. It starts and joins five crates, each of which uses only those before it: `magpie_partitions`, `magpie_control`,
//! `magpie_archive` and `magpie_delivery`, and `magpie_chats`. The features that need several of them are here:
//!
//! | modules | subject |
//! |---|---|
//! | `start` | builds the parts, runs them, and stops them |
//! | `files` | saves open files that another program has deleted |
//! | `handlers`, `appends` | the handlers of other nodes' calls, and the leader's end of their streams |
//! | `api` | the [`Cluster`] handle, which no module below names |
//! | `backup`, `operator` | backups; operators' queries |
//! | `erasure`, `scheduled` | the removal of erased messages from logs, stores and files; scheduled messages |
//! | `settings` | the stored cluster-wide settings |
//! | `permission`, `wills` | whether a scheduled message or a will is still allowed when it is due |

mod api;
mod appends;
mod backup;
mod erasure;
mod files;
mod handlers;
mod membership_files;
mod operator;
mod permission;
mod proto;
mod scheduled;
mod settings;
mod start;
mod wills;
mod withdrawal;

pub use api::{Cluster, Features};
pub use backup::{Backup, BackupBase, BackupError, BackupStatus, Backups, HistoryPart, WantedPart};
pub use erasure::Eraser;
pub use erasure::copies::Copies;
pub use erasure::pages::{RecordCursor, RecordPage};
pub use erasure::requests::{ErasureBacklog, PendingErasures};
pub use magpie_archive::{
    AwaitedPartition, BlockingMessage, ErasureFilter, HISTORY_AWAITED, HISTORY_LIMIT_MAX,
    HISTORY_SELECTIONS_MAX, History, HistoryOutline, HistoryPage, HistoryRange, HistorySelection,
    HistoryUsage, HistoryWindow, LetterOrder, MessageKinds, NewSink, PAYLOAD_SHOWN_MAX, SinkError,
    SinkLetter, SinkLettersTaken, SinkStatus, SinkUpdate, Sinks, archived_of, entry_of, expiry_of,
    proto as history_proto,
};
pub use magpie_chats::{Hurry, MembershipOutcome, TopicMemberships, WantedTexts};
pub use magpie_control::{
    Access, Disk, DownMember, FilterChanges, Formats, Healing, Health, Lease, Load, Loads, Members,
    NodeLoad, Rebuild, Removal, Standing, StoredIdentity, history_dir,
};
pub use magpie_delivery::{
    AssignedMessage, AssignmentTail, Fetch, Fetched, Forwarder, LetterChoice, LetterCursor,
    LettersTaken, OpenWill, Qos0Buffers, Qos0Copies, Queued, Retained, RetainedCapacity,
    RetainedItem, RetainedPage, RetainedSlot, RetainedWrite, Retry, Sessions, ShareLetter,
    ShareOverview, SharePage, ShareStatus, Shares, Subscriptions, Tail, TailBatch, TailLost,
    Tailed,
};
pub use magpie_partitions::{
    ActivityKind, Attach, Attached, BrokenLink, CONTROL, ChatActivity, Clock, ClusterSettings,
    Committed, Config, ConfigError, ConsistencyCheck, Detach, Direct, DirectOutcome, Error, Event,
    Events, Exception, Fatal, ForeignId, ForeignSeed, GroupStatus, Handover, LogStatus, Margin,
    MarkerChange, MemberStatus, PartitionContents, Readiness, RetentionRule, SecretMatch,
    SecretRefusals, ShareMember, ShareTarget, StandbyStatus, StartError, Status, Submission,
    Submitted, TopicRoutes, Upgrade, UpgradeBlocker, Watch, ZoneStatus, group_of,
};
pub use magpie_rpc::TlsFiles;
pub use magpie_state::control::{Obstacle, SettingValues, SharedSettings, Unplaced};
pub use magpie_storage::holder as data_dir_holder;
pub use magpie_task::OpaqueArc;
pub use operator::fan_out::{NodeQueries, NodeReply, QueryError, QueryHandler};
pub use operator::heavy_users::{ReplicaUsage, SharedResource};
pub use operator::inspect::{Inspector, WaitingMessages};
pub use operator::scan::OfflineSubscription;
pub use permission::CertificateCheck;
pub use scheduled::Scheduler;
pub use scheduled::list::{ScheduledAt, ScheduledPage, ScheduledQuery};
pub use settings::{SettingsStore, SettingsView};
pub use start::prepare_data_dir;
