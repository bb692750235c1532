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
mod config;
mod control;
mod direct;
mod erasure;
mod history;
mod interface;
#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
#[path = "../tests/nodes/node/mod.rs"]
mod node;
mod operator;
mod partitions;
mod queued;

mod services;
mod sessions;
mod share;
mod sinks;
mod start;
mod stream;
mod subscriptions;
mod tail;
mod topics;

pub use api::{Cluster, Features};
pub use backup::Backups;
pub use backup::{Backup, BackupBase, BackupError, BackupStatus};
pub use config::timing::Timing;
pub use config::{Config, ConfigError, RetentionRule};
pub use control::identity_file::StoredIdentity;
pub use control::{Access, Disk, Formats, Health, Loads, Members, Removal};
pub use control::{Load, NodeLoad};
pub use direct::forwarder::Forwarder;
pub use erasure::Eraser;
pub use erasure::pages::{RecordCursor, RecordPage};
pub use erasure::requests::PendingErasures;
pub use history::completeness::HistoryRange;
pub use history::read::{HISTORY_LIMIT_MAX, HISTORY_SELECTIONS_MAX, HistoryPage, HistorySelection};
pub use history::window::HistoryWindow;
pub use history::{History, HistoryUsage};
pub use interface::attachment::{Attach, Attached, Detach, Handover};
pub use interface::error::{Error, Readiness};
pub use interface::event::{Event, Events, Mark};
pub use interface::group_ids::{CONTROL, group_of};
pub use interface::message_id::ForeignId;
pub use interface::publish::{
    Committed, Direct, DirectOutcome, Exception, ShareTarget, Submission, Submitted, TopicRoutes,
};
pub use interface::status::{
    ConsistencyCheck, Fatal, ForeignSeed, GroupStatus, LogStatus, MemberStatus, PartitionContents,
    SecretMatch, SecretRefusals, StartError, Status, Upgrade, UpgradeBlocker, ZoneStatus,
};
pub use interface::subscribe::{ShareMember, Watch};
pub use magpie_rpc::TlsFiles;
pub use magpie_storage::holder as data_dir_holder;
pub use magpie_task::OpaqueArc;
pub use operator::fan_out::NodeReply;
pub use operator::fan_out::{NodeQueries, QueryError, QueryHandler};
pub use operator::inspect::Inspector;
pub use operator::inspect::WaitingMessages;
pub use operator::scan::OfflineSubscription;
pub use partitions::archive::{archived_of, entry_of, erasure_filter, expiry_of, history_dir};
pub use queued::Queued;
pub use queued::fetch::{Fetch, Fetched};
pub use sessions::Sessions;
pub use sessions::first_attempt::Retry;
pub use sessions::topic_memberships::MembershipOutcome;
pub use sessions::topic_memberships::TopicMemberships;
pub use share::Shares;
pub use sinks::{NewSink, SinkError, SinkUpdate, Sinks};
pub use subscriptions::Subscriptions;
pub use topics::retained::Retained;
pub use topics::retained::read::{RetainedItem, RetainedPage};
pub use topics::retained::write_behind::{RetainedCapacity, RetainedSlot, RetainedWrite};
pub use topics::scheduled::Scheduler;

pub use share::{AssignedMessage, AssignmentTail};
pub use sinks::blocked::BlockingMessage;
pub use sinks::status::SinkStatus;
pub use tail::{Tail, TailBatch, TailLost, Tailed};
pub use topics::scheduled::list::{ScheduledAt, ScheduledPage, ScheduledQuery};

/// Messages and services of `/proto/cluster.proto`.
mod proto {
    #![allow(
        missing_docs,
        unreachable_pub,
        unused_qualifications,
        clippy::all,
        clippy::allow_attributes_without_reason,
        clippy::use_self,
        reason = "generated code; the proto file says what its items are"
    )]
    tonic::include_proto!("magpie.cluster.v1");
}
