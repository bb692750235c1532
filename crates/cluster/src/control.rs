//! The control plane: which nodes belong to the cluster, in which incarnation, and where replicas run.
//!
//! The control group's state records what is agreed; this module acts on it. It knows no message and no client. Each start of a node is a
//! new incarnation ([`NodeIncarnation`]).
//!
//! [`formation`] forms or joins a cluster, and [`announce`] registers each incarnation. [`ping`] monitors the members and learns the
//! leaders, and [`addresses`] finds members that have moved. [`replicas`] starts and stops replicas according to the placement.
//! [`control_leader`] and [`partition_leader`] hold the leaders' periodic tasks. [`consistency_check`] detects diverged replicas, and
//! [`foreign_seeds`] detects seeds that are not members. [`secrets`] compares the cluster secrets, [`zones`] records the members' zones,
//! and [`restart_safety`] decides whether this node may stop. [`relay`] routes around a partial network partition.

mod access;
mod addresses;
mod announce;
mod consistency_check;
mod control_leader;
mod disk_budget;
mod drain;
mod every_node;
mod failover;
mod failure_detector;
mod follow;
mod foreign_seeds;
mod formation;
mod forward;
mod group;
mod hello;
pub(crate) mod identity_file;
mod load;
mod members;
mod membership_service;
mod partition_leader;
mod peers;
mod ping;
mod plane;
mod proto;
mod readiness;
mod relay;
mod removal;
mod replicas;
mod reports;
mod restart_safety;
mod secrets;
mod service;
mod stale_routes;
mod status;
mod this_node;
mod throttled_log;
mod tunnel;
mod versions;
mod zones;

pub use access::Access;
pub use disk_budget::Disk;
pub(crate) use group::ControlGroup;
pub use load::Loads;
pub use load::{Load, NodeLoad};
pub use members::Members;
pub(crate) use plane::{ControlParts, ControlPlane};
pub use readiness::Health;
pub use removal::Removal;
pub use versions::Formats;

#[cfg(test)]
mod tests;
