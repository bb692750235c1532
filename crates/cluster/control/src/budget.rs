//! Offers this node's budget of memory to the cluster, reports what its partitions use, and holds
//! the control group within the budget.
//!
//! The partitions enforce their shares in `apply`. The control group cannot: a resumed session needs
//! its routes, and only its node knows that. So a node refuses growth before it proposes it.

mod backstop;
mod offer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use magpie_partitions::replica_task::Partition;
use magpie_state::PartitionId;
use magpie_state::control::{ControlCommand, ControlState, MemoryOffer};
use magpie_state::partition::{MemoryShare, PartitionState};
use magpie_task::OpaqueArc;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::backstop::{Backstop, Reading};
use self::offer::Held;
use crate::group::ControlGroup;
use crate::this_node::ThisNode;
use crate::throttled_log::ThrottledLog;

const LOG: &str = "magpie_cluster::control::budget";

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The memory for replicated state. Cheap to clone.
#[derive(Clone)]
pub struct Budget {
    node: OpaqueArc<ThisNode>,
    control: ControlGroup,
    /// The ceiling of the control group, as of the last round.
    ceiling: Arc<AtomicU64>,
    refusals: Arc<ThrottledLog>,
    lasting: Arc<Lasting>,
}

/// The latest measurement for the backstop.
#[derive(Default)]
struct Lasting {
    bytes: AtomicU64,
    /// Starts a round at once.
    alarming: Notify,
}

/// The state that a node carries from one offer to the next.
struct Offers {
    /// The offer before the backstop has lowered it. An inherited budget continues from this one.
    whole: Option<MemoryOffer>,
    backstop: Backstop,
}

impl Budget {
    pub(crate) fn new(node: &OpaqueArc<ThisNode>, control: &ControlGroup) -> Self {
        Self {
            node: node.clone(),
            control: control.clone(),
            ceiling: Arc::new(AtomicU64::new(u64::MAX)),
            refusals: Arc::default(),
            lasting: Arc::default(),
        }
    }

    /// Records the measured memory of this node that closing its connections would not free. If the estimates
    /// explain too little of it, the node lowers its offer.
    pub fn note_lasting(&self, bytes: u64) {
        self.lasting.bytes.store(bytes, Ordering::Relaxed);
        let limit = self.node.config.memory_max;
        if limit.is_some_and(|it| backstop::is_alarming(bytes, it)) {
            self.lasting.alarming.notify_one();
        }
    }

    /// The names of the members that are up, and offer less than their limit allows.
    pub fn lowered_offers(&self) -> Vec<String> {
        self.control.state(|state| {
            let members = state.members().iter();
            let up = members.filter(|(id, _)| state.is_up(**id));
            let lowered =
                up.filter(|(id, _)| state.budget(**id).is_some_and(MemoryOffer::is_lowered));
            lowered.map(|(_, member)| member.name.clone()).collect()
        })
    }

    /// Whether the control group has no memory for further routes, users and ACL rules.
    pub fn is_control_full(&self) -> bool {
        self.control.state(ControlState::memory) >= self.ceiling.load(Ordering::Relaxed)
    }

    /// Counts and logs a request that was refused because the [control group is full](Self::is_control_full).
    pub fn note_refusal(&self) {
        magpie_metrics::MEMORY_REFUSALS_TOTAL
            .with("control")
            .increment(1);
        self.refusals.warn("the control group has used its share of memory_max, and refuses new topic filters, users and ACL rules: remove some, or raise memory_max");
    }

    /// The number of partitions that are placed on this node, and that it has no memory for.
    pub fn unfit_replicas(&self) -> usize {
        let placed = self
            .control
            .state(|it| Vec::from_iter(it.replicas_on(self.node.id())));
        let is_unfit =
            |it: &PartitionId| self.node.groups.partition(*it).is_none() && !self.fits(*it);
        placed.into_iter().filter(is_unfit).count()
    }

    /// Whether this node has the memory to start a replica beside those that it has.
    pub(crate) fn fits(&self, partition: PartitionId) -> bool {
        let Some(usual) = self.node.config.memory_budget() else {
            return true;
        };
        let replicas = self.node.groups.partitions();
        self.control.state(|state| {
            let offered = state.budget(self.node.id()).map_or(0, |it| it.bytes);
            let uses = replicas.iter().map(|(it, _)| state.memory_use(*it));
            let needed = state.memory_use(partition);
            needed == 0
                || uses.fold(needed, u64::saturating_add)
                    <= MemoryOffer::copied_bytes_max(usual.max(offered))
        })
    }

    /// The share that the leader of a partition has to commit now.
    pub(crate) fn share_of(
        &self,
        partition: PartitionId,
        group: &Partition,
    ) -> Option<MemoryShare> {
        let offered = self.control.state(|it| it.memory_share(partition))?;
        let (committed, state_bytes) =
            group.with_state(|it| (it.limits().memory, it.memory().total()));
        // An index that is still being built keeps what it had.
        let Some(index_bytes) = self.index_bytes(partition) else {
            return committed;
        };
        // After an upgrade, a busy partition first borrows, or it would refuse for a moment.
        if committed.is_none() && self.due_report(partition, group).is_some() {
            return None;
        }
        Some(offered.after(committed, state_bytes, index_bytes))
    }

    /// Whether the offer that this node would make covers its data; `None` until that is loaded.
    pub(crate) fn fits_data(&self) -> Option<bool> {
        let held = self.held()?;
        let offer = self.whole_offer(self.stored_offer(), Some(held));
        Some(offer.is_none_or(|it| held.bytes <= it.bytes))
    }

