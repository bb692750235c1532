//! Builds the data directory of a new cluster's first node from a backup, from the directories of stopped nodes, or from both. ADR 21
//! has the reasons. Everything here blocks, and no source is ever written.
//!
//! 1. [`Restore::prepare`] verifies the sources (`backup_file`, `directory`), and `plan` chooses one of them for each Raft group.
//!    The `erasures` that any of them knows apply to all.
//! 2. [`Restore::run`] loads each group's state, and streams its queued messages into the `target`.
//! 3. [`magpie_state::partition::Restore`] transforms the states, and `history` copies their history and sink backlogs.
//! 4. [`magpie_state::partition::Split`] divides the states, which are then written too. Only then can a node start on the directory.
//!
//! With [`Sources::is_state_only`], step 3 copies nothing. [`Refill`] later sends the history to the running cluster.
//!
//! All states are in memory at once, as they are on the node that starts from them. Queued messages and history are not.
//! The plan has an estimate of that `memory`.

mod backup_file;
mod directory;
mod erasures;
mod error;
mod history;
mod inspect;
mod memory;
mod plan;
mod refill;
mod restore;
mod target;

pub use backup_file::BackupSource;
pub use erasures::ErasureList;
pub use error::Error;
pub use history::Shortfall;
pub use inspect::{Inspected, inspect};
pub use memory::MemoryNeed;
pub use plan::{Choice, Coverage, Plan};
pub use refill::{Awaited, CallError, Refill, RefillEvent, Refilled, RunningCluster};
pub use restore::{Restore, Restored, Sources};

/// The page cache of each key-value store that is opened.
const STORE_CACHE_BYTES: u64 = 8 << 20;
