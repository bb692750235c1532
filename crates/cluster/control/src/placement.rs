//! Where replicas run, and which of them lead.
//!
//! [`control_leader`] decides the placement, with the [`failure_detector`] and what `healing` observes, and [`partition_leader`] moves each group towards it.
//! [`replicas`] starts and removes the local ones, and `leftovers` scrubs the disk of those. [`failover`] replaces a leader that has exited, [`consistency_check`] detects replicas
//! that have diverged, and [`removal`] takes members out of the cluster.

pub(crate) mod consistency_check;
pub(crate) mod control_leader;
pub(crate) mod failover;
pub(crate) mod failure_detector;
pub(crate) mod healing;
pub(crate) mod leftovers;
pub(crate) mod partition_leader;
pub(crate) mod probation;
pub(crate) mod removal;
pub(crate) mod replicas;

/// More voters make each commit of the control group slower.
const VOTERS_MAX: u8 = 5;

/// How many of `members` vote: both of two, or an odd number up to five. There are more only if the
/// partitions would otherwise survive more failures than the control group.
pub(crate) fn voter_count(members: usize, replication_factor: u8) -> usize {
    match members.min(VOTERS_MAX.max(replication_factor).into()) {
        few @ 0..=2 => few,
        count => (count - 1) | 1,
    }
}
