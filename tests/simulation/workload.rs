//! Those who act on the cluster, through its public interfaces only: devices, backends, the operator, a sink's receiver, a moderator, and faults.

pub(crate) mod api;
pub(crate) mod backend;
pub(crate) mod backups;
mod cache;
pub(crate) mod cached_device;
pub(crate) mod changes;
mod chats;
pub(crate) mod deletions;
pub(crate) mod device;
pub(crate) mod faults;
mod greed;
mod hoarder;
pub(crate) mod moderator;
pub(crate) mod operator;
pub(crate) mod other_broker;
mod partial_partition;
mod permissions;
pub(crate) mod receiver;
mod refill;
pub(crate) mod rollback;
mod session;
mod slips;
mod slowness;
pub(crate) mod teardown;
mod token;
mod wire;
