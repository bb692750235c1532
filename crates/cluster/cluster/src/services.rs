//! The gRPC services of `/proto/cluster.proto`, through which other nodes call this one. Membership and Raft have their own services.
//!
//! The services do not authenticate callers; `magpie_rpc` has done that before a request arrives here.

pub(crate) mod backups;
pub(crate) mod links;
pub(crate) mod operators;
pub(crate) mod partitions;
pub(crate) mod sessions;
