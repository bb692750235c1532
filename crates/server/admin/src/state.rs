//! The state that all handlers share. The cluster and the broker are added to it as the node starts.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use magpie_access::{Change, Changed, Policy};
use magpie_broker::{Memory, Node};
use magpie_cluster::{Clock, Cluster, Readiness};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc};

use crate::alarms::{FullUsers, Watched};
use crate::drain::Drain;
use crate::error::ApiError;
use crate::metrics::resources::Resources;
use crate::metrics::{Metrics, latency};
use crate::reload::ReloadRequest;
use crate::settings_catalog::SettingsCatalog;
use crate::traffic::Traffic;

/// Passwords that are hashed at the same time: each takes 19 MiB.
const HASHING_MAX: usize = 2;

/// The timeout of a read index of the control group.
const CONFIRM_WITHIN: Duration = Duration::from_secs(3);

const STARTING: &str = "the node is starting";

/// Cheap to clone: axum hands one to each request.
pub(crate) type SharedState = Arc<State>;

/// Lives as long as the process.
pub(crate) struct State {
    pub(crate) metrics: Metrics,
    pub(crate) memory: Memory,
    pub(crate) started: Instant,
    /// See [`Config::shared_settings`](crate::Config::shared_settings).
    pub(crate) shared_settings: BTreeMap<String, String>,
    /// Why the node cannot start yet; empty if nothing blocks it.
    waiting: Mutex<String>,
    cluster: OnceLock<Cluster>,
    node: OnceLock<Node>,
    pub(crate) catalog: OnceLock<Arc<dyn SettingsCatalog>>,
    pub(crate) reloads: OnceLock<mpsc::Sender<ReloadRequest>>,
    pub(crate) drain: Drain,
    /// Limits how many passwords are hashed at once.
    pub(crate) hashing: Semaphore,
    /// When the next page of a dump may be read. It is locked during a page's turn.
    pub(crate) next_dump_page: tokio::sync::Mutex<tokio::time::Instant>,
    /// The last day of the cluster.
    pub(crate) traffic: Traffic,
    /// The last five minutes of the cluster, in more detail.
    pub(crate) recent: Traffic,
    /// The last five minutes of this node's latency.
    pub(crate) latency: latency::Window,
    /// The latest measurement of this node.
    pub(crate) resources: Mutex<Resources>,
    /// Recent values of the counters that raise alarms.
    pub(crate) watched: Watched,
    pub(crate) full_users: FullUsers,
}

impl State {
    pub(crate) fn new(
        metrics: Metrics,
        memory: Memory,
        shared_settings: BTreeMap<String, String>,
    ) -> Self {
        crate::alarms::export_digest(&shared_settings);
        Self {
            shared_settings,
            metrics,
            memory,
            started: Instant::now(),
            waiting: Mutex::default(),
            cluster: OnceLock::new(),
            node: OnceLock::new(),
            catalog: OnceLock::new(),
            reloads: OnceLock::new(),
            drain: Drain::default(),
            hashing: Semaphore::new(HASHING_MAX),
            next_dump_page: tokio::time::Instant::now().into(),
            traffic: Traffic::of_day(),
            recent: Traffic::recent(),
            latency: latency::Window::new(),
            resources: Mutex::default(),
            watched: Watched::default(),
            full_users: FullUsers::default(),
        }
    }

    pub(crate) fn set_waiting(&self, why: String) {
        *self.waiting.lock() = why;
    }

    pub(crate) fn set_cluster(&self, cluster: Cluster) {
        // There is one in a process; a second one would be ignored.
        let _ = self.cluster.set(cluster);
    }

    pub(crate) fn set_node(&self, node: Node) {
        let _ = self.node.set(node);
    }

    /// Cluster time; the system clock while the process starts.
    pub(crate) fn clock(&self) -> Clock {
        let clock = self.cluster.get().map(|it| it.clock.clone());
        clock.unwrap_or_default()
    }

    /// The cluster, formed or not. Fails while the process starts.
    pub(crate) fn cluster(&self) -> Result<&Cluster, ApiError> {
        self.cluster
            .get()
            .ok_or_else(|| ApiError::unavailable(&STARTING))
    }

