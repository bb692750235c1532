//! Three nodes that form a cluster.

use std::ops::Deref;
use std::sync::{Arc, Weak};

use parking_lot::{Condvar, Mutex};

use crate::{Node, Settings};

/// With more clusters at once, the nodes on a small machine miss each other's heartbeats.
const CLUSTERS_MAX: usize = 4;

static RUNNING: Mutex<usize> = Mutex::new(0);
static ENDED: Condvar = Condvar::new();

/// The nodes `node1` to `node3`, with three partitions, so that each node leads one.
pub struct Cluster {
    /// The nodes, in the order of their names.
    pub nodes: [Node; 3],
    _permit: ClusterPermit,
}

impl Cluster {
    /// Settings for tests that wait for no failure timeout. An idle cluster spends most of its CPU on heartbeats.
    pub const CALM: Settings<'static> = &[("cluster.heartbeat", "1s")];

    /// Stopped nodes that have each other as seeds.
    pub fn new(settings: Settings<'_>) -> Self {
        let _permit = ClusterPermit::acquire();
        let defaults = [
            ("partitions", "3"),
            ("cluster_secret", "the secret of a test"),
        ];
        let mut nodes = ["node1", "node2", "node3"]
            .map(|name| Node::new(&[&defaults[..], &[("node_name", name)], settings].concat()));
        let seeds = nodes.each_ref().map(Node::seed).join(",");
        nodes.iter_mut().for_each(|node| node.set("seeds", &seeds));
        Self { nodes, _permit }
    }

    /// A ready cluster with the settings [`CALM`](Self::CALM).
    pub fn calm() -> Self {
        Self::calm_with(&[])
    }

    /// A [calm](Self::calm) cluster with further settings.
    pub fn calm_with(settings: Settings<'_>) -> Self {
        Self::new(&[Self::CALM, settings].concat()).started()
    }

    /// A calm cluster for tests that use their own topics and client ids, and change nothing else. It stops when no test holds it.
    pub fn shared() -> impl Deref<Target = Self> {
        static SHARED: Mutex<Weak<Cluster>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock();
        let cluster = shared.upgrade().unwrap_or_else(|| Arc::new(Self::calm()));
        *shared = Arc::downgrade(&cluster);
        Shared(cluster)
    }

    /// Starts the nodes that have no process, and waits until all are ready.
    pub fn start(&mut self) {
        for node in self.nodes.iter_mut().filter(|it| it.process.is_none()) {
            node.spawn();
        }
        self.nodes.iter().for_each(Node::wait_ready);
    }

    /// Returns the cluster after [`start`](Self::start).
    pub fn started(mut self) -> Self {
        self.start();
        self
    }

    /// Kills all nodes.
    pub fn kill(&mut self) {
        self.nodes.iter_mut().for_each(Node::kill);
    }

    /// The sum of a metric over all nodes and labels.
    pub fn total(&self, metric: &str) -> u64 {
        let values = self.nodes.iter().filter_map(|it| it.http.metric(metric));
        values.sum()
    }
}

/// Prints the logs for a failing test while other tests still hold the cluster.
struct Shared(Arc<Cluster>);

impl Deref for Shared {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.0
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        if Arc::strong_count(&self.0) > 1 {
            for node in &self.nodes {
                node.process().report_failure();
            }
        }
    }
}

/// Limits the clusters that run at once. A test needs its own only for a cluster that `magpie dev` starts.
pub struct ClusterPermit(());

impl ClusterPermit {
    /// Blocks until another cluster may run.
    pub fn acquire() -> Self {
        let mut running = RUNNING.lock();
        ENDED.wait_while(&mut running, |running| *running >= CLUSTERS_MAX);
        *running += 1;
        Self(())
    }
}

impl Drop for ClusterPermit {
    fn drop(&mut self) {
        *RUNNING.lock() -= 1;
        ENDED.notify_one();
    }
}
