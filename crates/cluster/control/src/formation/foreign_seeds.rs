//! Detects seeds that are not members of this node's cluster.
//!
//! A node keeps the cluster that its data directory names, whatever its seeds are. Nodes that once ran alone and then get a common list of seeds
//! therefore stay separate clusters, and a message that one of them acknowledges never reaches the clients of the others. So do copies of
//! one data directory, although they have the same cluster id and node id. A cluster of one stops serving when it detects this. A larger
//! cluster only reports it, so that one stray node cannot take it down.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use magpie_partitions::ForeignSeed;
use magpie_rpc::Peer;
use magpie_state::control::ControlState;
use magpie_state::{ClusterId, NodeIncarnation};
use magpie_task::{Backoff, OpaqueArc};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::group::ControlGroup;
use crate::members::Members;
use crate::members::hello::NodeInfo;
use crate::this_node::ThisNode;
use crate::throttled_log::ThrottledLog;

/// The interval between rounds of requests, unless a caller starts one.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// The results of asking the seeds for their identity.
#[derive(Default)]
pub(crate) struct Findings {
    /// The seeds that are not members, by address.
    outsiders: Mutex<BTreeMap<String, Outsider>>,
    /// Every seed has been classified or has timed out once.
    is_done: AtomicBool,
    /// Starts the next round early.
    wake: Notify,
    logged: ThrottledLog,
}

struct Outsider {
    seed: ForeignSeed,
    id: NodeIncarnation,
    /// Whether it counts as a split.
    is_foreign: bool,
    /// The last answer of this incarnation.
    answered: Instant,
}

/// How a node relates to this node's cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Relation {
    /// It runs as a member, or has no cluster yet.
    Harmless,
    /// It belongs to another cluster.
    OtherCluster,
    /// It belongs to a cluster from which this one was restored. A survivor without a quorum does no harm.
    Predecessor,
    /// It has this cluster's id, and this node's id or one that never joined: its cluster began with a copy of a data directory.
    Copy,
    /// It has the id of a member or former member, but not its incarnation. Unless it runs on a copy, it is not ready, and is about to be
    /// registered or fenced.
    Unregistered,
}

/// Classifies the node `other` of `cluster`. The last two results hold only if `state` is at least as new as that node's claim.
fn relation(
    state: &ControlState,
    this: (Option<ClusterId>, NodeIncarnation),
    cluster: Option<ClusterId>,
    other: NodeIncarnation,
) -> Relation {
    let (own_cluster, this) = this;
    match cluster {
        None => Relation::Harmless,
        Some(cluster) if state.replaced().contains(&cluster) => Relation::Predecessor,
        Some(_) if cluster != own_cluster => Relation::OtherCluster,
        Some(_) if other == this => Relation::Harmless,
        Some(_) if other.node == this.node => Relation::Copy,
        Some(_) => match state.members().get(&other.node) {
            Some(member) if member.incarnation == other.incarnation => Relation::Harmless,
            Some(_) => Relation::Unregistered,
            None if state.is_former(other.node) => Relation::Unregistered,
            // The founders are not recorded yet.
            None if state.cluster().is_none() => Relation::Harmless,
            None => Relation::Copy,
        },
    }
}

/// Watches which cluster the seeds belong to.
#[derive(Clone)]
pub(crate) struct SeedCheck {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) control: ControlGroup,
    pub(crate) members: Members,
    pub(crate) findings: Arc<Findings>,
}

impl SeedCheck {
    pub(crate) fn new(members: &Members) -> Self {
        Self {
            node: members.node.clone(),
            control: members.control.clone(),
            members: members.clone(),
            findings: Arc::default(),
        }
    }

    /// Asks the seeds for their identity as soon as this node has a cluster, and then periodically until the node stops.
    pub(crate) async fn check_seeds(self) {
        let check = &self.findings;
        let rounds = async {
            loop {
                // A node that has joined learns from the control state which clusters were replaced.
                let is_informed = self.node.file.founding().is_some()
                    || self.control.state(|state| state.cluster().is_some());
                if !is_informed || self.node.identity.cluster().is_none() {
                    Backoff::Background.pause().await;
                    continue;
                }
                // This node's own address is asked too, because a copy may have been given the same settings.
                let seeds = self.node.seeds();
                let requests = seeds.iter().map(|seed| self.check_seed(seed));
                let classified = futures::future::join_all(requests).await;
                if !classified.contains(&false) {
                    check.is_done.store(true, Ordering::Release);
                }
                if let Some(problem) = self.split_problem() {
                    check.logged.warn(&problem);
                }
                Backoff::Background.pause().await;
                if check.is_done.load(Ordering::Acquire) || !self.control.is_only_member() {
                    let _ = tokio::time::timeout(CHECK_EVERY, check.wake.notified()).await;
                }
            }
        };
        self.node.stop.run_until_cancelled(rounds).await;
    }

