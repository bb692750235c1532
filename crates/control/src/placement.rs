//! Where replicas run, and which of them lead.
//!
//! [`control_leader`] decides the placement, with the [`failure_detector`], and [`partition_leader`] moves each group towards it.
//! [`replicas`] starts and removes the local ones. [`failover`] replaces a leader that has exited, [`consistency_check`] detects replicas
//! that have diverged, and [`removal`] takes members out of the cluster.

pub(crate) mod consistency_check;
pub(crate) mod control_leader;
pub(crate) mod failover;
pub(crate) mod failure_detector;
pub(crate) mod partition_leader;
pub(crate) mod removal;
pub(crate) mod replicas;
