//! Where replicas run, and which of them lead.
//!
//! [`control_leader`] decides the placement, with the [`failure_detector`] and the unfinished `moves`, and [`partition_leader`] moves each group towards it.
//! [`replicas`] starts and removes the local ones. [`failover`] replaces a leader that has exited, [`consistency_check`] detects replicas
//! that have diverged, and [`removal`] takes members out of the cluster.

pub(crate) mod consistency_check;
pub(crate) mod control_leader;
pub(crate) mod failover;
pub(crate) mod failure_detector;
mod moves;
pub(crate) mod partition_leader;
pub(crate) mod probation;
pub(crate) mod removal;
pub(crate) mod replicas;

/// More voters make each commit of the control group slower.
const VOTERS_MAX: usize = 5;

/// How many of `members` vote: an odd number up to five, or both of two.
pub(crate) const fn voter_count(members: usize) -> usize {
    match members {
        0..=2 => members,
        VOTERS_MAX.. => VOTERS_MAX,
        _ => (members - 1) | 1,
    }
}
