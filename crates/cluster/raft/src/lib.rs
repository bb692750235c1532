//! Raft groups on top of openraft, the node-wide log and gRPC. Other crates use [`RaftGroup`] and never name openraft.
//!
//! Each group replicates one [`StateMachine`](magpie_state::StateMachine). Commands are opaque bytes: this crate knows neither their
//! meaning nor MQTT. A command takes this path:
//!
//! 1. [`RaftGroup::submit`] proposes it on the leader, unless it needs a newer data format than the cluster has.
//! 2. `log_store` appends it to the node-wide log, while `transport` sends it to the followers, where `service` receives it.
//! 3. Once a majority has it on disk, `driver` applies it, and `proposal` returns the answer to the proposer. `commit_notices` decides
//!    how soon each follower learns of the commit, and applies it too.
//! 4. `checkpoint` later writes the state to disk, so that the log can be purged. A follower that needs purged entries gets a `snapshot`.

mod any_driver;
mod candidacy;
mod checkpoint;
mod commit_notices;
mod compaction;
mod config;
mod discard;
mod driver;
mod entry;
mod erase;
mod format;
mod group;
mod heartbeats;
mod incoming_appends;
mod leadership;
mod lineage;
mod log_growth;
mod log_hold;
mod log_store;
mod members;
mod members_codec;
mod metrics;
mod offline;
mod pinned;
mod proposal;
mod proto;
mod reach;
mod read_index;
mod read_log;
mod read_round;
mod rollback;
mod row;
mod service;
mod shard_access;
mod shard_rewrites;
mod snapshot;
mod stored;
mod transport;
mod turns;
mod unread;
mod unsaved;
mod upkeep;
mod wire;

pub use checkpoint::{Shards, Stores};
pub use config::Config;
pub use driver::Observer;
pub use erase::{erase, erase_remains};
pub use format::ClusterFormat;
pub use group::{Failure, GroupParts, RaftGroup, StartError};
pub use leadership::Leadership;
pub use magpie_storage::GroupId;
pub use members::{Members, MembersError};
pub use metrics::{Metrics, Replication};
pub use offline::{FirstReplica, StoppedReplica};
pub use pinned::PinnedCheckpoint;
pub use proposal::ProposeError;
pub use reach::Reach;
pub use read_index::ReadError;
pub use read_log::LogRange;
pub use read_round::ReadRounds;
pub use rollback::Fork;
pub use row::StoredRow;
pub use service::Registry;
pub use stored::{RawAccess, Stored};

#[cfg(test)]
mod tests;
