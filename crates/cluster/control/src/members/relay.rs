//! Chooses the route to each member: direct, or through a [`tunnel`] while only a third node reaches it (ADR 37).
//!
//! A late or failed ping starts a search, which sends padded pings on new connections: directly, and through other members. Raft and the
//! data path see only a connection that broke and came back, sooner than an election would begin. While small pings pass,
//! [`trials`](super::trials) chooses the route.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::select_ok;
use magpie_rpc::{PeerChannel, Purpose, Tunnel};
use magpie_state::NodeId;
use magpie_state::control::Member;
use magpie_task::OpaqueArc;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use super::trials::Trial;
use super::{Members, tunnel};
use crate::group::ControlGroup;
use crate::this_node::ThisNode;

const LOG: &str = "magpie_cluster::control::relay";

/// The most members that one search tries as a relay.
const CANDIDATES_MAX: usize = 3;
/// The direct route is tried at this interval, and used again after so many successes in a row. Each change breaks the connections.
const RETRY_DIRECT_EVERY: Duration = Duration::from_secs(1);
const DIRECT_SUCCESSES_MIN: u32 = 5;
/// The number doubles, up to a limit, whenever a direct route fails again so soon. It may fail only under load.
const DIRECT_SUCCESSES_MAX: u32 = 40;
const RELAPSE_WITHIN: Duration = Duration::from_secs(30);

/// The relay through which a member is dialled; `None` is the direct route.
pub(crate) type Route = Option<NodeId>;

/// The members that this node reaches through others, and the tunnels that it carries for them.
pub(crate) struct Routes {
    /// The relay of each member that has one.
    chosen: Mutex<BTreeMap<NodeId, NodeId>>,
    searching: Mutex<HashSet<NodeId>>,
    /// A comparison takes seconds, and must not hold up a search.
    pub(super) comparing: Mutex<HashSet<NodeId>>,
    pub carried: Arc<Semaphore>,
}

/// The result of a search for a route to a member.
enum Found {
    Direct,
    Relay(NodeId),
    /// No route works, or the current one works after all.
    NothingBetter,
}

impl Default for Routes {
    fn default() -> Self {
        Self {
            chosen: Mutex::default(),
            searching: Mutex::default(),
            comparing: Mutex::default(),
            carried: Arc::new(Semaphore::new(tunnel::CARRIED_MAX)),
        }
    }
}

/// Chooses the routes to the members, and carries tunnels for them.
#[derive(Clone)]
pub(crate) struct Relays {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) control: ControlGroup,
    pub(crate) members: Members,
    pub(crate) routes: Arc<Routes>,
}

impl Relays {
    pub(crate) fn new(members: &Members) -> Self {
        Self {
            node: members.node.clone(),
            control: members.control.clone(),
            members: members.clone(),
            routes: Arc::default(),
        }
    }

    /// The time after which a ping is late. A direct probe has as much longer than a relayed one, so a route changes only after a
    /// silence of `pause_max`.
    pub(crate) fn ping_late_after(&self) -> Duration {
        self.node.config.election_timeout / 2
    }

    /// Starts a search for a route to `node`, unless one is running or has just ended.
    pub(crate) fn doubt_route(&self, node: NodeId) {
        if !self.routes.searching.lock().insert(node) {
            return;
        }
        let this = self.clone();
        magpie_task::spawn(async move {
            let search = timeout(this.node.config.dial_back_within(), this.search(node));
            match this.node.stop.run_until_cancelled(search).await {
                Some(Ok(Found::Direct)) => this.set_route(node, None),
                Some(Ok(Found::Relay(relay))) => this.set_route(node, Some(relay)),
                Some(Ok(Found::NothingBetter) | Err(_)) | None => {}
            }
            sleep(this.ping_late_after()).await;
            this.routes.searching.lock().remove(&node);
        });
    }

    async fn search(&self, node: NodeId) -> Found {
        let mut routes: Vec<_> = self.relay_candidates(node).into_iter().map(Some).collect();
        let current = self.of(node);
        if routes.is_empty() && current.is_none() {
            return Found::NothingBetter;
        }
        routes.push(None);
        let began = Instant::now();
        let probes = routes.into_iter().map(|route| {
            let probe = async move {
                self.probe(node, route).await.then_some(()).ok_or(())?;
                // The member may have started or resumed only just now.
                let again = || timeout(self.ping_late_after(), self.probe(node, None));
                let is_direct = route.is_some() && route != current && again().await == Ok(true);
                Ok::<_, ()>(route.filter(|_| !is_direct))
            };
            probe.boxed()
        });
        match select_ok(probes).await {
            Ok((route, _))
                if route != current && !self.members.peers.answered_since(node, began) =>
            {
                route.map_or(Found::Direct, Found::Relay)
            }
            _ => Found::NothingBetter,
        }
    }

