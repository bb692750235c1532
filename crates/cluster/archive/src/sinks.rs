//! Delivers the backlogs of sinks. [`Archive`](crate::replica::Archive) collects them on every replica, and each partition's
//! leader sends its own. ADR 27 has the reasons.
//!
//! | module | runs on | job |
//! |---|---|---|
//! | `outlet` | every node | holds one sender for each running sink |
//! | `deliver` | a partition's leader | sends, retries, and commits the cursor |
//! | `batch_limit` | a partition's leader | shrinks batches to find a message that fails |
//! | `blocked` | a partition's leader | reports that message, and skips it on request |
//! | `page` | a partition's leader | reads the messages that follow a cursor |
//! | `dead_letter` | a partition's leader | composes the copy of a rejected message |
//! | `companion` | a partition's leader | lists, retries, drops and expires the dead letters |
//! | `letters` | any node | passes an operator's request to that leader |
//! | `rejections` | every node | decides when rejected messages pause a sink |
//! | `origin` | every node | finds the users who have caused a rejected message |
//! | `skips` | every node | counts the messages that bypass the backlogs |
//! | `status` | a partition's leader | reports the lag and the skipped messages |
//! | `backlog_limit` | the control group's leader | suspends and resumes collecting, and sets the gauges |

mod backlog_limit;
mod batch_limit;
pub(crate) mod blocked;
pub(crate) mod companion;
mod dead_letter;
mod deliver;
mod handle;
pub(crate) mod letters;
mod origin;
mod outlet;
mod page;
mod rejections;
pub(crate) mod skips;
pub(crate) mod status;

use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use magpie_partitions::Partitions;
use magpie_partitions::replica_task::{Partition, propose};
use magpie_state::partition::{PartitionCommand, SinkCommand};
use magpie_state::{PartitionId, Version};
use magpie_task::Backoff;
use tokio::sync::watch;

use deliver::Delivery;
use outlet::{Outlet, Outlets};

pub use handle::{NewSink, SinkError, SinkUpdate, Sinks};

/// The background work on sinks. Cheap to clone.
#[derive(Clone)]
struct SinkTasks {
    handle: Sinks,
    outlets: watch::Receiver<Arc<Outlets>>,
}

impl SinkTasks {
    /// Runs until the node stops.
    async fn run(sinks: Sinks) {
        let (current, outlets) = watch::channel(Arc::default());
        let Partitions { groups, stop, .. } = &sinks.partitions;
        let this = Self {
            handle: sinks.clone(),
            outlets,
        };
        groups.lead(stop, this, Self::lead);
        tokio::select! {
            () = stop.cancelled() => {}
            () = outlet::follow(&sinks, current) => {}
            () = backlog_limit::watch(&sinks) => {}
        }
    }

    /// Leads for one term, whose end cancels the requests.
    async fn lead(self, partition: PartitionId, group: Partition) {
        tokio::join!(
            self.copy_rules(partition, &group),
            self.deliver_all(partition, &group),
            companion::expire(&self.handle, partition),
        );
    }

    /// Copies the rules from the outlets and not from the control group, so that a partition with a revision has stopped the older senders.
    async fn copy_rules(&self, partition: PartitionId, group: &Partition) {
        let mut outlets = self.outlets.clone();
        loop {
            let current = Arc::clone(&outlets.borrow_and_update());
            let rules = current.sinks.rules(
                partition,
                self.handle.partitions.count(),
                current.format.unwrap_or(Version::FIRST),
            );
            drop(current);
            if rules.revision <= group.with_state(|state| state.sinks().revision()) {
                if outlets.changed().await.is_err() {
                    return;
                }
                continue;
            }
            let command = PartitionCommand::Sinks(Box::new(SinkCommand::Rules(rules)));
            if propose(group, &command).await.is_none() {
                Backoff::Background.pause().await;
            }
        }
    }

    /// Runs one delivery for each sink. A changed sink starts when its earlier delivery has committed the cursor.
    async fn deliver_all(&self, partition: PartitionId, group: &Partition) {
        let mut outlets = self.outlets.clone();
        let mut running = FuturesUnordered::new();
        let mut ids = Vec::new();
        loop {
            let current = Arc::clone(&outlets.borrow_and_update());
            for outlet in current.running.iter().filter(|it| !it.is_closed()) {
                if !ids.contains(&outlet.sink.id) {
                    ids.push(outlet.sink.id);
                    running.push(self.deliver(partition, group, Arc::clone(outlet)));
                }
            }
            tokio::select! {
                changed = outlets.changed() => if changed.is_err() { return },
                Some(ended) = running.next() => ids.retain(|id| *id != ended),
            }
        }
    }

    /// Returns the sink's id when its outlet is closed.
    async fn deliver(&self, partition: PartitionId, group: &Partition, outlet: Arc<Outlet>) -> u64 {
        while !outlet.is_closed() {
            if let Some(delivery) = Delivery::start(self, partition, group, &outlet).await {
                // After a failed commit, the next delivery continues from the replicated cursor.
                let _ = delivery.run().await;
            }
            outlet.sleep(Backoff::Background.first()).await;
        }
        outlet.sink.id
    }
}
