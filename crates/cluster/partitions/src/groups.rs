//! The registry of the Raft groups that have a replica on this node.
//!
//! The control plane adds and removes replicas according to the placement. The data path looks them up here.

use std::any::Any;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt as _;
use magpie_clock::Clock;
use magpie_raft::{RaftGroup, RawAccess};
use magpie_state::PartitionId;
use magpie_state::control::ControlState;
use magpie_state::partition::{LowestNeed, NeedsByFilter};
use magpie_task::OpaqueArc;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::index::PartitionIndex;
use crate::interface::group_ids::group_of;
use crate::leaders::Leaders;
use crate::replica_task::{self, Partition};

/// The longest interval between checks for replicas without a task. The task of a replica's predecessor may take a while to end.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The local replicas, which change with the placement. Cheap to clone.
#[derive(Clone, Default)]
pub struct Groups {
    inner: OpaqueArc<LocalReplicas>,
}

#[derive(Default)]
struct LocalReplicas {
    control: OnceLock<RaftGroup<ControlState>>,
    partitions: RwLock<HashMap<PartitionId, Replica>>,
    generation: watch::Sender<u64>,
    clock: Clock,
    is_time_pending: watch::Sender<bool>,
}

/// The state that a higher crate keeps for a replica. It is registered and removed together with
/// the replica, so a lookup never returns that of a predecessor.
pub type Extension = Arc<dyn Any + Send + Sync>;

/// The needs of a replica's sessions that earlier queries have found, by the asking partition.
pub type KeptNeeds = Arc<Mutex<HashMap<PartitionId, NeedsByFilter<LowestNeed>>>>;

/// A replica of a partition on this node.
struct Replica {
    group: Partition,
    index: Arc<PartitionIndex>,
    needs: KeptNeeds,
    extension: Extension,
    /// Whether it has applied everything committed before it started. Until then it may be empty, as it is while it receives a snapshot.
    has_caught_up: bool,
}

impl Replica {
    fn is_current(&self) -> bool {
        self.has_caught_up && !self.group.is_stopped()
    }
}

impl Groups {
    pub(crate) fn new(clock: Clock) -> Self {
        let inner = OpaqueArc::new(LocalReplicas {
            clock,
            ..LocalReplicas::default()
        });
        Self { inner }
    }

    /// Cluster time, by which the replicas' messages expire. The control plane sets it.
    pub fn clock(&self) -> &Clock {
        &self.inner.clock
    }

    /// Records whether a starting node is still waiting for the clocks to agree.
    pub fn set_time_pending(&self, is_pending: bool) {
        self.inner.is_time_pending.send_replace(is_pending);
    }

    /// Resolves when that wait is over. Until then the [clock](Self::clock) may be that of one
    /// machine, so whatever hands out messages calls this first.
    pub async fn await_time(&self) {
        let is_pending = &self.inner.is_time_pending;
        if *is_pending.borrow() {
            magpie_failpoint::case!("a read waits for cluster time");
            // The sender is in `self`.
            let _ = is_pending.subscribe().wait_for(|it| !it).await;
        }
    }

    /// The control group, once this node belongs to a cluster.
    pub fn control(&self) -> Option<&RaftGroup<ControlState>> {
        self.inner.control.get()
    }

    /// The local replica of a partition, even if it has not caught up.
    pub fn partition(&self, partition: PartitionId) -> Option<Partition> {
        let partitions = self.inner.partitions.read();
        partitions
            .get(&partition)
            .map(|replica| replica.group.clone())
    }

    /// The local replica of a partition, if it is running and has caught up. Without one, this node serves its clients from the leader.
    pub fn current(&self, partition: PartitionId) -> Option<Partition> {
        let partitions = self.inner.partitions.read();
        let replica = partitions.get(&partition)?;
        replica.is_current().then(|| replica.group.clone())
    }

    /// The local replica, if it is the best source available: it is [`current`](Self::current), or no other node is a confirmed leader.
    pub fn knowing(&self, partition: PartitionId, leaders: &Leaders) -> Option<Partition> {
        self.current(partition).or_else(|| {
            let group = self.partition(partition)?;
            let is_led = leaders.is_led(group_of(partition));
            (!is_led || group.is_leader()).then_some(group)
        })
    }

    /// Resolves when there is a [`current`](Self::current) replica of a partition.
    pub async fn has_current(&self, partition: PartitionId) {
        let mut changed = self.changed();
        while self.current(partition).is_none() {
            // Cannot fail: `self` owns the sender.
            let _ = changed.changed().await;
        }
    }

    /// The index of a partition's queued messages, if the local replica is [`current`](Self::current).
    pub fn index(&self, partition: PartitionId) -> Option<Arc<PartitionIndex>> {
        let partitions = self.inner.partitions.read();
        let replica = partitions.get(&partition)?;
        replica.is_current().then(|| Arc::clone(&replica.index))
    }

