//! This node's part in a rebalance: it refuses new clients, and disconnects those above its share.
//!
//! Load balancers are warned first, by the health checks. The state lapses unless it is renewed, so
//! a rebalance ends with the program that drives it.

use std::sync::Arc;
use std::time::Duration;

use magpie_cluster::Cluster;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::drain_pace::evict_paced;
use crate::handle::Handle;
use crate::registry::Registry;
use crate::task;

/// How long a node stays closed without a renewal.
const LAPSES_AFTER: Duration = Duration::from_secs(5);
/// One step's disconnects are spread over this time, which ends before the next step counts.
const SPREAD_OVER: Duration = Duration::from_millis(800);

/// Whether a rebalance lets a node take new clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Intake {
    /// It takes them.
    Open,
    /// Its health checks fail, but load balancers may not have noticed yet.
    Closing,
    /// It refuses CONNECT.
    Closed,
}

/// Moves clients off this node.
pub struct Shedding {
    cluster: Cluster,
    registry: Arc<Registry>,
    closure: Mutex<Option<Closure>>,
}

#[derive(Clone, Copy)]
struct Closure {
    refuses_from: Instant,
    lapses_at: Instant,
}

impl Shedding {
    pub(crate) const fn new(cluster: Cluster, registry: Arc<Registry>) -> Self {
        Self {
            cluster,
            registry,
            closure: Mutex::new(None),
        }
    }

    /// Whether this node takes new clients now.
    pub fn intake(&self) -> Intake {
        match self.closure.lock().filter(Closure::is_valid) {
            None => Intake::Open,
            Some(closure) if Instant::now() < closure.refuses_from => Intake::Closing,
            Some(_) => Intake::Closed,
        }
    }

    /// Closes the node to new clients after `notice`, or keeps it closed.
    pub fn close(&self, notice: Duration) {
        let now = Instant::now();
        let mut closure = self.closure.lock();
        let renewed = closure.filter(Closure::is_valid);
        *closure = Some(Closure {
            refuses_from: renewed.map_or(now + notice, |it| it.refuses_from),
            lapses_at: now + LAPSES_AFTER,
        });
    }

    /// Takes new clients again.
    pub fn open(&self) {
        *self.closure.lock() = None;
    }

    /// Begins to disconnect up to `max` of the clients above `share`, if the node is closed, and
    /// returns their number. Those that are still closing count towards `max`, so a cluster that
    /// commits slowly gets less work.
    pub fn shed(&self, share: usize, max: usize) -> usize {
        if self.intake() != Intake::Closed {
            return 0;
        }
        let chosen = self.above(share).take(max);
        let chosen = Vec::from_iter(chosen.filter(|it| !it.mailbox.is_evicted()));
        let count = chosen.len();
        let cluster = self.cluster.clone();
        task::spawn(async move { evict_paced(chosen, count, SPREAD_OVER, &cluster).await });
        count
    }

    /// The number of wills that disconnecting all clients above `share` would publish at once.
    pub fn wills_above(&self, share: usize) -> usize {
        magpie_task::off_worker(|| self.above(share).filter(|it| it.has_prompt_will()).count())
    }

    /// The registry's order is stable, so the preview and each step choose the same clients.
    fn above(&self, share: usize) -> impl Iterator<Item = Arc<Handle>> {
        let excess = self.registry.attached_count().saturating_sub(share);
        let handles = self.registry.shards().flatten();
        handles.filter(|it| it.epoch().is_some()).take(excess)
    }
}

impl Closure {
    fn is_valid(&self) -> bool {
        Instant::now() < self.lapses_at
    }
}
