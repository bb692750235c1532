//! This node's access to the partitions: its replicas, the leader of each group, ordered writes, and calls to a node, a leader or a replica.
//!
//! It is the lowest crate of the cluster, so it also has the settings and the plain types that all others share. It does
//! not know where replicas should run, and knows no feature. [`Partitions`] is its handle.
//!
//! Three readers follow a replica's log: the topic `index`, the archive in `magpie_archive`, and
//! the tail in `magpie_delivery`. Only they hold the `RawAccess` that unfiltered reads need, so a
//! new reader cannot overlook erasures. The index is in memory only; it looks up exact filters, and
//! scans for wildcards.

/// For the kit, which other crates include.
#[cfg(test)]
extern crate self as magpie_partitions;

mod bulk;
pub mod clock;
mod config;
pub mod groups;
mod handle;
mod handlers;
pub mod index;
pub mod interface;
pub mod leader_gauges;
pub mod leaders;
pub mod outages;
pub mod proto;
pub mod query;
pub mod read_index;
pub mod replica_task;
mod shared_records;
pub mod stream;

pub use config::erasure_schedule::OldPass;
pub use config::settings::{ClusterSettings, RetentionRule};
pub use config::{Config, ConfigError};
pub use handle::Partitions;
pub use interface::attachment::{Attach, Attached, Detach, Handover};
pub use interface::error::{Error, Readiness};
pub use interface::event::{ActivityKind, ChatActivity, Event, Events, MarkerChange};
pub use interface::group_ids::{CONTROL, group_of};
pub use interface::message_id::ForeignId;
pub use interface::publish::{
    Attaches, Committed, Direct, DirectOutcome, Exception, ShareTarget, Submission, Submitted,
    TopicRoutes,
};
pub use interface::status::{
    BrokenLink, ConsistencyCheck, Fatal, ForeignSeed, GroupStatus, LogStatus, Margin, MemberStatus,
    PartitionContents, ReplicaMemory, SecretMatch, SecretRefusals, StandbyStatus, StartError,
    Status, Upgrade, UpgradeBlocker, ZoneStatus,
};
pub use interface::subscribe::{ShareMember, Watch};
pub use magpie_clock::{Clock, DueTime, Earlier, HybridClock, Later};
pub use query::{Calls, Timeout};

#[cfg(test)]
#[allow(
    dead_code,
    clippy::unwrap_used,
    reason = "tests, of which each crate uses a part"
)]
#[path = "../tests/kit/mod.rs"]
mod kit;
