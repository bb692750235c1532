//! What holds the nodes together: the control plane, the ordered stream into each partition, its tail back to every node,
//! and the peer links of the direct class.
//!
//! The broker talks to one [`Cluster`] handle, and never learns whether a leader, a replica or a subscriber is local. It does not know
//! MQTT conversations, only messages, filters and clients.
//!
//! Imports between the modules point one way, down this table:
//!
//! | modules | subject |
//! |---|---|
//! | `start` | builds the parts, runs them, and stops them |
//! | `services`, `operator`, `backup` | gRPC servers for other nodes; operators' queries; backups |
//! | `api` | the [`Cluster`] handle, which no module below names |
//! | `erasure` | the removal of erased messages from logs, stores and files |
//! | `sessions`, `share`, `queued`, `topics`, `direct` | takeovers and wills; share groups; queued messages; retained and scheduled messages; the direct class |
//! | `sinks` | the delivery of messages to webhooks and Kafka |
//! | `history` | message history: floors, merges, repair and reads |
//! | `tail` | committed messages on their way out of a partition |
//! | `control` | formation, failure detection, placement, readiness, upgrades |
//! | `stream` | records on their way into a partition |
//! | `partitions` | local replicas with their topic index and archive; leaders; queries |
//! | `interface`, `config`, `proto` | plain data |

/// For the nodes that tests of whole nodes share.
#[cfg(test)]
extern crate self as magpie_cluster;

mod api;
mod backup;
mod erasure;
mod operator;
mod scheduled;
mod services;
mod start;

pub use api::{Cluster, Features};
pub use backup::{Backup, BackupBase, BackupError, BackupStatus, Backups};
pub use erasure::Eraser;
pub use erasure::pages::{RecordCursor, RecordPage};
pub use erasure::requests::PendingErasures;
pub use magpie_archive::{
    BlockingMessage, HISTORY_LIMIT_MAX, HISTORY_SELECTIONS_MAX, History, HistoryPage,
    HistorySelection, HistoryUsage, NewSink, SinkError, SinkStatus, SinkUpdate, Sinks,
};
pub use magpie_chats::{MembershipOutcome, TopicMemberships};
pub use magpie_control::{
    Access, Disk, Formats, Health, Load, Loads, Members, NodeLoad, Removal, StoredIdentity,
};
pub use magpie_delivery::{
    AssignedMessage, AssignmentTail, Fetch, Fetched, Forwarder, Queued, Retained, RetainedCapacity,
    RetainedItem, RetainedPage, RetainedSlot, RetainedWrite, Retry, Sessions, Shares,
    Subscriptions, Tail, TailBatch, TailLost, Tailed,
};
pub use magpie_partitions::{
    Attach, Attached, CONTROL, Committed, Config, ConfigError, ConsistencyCheck, Detach, Direct,
    DirectOutcome, Error, Event, Events, Exception, Fatal, ForeignId, ForeignSeed, GroupStatus,
    Handover, HistoryRange, HistoryWindow, LogStatus, Mark, MemberStatus, PartitionContents,
    Readiness, RetentionRule, SecretMatch, SecretRefusals, ShareMember, ShareTarget, StartError,
    Status, Submission, Submitted, Timing, TopicRoutes, Upgrade, UpgradeBlocker, Watch, ZoneStatus,
    archived_of, entry_of, erasure_filter, expiry_of, group_of, history_dir,
};
pub use magpie_rpc::TlsFiles;
pub use magpie_storage::holder as data_dir_holder;
pub use magpie_task::OpaqueArc;
pub use operator::fan_out::{NodeQueries, NodeReply, QueryError, QueryHandler};
pub use operator::inspect::{Inspector, WaitingMessages};
pub use operator::scan::OfflineSubscription;
pub use scheduled::Scheduler;
pub use scheduled::list::{ScheduledAt, ScheduledPage, ScheduledQuery};

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
#[path = "../tests/nodes/node/mod.rs"]
mod node;

#[cfg(test)]
mod tests;