    /// Members that answer directly and promptly. Successive searches start with different ones, in case only a few reach `node`.
    pub(super) fn relay_candidates(&self, node: NodeId) -> Vec<NodeId> {
        let age = self.node.config.quorum_lost_after;
        // A relay need not be able to call this node.
        let mut others: Vec<_> = self.control.state(|state| {
            let ids = state.members().values().map(Member::node_incarnation);
            let running = ids.filter(|id| self.members.peers.is_running(*id, age));
            running.map(|id| id.node).collect()
        });
        others.retain(|other| *other != node && self.of(*other).is_none());
        // On the longest supported link, every ping is slightly late.
        let prompt = self.ping_late_after() * 5 / 4;
        others.retain(|other| self.members.peers.was_prompt(*other, prompt));
        if others.len() > CANDIDATES_MAX {
            let first = self.node.started.elapsed().as_secs() as usize % others.len();
            others.rotate_left(first);
            others.truncate(CANDIDATES_MAX);
        }
        others
    }

    /// Whether `node` answers a padded ping on a new connection.
    pub(super) async fn probe(&self, node: NodeId, route: Route) -> bool {
        let channel = self.new_channel(node, route);
        self.members.ping_padded(node, channel).await
    }

    pub(super) fn new_channel(&self, node: NodeId, route: Route) -> PeerChannel {
        self.node.channels.probe(node, self.tunnel(node, route))
    }

    fn tunnel(&self, node: NodeId, relay: Route) -> Option<Tunnel> {
        relay.map(|relay| tunnel::through(self.node.channels.to(relay, Purpose::Relay), node))
    }

    pub(super) fn set_route(&self, node: NodeId, relay: Route) {
        self.members.set_loses_large_packets(node, false);
        let tunnel = self.tunnel(node, relay);
        let mut chosen = self.routes.chosen.lock();
        if let Some(relay) = relay {
            tracing::warn!(target: LOG, %node, %relay, "cannot reach a node directly; relaying through another");
            chosen.insert(node, relay);
        } else if chosen.remove(&node).is_some() {
            tracing::info!(target: LOG, %node, "no longer relaying to a node");
        } else {
            return;
        }
        self.node.channels.route(node, tunnel);
    }

    /// Returns to the direct route to each relayed member once that has been stable for a while. Runs until the node stops.
    pub(crate) async fn restore_direct_links(self) {
        let mut successes: HashMap<NodeId, u32> = HashMap::new();
        // When each route was last restored, and after how many successes.
        let mut restored: HashMap<NodeId, (Instant, u32)> = HashMap::new();
        let rounds = async {
            loop {
                magpie_task::tick(RETRY_DIRECT_EVERY).await;
                let relayed = self.routes.chosen.lock().clone();
                successes.retain(|node, _| relayed.contains_key(node));
                restored.retain(|node, (at, _)| {
                    relayed.contains_key(node) || at.elapsed() < RELAPSE_WITHIN
                });
                for (node, relay) in relayed {
                    let trial = self.trial(node, None, &[Some(relay)]).await;
                    let count = successes.entry(node).or_default();
                    *count = if trial == Trial::Passed {
                        *count + 1
                    } else {
                        0
                    };
                    let needed = restored
                        .get(&node)
                        .map_or(DIRECT_SUCCESSES_MIN, |(_, before)| {
                            DIRECT_SUCCESSES_MAX.min(2 * before)
                        });
                    let is_member = self
                        .control
                        .state(|state| state.members().contains_key(&node));
                    if *count >= needed || !is_member {
                        restored.insert(node, (Instant::now(), needed));
                        successes.remove(&node);
                        self.set_route(node, None);
                    }
                }
            }
        };
        self.node.stop.run_until_cancelled(rounds).await;
    }

    /// The node through which this one reaches `node`, if any.
    pub(crate) fn of(&self, node: NodeId) -> Route {
        self.routes.chosen.lock().get(&node).copied()
    }
}