    /// The cluster, for the administration of its members. Fails until this node is one of them.
    ///
    /// Below the floor of the data format, only the control plane and the Raft groups run. So the
    /// caller must use neither the data path nor [`Cluster::partitions`].
    pub(crate) fn member_cluster(&self) -> Result<&Cluster, ApiError> {
        let cluster = self.cluster.get().filter(|it| it.is_member());
        cluster.ok_or_else(|| self.why_waiting())
    }

    /// The cluster with its data path. Fails as [`node`](Self::node) does.
    pub(crate) fn formed_cluster(&self) -> Result<&Cluster, ApiError> {
        self.node()?;
        self.cluster()
    }

    /// The cluster, once this node has applied every change of the control group that was committed before this call.
    pub(crate) async fn current_cluster(&self) -> Result<&Cluster, ApiError> {
        let cluster = self.formed_cluster()?;
        let confirming = cluster.access.confirm_policy(Duration::ZERO);
        let within = CONFIRM_WITHIN + cluster.access.confirmation_latency();
        let confirmed = tokio::time::timeout(within, confirming).await;
        let what = "the control group has no leader: start the nodes that are down, and try again";
        confirmed.map_err(|_| ApiError::unavailable(&what))?;
        Ok(cluster)
    }

    /// Fails until the broker runs.
    pub(crate) fn catalog(&self) -> Result<&dyn SettingsCatalog, ApiError> {
        let catalog = self
            .catalog
            .get()
            .ok_or_else(|| ApiError::unavailable(&STARTING))?;
        Ok(&**catalog)
    }

    /// The broker. Fails until this node is a member of a cluster that has reached the floor.
    pub(crate) fn node(&self) -> Result<&Node, ApiError> {
        self.node.get().ok_or_else(|| self.why_waiting())
    }

    /// The error of a request that comes before the node has started what it needs.
    fn why_waiting(&self) -> ApiError {
        let cluster = self.cluster.get();
        match cluster.and_then(|it| it.formats.floor_objection()) {
            Some(objection) => ApiError::unavailable(&objection),
            None => ApiError::unavailable(&"the node is not part of a cluster yet"),
        }
    }

    /// The current users, ACL rules and bans. A node that is still joining has none, and must not say so.
    pub(crate) fn policy(&self) -> Result<Arc<Policy>, ApiError> {
        magpie_failpoint::case!(
            "rules are requested before the join",
            self.cluster().is_ok() && self.node().is_err()
        );
        let access = &self.formed_cluster()?.access;
        if !access.is_policy_known() {
            magpie_failpoint::case!("rules are requested before they are copied");
            let what = "the node is still copying the users and rules of its cluster: try again";
            return Err(ApiError::unavailable(&what));
        }
        Ok(Arc::clone(&access.policy().borrow()))
    }

    /// Changes users, ACL rules or bans. `None`: the thing to change does not exist.
    pub(crate) async fn change_access(&self, change: Change) -> Result<Option<Changed>, ApiError> {
        match self.formed_cluster()?.access.change(change).await? {
            Changed::Absent => Ok(None),
            changed => Ok(Some(changed)),
        }
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.drain.is_on() || self.node().is_ok_and(Node::is_draining)
    }

    pub(crate) fn is_standby(&self) -> bool {
        self.cluster()
            .is_ok_and(|it| it.members.is_standby(it.node_id()))
    }

    /// Whether the node does its part: as [`readiness`](Self::readiness), but a standby needs no clients.
    pub(crate) fn fitness(&self) -> Readiness {
        let cluster = self.cluster().ok().filter(|_| !self.is_draining());
        let as_standby = cluster.and_then(|it| it.health.standby_readiness());
        as_standby.unwrap_or_else(|| self.readiness())
    }

    /// Whether the node accepts clients, and if not, why.
    pub(crate) fn readiness(&self) -> Readiness {
        if self.is_draining() {
            return Readiness::NotReady("the node is draining".to_owned());
        }
        let Ok(cluster) = self.cluster() else {
            let waiting = self.waiting.lock();
            return Readiness::NotReady(match waiting.is_empty() {
                true => STARTING.to_owned(),
                false => waiting.clone(),
            });
        };
        let readiness = cluster.health.readiness().borrow().clone();
        let is_listening = self.node().is_ok_and(Node::is_listening);
        if readiness == Readiness::Ready && !is_listening {
            return Readiness::NotReady("the node does not listen for clients yet".to_owned());
        }
        readiness
    }
}