    /// Returns false if the seed has answered, but cannot be classified now.
    async fn check_seed(&self, seed: &str) -> bool {
        // A new channel dials at once; an old one pauses after a failed dial, and would miss a seed that has just started.
        let channel = self.node.channels.stranger(seed);
        let Ok(first) = self.members.ask_seed(seed, &channel).await else {
            self.expire(seed);
            return true;
        };
        let relation = self.relation_of(first.cluster, first.id());
        if !matches!(relation, Relation::Copy | Relation::Unregistered) {
            self.record(seed, &first, relation);
            return true;
        }
        // The local state may lack the seed's join or start. The second request shows that its incarnation has not ended meanwhile.
        let caught_up =
            tokio::time::timeout(self.node.config.quorum_lost_after, self.control.catch_up());
        if matches!(caught_up.await, Ok(Ok(()))) {
            let relation = self.relation_of(first.cluster, first.id());
            let second = self.members.ask_seed(seed, &channel).await;
            if second.is_ok_and(|second| second.id() == first.id()) {
                self.record(seed, &first, relation);
                return true;
            }
        }
        self.expire(seed);
        false
    }

    fn record(&self, seed: &str, said: &NodeInfo, relation: Relation) {
        let mut outsiders = self.findings.outsiders.lock();
        outsiders.remove(seed);
        let is_foreign = match relation {
            Relation::Harmless => return,
            Relation::OtherCluster | Relation::Copy => true,
            Relation::Predecessor | Relation::Unregistered => said.is_ready,
        };
        let outsider = Outsider {
            seed: ForeignSeed {
                seed: seed.to_owned(),
                node_name: said.member.name.clone(),
                cluster_id: said.cluster.unwrap_or_default().to_string(),
                is_copy: said.cluster == self.node.identity.cluster(),
            },
            id: said.id(),
            is_foreign,
            answered: Instant::now(),
        };
        outsiders.insert(seed.to_owned(), outsider);
    }

    /// A seed that is down does not count, but one lost answer must not admit clients.
    fn expire(&self, seed: &str) {
        let mut outsiders = self.findings.outsiders.lock();
        outsiders.retain(|known, it| {
            known != seed || it.answered.elapsed() <= self.node.config.down_after
        });
    }

    /// Starts a check if the caller is an outsider that is not known yet, because it may be a seed that has just started.
    pub(crate) fn handle_caller(&self, peer: &Peer) {
        let id = NodeIncarnation {
            node: peer.node,
            incarnation: peer.incarnation,
        };
        let relation = self.relation_of(peer.cluster, id);
        let check = &self.findings;
        let is_known = check.outsiders.lock().values().any(|it| it.id == id);
        if !is_known && matches!(relation, Relation::OtherCluster | Relation::Copy) {
            check.wake.notify_one();
        }
    }

    fn relation_of(&self, cluster: Option<ClusterId>, other: NodeIncarnation) -> Relation {
        let this = (self.node.identity.cluster(), self.node.local());
        self.control
            .state(|state| relation(state, this, cluster, other))
    }

    pub(crate) fn foreign_seeds(&self) -> Vec<ForeignSeed> {
        let outsiders = self.findings.outsiders.lock();
        let foreign = outsiders.values().filter(|it| it.is_foreign);
        foreign.map(|it| it.seed.clone()).collect()
    }

    /// Whether this node is a cluster of one with a seed in another cluster.
    pub(crate) fn is_split_off(&self) -> bool {
        let outsiders = &self.findings.outsiders;
        self.control.is_only_member() && outsiders.lock().values().any(|it| it.is_foreign)
    }

    /// Why the seeds keep this node from being ready, if they do.
    pub(crate) fn seeds_objection(&self) -> Option<String> {
        if !self.control.is_only_member() {
            return None;
        }
        match self.findings.is_done.load(Ordering::Acquire) {
            true => self.split_problem(),
            false => Some(String::from(
                "the node is checking which cluster its seeds belong to",
            )),
        }
    }

    fn split_problem(&self) -> Option<String> {
        ForeignSeed::problem(&self.foreign_seeds())
    }
}
