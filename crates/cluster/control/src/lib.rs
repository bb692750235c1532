//! The control plane: which nodes belong to the cluster, in which incarnation, and where replicas run.
//!
//! The control group's state records what is agreed; this crate acts on it. It knows no message and no client. Each start of a node is a
//! new incarnation. [`ControlPlane`] builds the parts, each of which owns its state and uses only those above it in this table:
//!
//! | module | part | subject |
//! |---|---|---|
//! | `archives` | [`Archives`] | what placement needs from the replicas' history |
//! | `group` | [`ControlGroup`] | the applied state, proposals and read indexes |
//! | `members` | [`Members`], [`Loads`] | addresses, ping replies, secrets, zones, restarts, broken links and relays |
//! | `time` | [`Timekeeper`] | cluster time |
//! | `budget` | [`Budget`] | the memory for replicated state |
//! | `access`, `disk`, `formats` | [`Access`], [`Disk`], [`Formats`] | the access policy; this node's disk; upgrades of the data format, and its floor |
//! | `placement` | [`Removal`] | local replicas, the leaders' periodic tasks, rebuilds, failover and consistency checks |
//! | `follow` | | passes each change of the state on to the parts above |
//! | `formation` | | forms or joins a cluster, announces each incarnation, and detects foreign seeds |
//! | `health` | [`Health`], [`Lease`] | readiness, pauses, draining, and whether the node may stop |
//! | `slowness` | | finds a node that is slow or keeps crashing, and sets it aside |
//! | `ping`, `handlers`, `formation_service`, `membership_service`, `status` | | the calls of other nodes, and the reports of all parts |
//!
//! A member is its data directory, not its address:
//!
//! | failure | detection | response |
//! |---|---|---|
//! | members return at other addresses | pings fail, or another node answers | each announces itself to its seeds and all known addresses |
//! | a member's data directory is empty | a new node joins at its address | it replaces the member once that is down and its partitions have other leaders |
//! | a node starts on a copy of its directory | the incarnation's counter and nonce do not match | the node is fenced, and exits with 71 |
//! | a clone of a running node starts | the original still answers | the clone is fenced |
//!
//! Placement changes one step at a time, and keeps the last copy of history: a leaving replica remains a voter while a new one has holes. A node is not
//! replaced while the leader of one of its partitions has holes, and is removed then only if the operator forces it.

mod access;
mod archives;
mod budget;
mod disk;
mod follow;
mod fork;
mod formation;
mod formation_service;
mod formats;
mod group;
mod handlers;
mod health;
pub mod identity_file;
mod members;
mod membership_service;
mod ping;
mod placement;
mod plane;
mod proto;
mod slowness;
mod standby;
mod status;
mod this_node;
mod throttled_log;
mod time;

pub use access::Access;
pub use archives::{Archives, Hole, history_dir};
pub use budget::Budget;
pub use disk::Disk;
pub use formats::Formats;
pub use group::ControlGroup;
pub use group::filter_changes::FilterChanges;
pub use health::Health;
pub use health::lease::Lease;
pub use identity_file::StoredIdentity;
pub use magpie_clock::Standing;
pub use members::Members;
pub use members::load::{Load, Loads, NodeLoad};
pub use placement::healing::{DownMember, Healing, Rebuild};
pub use placement::removal::Removal;
pub use placement::replicas::FeedOf;
pub use plane::{ControlParts, ControlPlane};
pub use time::Timekeeper;

#[cfg(test)]
mod tests;