    pub(crate) fn index_bytes(&self, partition: PartitionId) -> Option<u64> {
        self.node.groups.any_index(partition)?.charged_bytes()
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        self.control.until_floor().await;
        let mut offers = None;
        loop {
            self.offer(&mut offers).await;
            self.update_ceiling();
            self.report().await;
            tokio::select! {
                () = magpie_task::tick(LOOK_EVERY) => {}
                () = self.lasting.alarming.notified() => {}
            }
        }
    }

    /// The memory of each local replica, with its index.
    fn replica_bytes(&self) -> BTreeMap<PartitionId, u64> {
        let replicas = self.node.groups.partitions().into_iter();
        let sizes = replicas.map(|(partition, group)| {
            let state_bytes = group.with_state(PartitionState::memory).total();
            (
                partition,
                state_bytes + self.index_bytes(partition).unwrap_or(0),
            )
        });
        sizes.collect()
    }

    fn update_ceiling(&self) {
        let sizes = self.replica_bytes();
        let average = sizes.values().sum::<u64>() / sizes.len().max(1) as u64;
        let (used, ceiling) = self
            .control
            .state(|it| (it.memory(), it.memory_ceiling(average)));
        self.ceiling
            .store(ceiling.unwrap_or(u64::MAX), Ordering::Relaxed);
        magpie_metrics::CONTROL_MEMORY_BYTES.set(used as f64);
    }

    /// The use of a partition, if the control group needs it to divide the budgets.
    fn due_report(&self, partition: PartitionId, group: &Partition) -> Option<u64> {
        let state_bytes = group.with_state(PartitionState::memory).total();
        let index_bytes = self.index_bytes(partition)?;
        self.control.state(|it| {
            let used = it.memory_share(partition)?.used(state_bytes, index_bytes);
            it.needs_memory_report(partition, used).then_some(used)
        })
    }

    /// Reports the uses of the partitions that this node leads.
    async fn report(&self) {
        let replicas = self.node.groups.partitions();
        let led = replicas.iter().filter(|(_, group)| group.is_leader());
        let due = led.filter_map(|(id, group)| Some((*id, self.due_report(*id, group)?)));
        let uses = Vec::from_iter(due);
        if !uses.is_empty() {
            // The next round retries on failure.
            let _ = self
                .control
                .execute(ControlCommand::ReportMemory { uses })
                .await;
        }
    }

    /// The memory of all replicated state on this node; `None` until its replicas are loaded.
    fn held(&self) -> Option<Held> {
        let mut held = Held::default();
        let placed = self.control.state(|it| {
            held.bytes = it.memory();
            Vec::from_iter(it.replicas_on(self.node.id()))
        });
        let replicas = BTreeMap::from_iter(self.node.groups.partitions());
        for partition in placed {
            let state = match replicas.get(&partition) {
                Some(group) => group.with_state(PartitionState::memory),
                None if self.fits(partition) => return None,
                None => continue,
            };
            held.bytes += state.total() + self.index_bytes(partition)?;
            held.retained_bytes += state.retained;
        }
        Some(held)
    }

    fn stored_offer(&self) -> Option<MemoryOffer> {
        self.control.state(|it| it.budget(self.node.id()))
    }

    /// The offer without the backstop that follows the `stored` one; `None` without a limit, or before the first is known.
    fn whole_offer(&self, stored: Option<MemoryOffer>, held: Option<Held>) -> Option<MemoryOffer> {
        let usual = MemoryOffer {
            bytes: self.node.config.memory_budget()?,
            limit_bytes: self.node.config.memory_max.unwrap_or(0),
        };
        // A lower limit applies at once, because the node may not get far with the old budget.
        let unknown = || {
            stored.map(|it| {
                if it.limit_bytes > usual.limit_bytes {
                    usual
                } else {
                    it
                }
            })
        };
        held.map_or_else(unknown, |held| Some(offer::next(usual, stored, held)))
    }

    /// The offer that this node should have now.
    fn next_offer(&self, offers: &mut Offers) -> Option<MemoryOffer> {
        let held = self.held();
        offers.whole = self.whole_offer(offers.whole, held);
        let whole = offers.whole?;
        if let Some(held) = held {
            let reading = Reading {
                limit: whole.limit_bytes,
                budget: whole.bytes,
                estimate: held.bytes,
                lasting: self.lasting.bytes.load(Ordering::Relaxed),
            };
            offers.backstop.update(reading, Instant::now());
        }
        let bytes = offers.backstop.clamp(whole.bytes);
        Some(MemoryOffer { bytes, ..whole })
    }

    async fn offer(&self, offers: &mut Option<Offers>) {
        let node = self.node.id();
        let is_announced = self.control.state(|state| {
            let member = state.members().get(&node);
            member.is_some_and(|it| it.node_incarnation() == self.node.local())
        });
        // A node that is fenced, or still replays its log, has nothing to say.
        if !is_announced {
            return;
        }
        let stored = self.stored_offer();
        let offers = offers.get_or_insert_with(|| {
            let has_same_limit =
                |it: &MemoryOffer| Some(it.limit_bytes) == self.node.config.memory_max;
            let lowered = stored.filter(|it| it.is_lowered() && has_same_limit(it));
            Offers {
                whole: stored,
                backstop: Backstop::resume(lowered.map(|it| it.bytes)),
            }
        });
        let offer = self.next_offer(offers);
        if offer == stored {
            return;
        }
        let bytes = offer.map(|it| it.bytes);
        if offer == offers.whole {
            tracing::info!(target: LOG, bytes, "offering memory for replicated state");
        } else {
            let measured_bytes = self.lasting.bytes.load(Ordering::Relaxed);
            tracing::warn!(target: LOG, bytes, measured_bytes, "offering less memory for replicated state, because the node uses more than its estimates explain");
        }
        // The next round retries on failure.
        let _ = self
            .control
            .execute(ControlCommand::SetBudget { node, offer })
            .await;
    }
}
