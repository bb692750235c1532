//! What a node keeps on disk.
//!
//! - [`Log`]: one durable, ordered log for all Raft groups of the node.
//! - [`KeyValue`]: the small store for applied state, with two implementations.
//! - [`PayloadDir`]: append-only files for the queued messages that have left the log.
//! - [`ShardFiles`]: append-only files for the memberships.
//! - [`FreeSpace`]: how much of the disk new messages may take.
//! - [`DataDir`]: the directory that holds them, locked against a second process.
//!
//! This crate knows neither Raft nor MQTT: an entry is a group, an index, a term and bytes.
//! Disk work runs on threads of its own; nothing here needs an async runtime.

mod ballast;
mod data_dir;
mod disk;
mod error;
mod group_id;
mod key_value;
mod log;
mod payloads;
mod permission;
mod space;

pub use data_dir::{DataDir, StoppedDataDir, UnfinishedDataDir, holder};
pub use disk::{Disk, DiskFile, RealDisk, SimulatedDisk};
pub use error::Error;
pub use group_id::GroupId;
pub use key_value::{Batch, KeyValue, MemoryStore, SledStore, StoreUsage, Tree};
pub use log::{
    Entry, FsyncHistogram, Log, LogEnd, Metrics, Options, Purged, ReadOnlyLog, Recovered, TornTail,
};
pub use payloads::{
    Claim, Location, PayloadDir, PayloadFiles, PayloadReader, ShardFile, ShardFiles,
};
pub use space::{Earmark, FreeSpace, Space};
