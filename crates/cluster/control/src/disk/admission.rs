//! Decides which messages the disks can take: this node's, and those of the message's partition.
//!
//! A replica cannot refuse what its leader sends. If publishers on other nodes filled the disks of
//! a majority, the partition could not even commit the deletes that would free them (ADR 20).
//! Only the state can tell a new session from a resumed one, so the leader commits the shortage for those.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use magpie_state::{EncodedRecords, PARTITIONS_MAX, PartitionId};
use magpie_storage::Space;

use super::Disk;
use crate::members::Members;

/// The removals that a node accepts during one shortage. They need a limit, because sessions and
/// history store them like other messages.
const REMOVAL_BYTES_MAX: u64 = 16 << 20;

pub(super) struct Admission {
    /// By partition: whether it cannot commit without a replica that is short of space.
    is_short: Box<[AtomicBool]>,
    /// The bytes of the removals that were accepted during the current shortage.
    removal_bytes: AtomicU64,
}

impl Default for Admission {
    fn default() -> Self {
        Self {
            is_short: (0..PARTITIONS_MAX).map(|_| false.into()).collect(),
            removal_bytes: AtomicU64::new(0),
        }
    }
}

impl Admission {
    fn take_removals(&self, bytes: u64) -> bool {
        let add = |taken| Some(taken + bytes).filter(|it| *it <= REMOVAL_BYTES_MAX);
        self.removal_bytes
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .is_ok()
    }
}

impl Disk {
    /// Whether the disks have space for new messages in this partition.
    pub fn has_space_for(&self, partition: PartitionId) -> bool {
        !self.is_short() && !self.is_short_for(partition)
    }

    /// Whether a partition cannot commit without a replica that is short of space.
    pub(crate) fn is_short_for(&self, partition: PartitionId) -> bool {
        self.admission.is_short[usize::from(partition.0)].load(Ordering::Relaxed)
    }

    /// Whether a client's records may be submitted. Without space, they must all be
    /// [removals](EncodedRecords::are_removals), and are counted towards the limit on those.
    pub fn admit(&self, partition: PartitionId, records: &EncodedRecords) -> bool {
        self.has_space_for(partition)
            || (records.are_removals() && self.admission.take_removals(records.size() as u64))
    }

    /// Whether this node's own disk is too full for new messages.
    pub(crate) fn is_short(&self) -> bool {
        self.log.space() != Space::Ok
    }

    /// Derives the partitions that are short of space from the members' latest reports.
    pub(crate) fn review_replicas(&self, members: &Members) {
        let age = self.node.config.quorum_lost_after;
        let mut reports = members.peers.disk_shortages(age);
        reports.insert(self.node.id(), self.is_short());
        self.control.state(|state| {
            for (partition, replicas) in state.placement() {
                let replicas = replicas.iter().map(|node| reports.get(node).copied());
                let is_short = &self.admission.is_short[usize::from(partition.0)];
                is_short.store(needs_short_replica(&replicas), Ordering::Relaxed);
            }
        });
        if reports.values().all(|is_short| !is_short) {
            self.admission.removal_bytes.store(0, Ordering::Relaxed);
        }
    }
}

/// Each item says whether a replica is short of space, and is `None` if its node does not respond.
/// A minority with full disks stops nothing, because it must be no worse than a dead one.
fn needs_short_replica(replicas: &(impl Iterator<Item = Option<bool>> + Clone)) -> bool {
    let count = |report| replicas.clone().filter(|it| *it == report).count();
    count(Some(true)) > 0 && count(Some(false)) * 2 <= replicas.clone().count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_is_short_if_its_majority_needs_a_full_disk() {
        // A replica has space (s), is full (f), or is down (d).
        let is_short = |replicas: &str| {
            needs_short_replica(&replicas.chars().map(|it| (it != 'd').then_some(it == 'f')))
        };
        for replicas in ["s", "d", "sss", "ssf", "ssd", "sdd", "sssff", "sssfd"] {
            assert!(!is_short(replicas), "{replicas}");
        }
        for replicas in ["f", "sf", "sff", "sfd", "fff", "ssfff", "ssfdd"] {
            assert!(is_short(replicas), "{replicas}");
        }
    }

    #[test]
    fn refused_removals_use_nothing_of_the_limit() {
        let admission = Admission::default();
        assert!(admission.take_removals(REMOVAL_BYTES_MAX - 10));
        assert!(!admission.take_removals(11));
        assert!(admission.take_removals(10));
        assert!(!admission.take_removals(1));
    }
}