    /// As [`index`](Self::index), even if the replica has not caught up.
    pub fn any_index(&self, partition: PartitionId) -> Option<Arc<PartitionIndex>> {
        let partitions = self.inner.partitions.read();
        let replica = partitions.get(&partition)?;
        (!replica.group.is_stopped()).then(|| Arc::clone(&replica.index))
    }

    /// The [`KeptNeeds`] of the local replica of a partition.
    pub fn needs(&self, partition: PartitionId) -> Option<KeptNeeds> {
        let partitions = self.inner.partitions.read();
        Some(Arc::clone(&partitions.get(&partition)?.needs))
    }

    /// The [`Extension`] of a partition, if the local replica is [`current`](Self::current).
    pub fn extension(&self, partition: PartitionId) -> Option<Extension> {
        let partitions = self.inner.partitions.read();
        let replica = partitions.get(&partition)?;
        replica.is_current().then(|| Arc::clone(&replica.extension))
    }

    /// All local partition replicas.
    pub fn partitions(&self) -> Vec<(PartitionId, Partition)> {
        let partitions = self.inner.partitions.read();
        partitions
            .iter()
            .map(|(partition, replica)| (*partition, replica.group.clone()))
            .collect()
    }

    /// Changes whenever a replica is added, catches up, or is removed.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.inner.generation.subscribe()
    }

    /// Runs `tend` as a task for each present and future replica, until the replica or the node stops. A task that ends is restarted.
    pub async fn tend<F>(
        &self,
        stop: &CancellationToken,
        tend: impl Fn(PartitionId, Partition) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut changed = self.inner.generation.subscribe();
        let mut tended: HashMap<PartitionId, JoinHandle<()>> = HashMap::new();
        loop {
            for (partition, group) in self.partitions() {
                let is_tended = tended.get(&partition).is_some_and(|it| !it.is_finished());
                if !is_tended && !group.is_stopped() {
                    tended.insert(
                        partition,
                        magpie_task::spawn(replica_task::until_stopped(
                            stop.clone(),
                            group.clone(),
                            tend(partition, group),
                        )),
                    );
                }
            }
            tokio::select! {
                () = stop.cancelled() => return,
                _ = changed.changed() => {}
                () = magpie_task::tick(LOOK_EVERY) => {}
            }
        }
    }

    /// Runs `task` for each partition in each term in which this node leads it, until `stop`. The end of the term or of the replica drops
    /// the task at any await, so no state outlives a term. A task begins at the election, when earlier terms may not be applied yet.
    pub fn lead<C, F>(
        &self,
        stop: &CancellationToken,
        context: C,
        task: fn(C, PartitionId, Partition) -> F,
    ) where
        C: Clone + Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let (groups, stop) = (self.clone(), stop.clone());
        let lead = move |partition, group: Partition| {
            let (context, leadership) = (context.clone(), group.watch_leadership());
            let task = move || task(context.clone(), partition, group.clone()).boxed();
            replica_task::in_each_term(leadership, Box::new(task)).boxed()
        };
        magpie_task::spawn(async move { groups.tend(&stop, lead).await });
    }

    /// Registers the control group. Called once.
    pub fn set_control(&self, control: RaftGroup<ControlState>) {
        let first = self.inner.control.set(control).is_ok();
        debug_assert!(first, "a node starts its control group once");
        self.note_change();
    }

    /// Registers a started replica, and starts its index.
    pub fn insert(
        &self,
        partition: PartitionId,
        group: Partition,
        access: RawAccess,
        extension: Extension,
        config: &crate::Config,
    ) {
        let index = PartitionIndex::start(group.clone(), access, config);
        let replica = Replica {
            group,
            index,
            needs: KeptNeeds::default(),
            extension,
            has_caught_up: false,
        };
        self.inner.partitions.write().insert(partition, replica);
        self.note_change();
    }

    /// Records that a replica has applied everything committed before it started.
    pub(crate) fn set_caught_up(&self, partition: PartitionId) {
        if let Some(replica) = self.inner.partitions.write().get_mut(&partition) {
            replica.has_caught_up = true;
        }
        self.note_change();
    }

    /// Unregisters a replica. The caller stops it.
    pub fn remove(&self, partition: PartitionId) -> Option<Partition> {
        let removed = self.inner.partitions.write().remove(&partition);
        self.note_change();
        removed.map(|replica| replica.group)
    }

    fn note_change(&self) {
        let generation = &self.inner.generation;
        generation.send_modify(|generation| *generation += 1);
    }
}

#[cfg(test)]
mod tests;
