//! What each member has on its disk: the sizes of its replicas, its free space, and the remains of
//! former replicas. Placement needs all three, and erasure the last.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use magpie_partitions::interface::group_ids::group_of;
use magpie_raft::GroupId;
use magpie_state::control::Capacity;
use magpie_state::{NodeId, PartitionId};
use magpie_storage::{Disk as _, RealDisk};
use parking_lot::Mutex;

use super::Members;
use crate::proto;

const MEASURE_EVERY: Duration = Duration::from_secs(5);

/// The facts about its own disk that this node reports.
#[derive(Default)]
pub(crate) struct OwnHoldings {
    capacity: Mutex<Option<Arc<Capacity>>>,
    is_scrub_due: AtomicBool,
}

impl OwnHoldings {
    /// Whether the log and the store may have remains of a former replica.
    pub(crate) fn is_scrub_due(&self) -> bool {
        self.is_scrub_due.load(Ordering::SeqCst)
    }

    pub(crate) fn set_scrub_due(&self, is_due: bool) {
        self.is_scrub_due.store(is_due, Ordering::SeqCst);
    }

    pub(crate) fn encode(&self) -> Option<proto::Capacity> {
        let capacity = self.capacity.lock().clone()?;
        let replicas = &capacity.replica_bytes;
        Some(proto::Capacity {
            memory_bytes: capacity.memory_bytes,
            disk_bytes: capacity.disk_bytes,
            free_bytes: capacity.free_bytes,
            partitions: replicas.keys().map(|it| it.0.into()).collect(),
            replica_bytes: replicas.values().copied().collect(),
        })
    }
}

pub(crate) fn decode(told: &proto::Capacity) -> Arc<Capacity> {
    let replicas = told.partitions.iter().zip(&told.replica_bytes);
    let replicas = replicas.filter_map(|(partition, bytes)| {
        Some((PartitionId((*partition).try_into().ok()?), *bytes))
    });
    Arc::new(Capacity {
        memory_bytes: told.memory_bytes,
        disk_bytes: told.disk_bytes,
        free_bytes: told.free_bytes,
        replica_bytes: replicas.collect(),
    })
}

impl Members {
    /// Runs until it is dropped.
    pub(crate) async fn measure_capacity(self) {
        loop {
            // The replicas come first, so that a copy in progress counts too much and not too little.
            let replicas = self.node.groups.partitions().into_iter();
            let sizes = replicas.map(|(partition, group)| {
                // The rows in the store take about as much as the state in memory.
                let rows = group.with_state(|it| it.memory().total());
                let files = group.payload_usage().0 + group.shards().file_bytes();
                let history = self.node.archives.file_bytes(partition);
                (partition, rows + files + history)
            });
            let replica_bytes = sizes.collect();
            let dir = self.node.config.data_dir.clone();
            let measure = move || {
                RealDisk::size_bytes(&dir)
                    .ok()
                    .zip(RealDisk.free_bytes(&dir).ok())
            };
            let disk = magpie_task::spawn_blocking(measure).await.ok().flatten();
            // Some file systems report no size.
            let known = disk.filter(|(size, _)| *size > 0);
            let (disk_bytes, free_bytes) = known.unwrap_or((u64::MAX, u64::MAX));
            *self.holdings.capacity.lock() = Some(Arc::new(Capacity {
                memory_bytes: self.node.config.memory_budget(),
                disk_bytes,
                free_bytes,
                replica_bytes,
            }));
            magpie_task::tick(MEASURE_EVERY).await;
        }
    }

    /// The latest report of a member's memory and disk.
    pub(crate) fn capacity_of(&self, node: NodeId) -> Option<Arc<Capacity>> {
        if node == self.node.id() {
            return self.holdings.capacity.lock().clone();
        }
        let known = self.peers.known.lock();
        known.peers.get(&node)?.answer.as_ref()?.capacity.clone()
    }

    /// The members whose disks may have data of a partition whose Raft group lacks them, and whose
    /// erasures therefore do not wait for them. `is_in_group` says whether a group has a node.
    pub fn with_leftovers(&self, is_in_group: impl Fn(PartitionId, NodeId) -> bool) -> Vec<NodeId> {
        let (mut members, partitions) = self.control.state(|state| {
            let members = Vec::from_iter(state.members().keys().copied());
            (members, state.settings().partitions)
        });
        members.retain(|node| {
            let partitions = (0..partitions).map(PartitionId);
            let mut foreign = partitions.filter(|it| !is_in_group(*it, *node));
            // Without a reply, nothing shows that the member never had the other partitions.
            let reported = self.has_leftovers(*node, foreign.clone());
            reported.unwrap_or_else(|| foreign.next().is_some())
        });
        members
    }

    /// Whether a member has a replica of a `foreign` partition, or has yet to scrub one that it has
    /// dropped. `None` if it has not replied since this node started, or since it left a group.
    pub(crate) fn has_leftovers(
        &self,
        node: NodeId,
        mut foreign: impl Iterator<Item = PartitionId>,
    ) -> Option<bool> {
        if node == self.node.id() {
            // The flag is read last, because it is set before a replica stops.
            let hosts = foreign.any(|it| self.node.groups.partition(it).is_some());
            return Some(hosts || self.holdings.is_scrub_due());
        }
        let foreign: Vec<GroupId> = foreign.map(group_of).collect();
        let known = self.peers.known.lock();
        let peer = known.peers.get(&node)?;
        let answer = peer.answer.as_ref();
        let answer = answer.filter(|it| peer.left_group_at.is_none_or(|at| at <= it.asked))?;
        Some(answer.is_scrub_due || foreign.iter().any(|it| answer.hosted.contains(it)))
    }
}
