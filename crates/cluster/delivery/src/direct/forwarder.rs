//! Selects the target nodes of a direct-class message from the route table, and queues it on the links to them.
//!
//! This is the step between the broker's publish path and [`link`](super::link). It knows which nodes have subscribers, but not which
//! clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arc_swap::ArcSwap;
use magpie_codec::{QoS, TopicFilter, TopicName};
use magpie_control::{ControlGroup, ControlPlane, FilterChanges, Members};
use magpie_partitions::interface::group_ids::CONTROL;
use magpie_partitions::{Direct, DirectOutcome, Partitions, ShareTarget, TopicRoutes};
use magpie_router::{Affinity, FilterMap, ShareRoute};
use magpie_rpc::Peer;
use magpie_state::control::ControlState;
use magpie_state::{NodeId, NodeIncarnation, RuleSet};
use smallvec::SmallVec;
use tonic::{Request, Status};

use crate::direct::link::{Links, Targets};
use crate::proto;

/// Counts a batch of messages outside the replicated class for the sinks that skip them.
pub type CountSkipped = Arc<dyn Fn(&mut dyn Iterator<Item = (&TopicName, QoS)>) + Send + Sync>;

/// Routes messages of the direct class to other nodes. Cheap to clone.
#[derive(Clone)]
pub struct Forwarder {
    pub(crate) node: NodeId,
    pub(crate) partitions: Partitions,
    pub(crate) count_skipped: CountSkipped,
    control: ControlGroup,
    members: Members,
    links: Links,
    filters: Arc<ArcSwap<DirectFilters>>,
    /// Counts redirects. They take turns of their own, because advancing a group's round robin would skip nodes.
    redirects: Arc<AtomicUsize>,
}

impl Forwarder {
    /// Creates the handle; it starts no task.
    pub fn new(partitions: &Partitions, plane: &ControlPlane, count_skipped: CountSkipped) -> Self {
        Self {
            node: partitions.local.node,
            partitions: partitions.clone(),
            count_skipped,
            control: plane.control.clone(),
            members: plane.members.clone(),
            links: Links::new(
                partitions.channels.clone(),
                partitions.hybrid_clock.clone(),
                partitions.config.queue_bytes,
                partitions.config.publish_deadline,
                partitions.stop.clone(),
            ),
            filters: Arc::default(),
            redirects: Arc::default(),
        }
    }

    /// Sends messages of the direct class, in order, to the other nodes that have a subscriber or the chosen member of a share group. The
    /// caller serves local subscribers itself, and passes all messages of one socket read at once.
    ///
    /// At QoS 0, `done` is `None`, and a full link drops and counts messages. At QoS 1 and 2, `done` is called once: when all those nodes
    /// have received all messages, or the outcome is unknown.
    pub fn forward(
        &self,
        messages: Vec<Direct>,
        done: Option<Box<dyn FnOnce(DirectOutcome) + Send>>,
    ) {
        // The others are messages that a share group has redirected.
        let published = messages.iter().filter(|it| it.plain);
        (self.count_skipped)(&mut published.map(|it| (&it.message.topic, it.qos)));
        self.send(messages, done);
    }

    /// As [`forward`](Self::forward), for messages that sinks do not count as skipped.
    pub fn send(&self, messages: Vec<Direct>, done: Option<Box<dyn FnOnce(DirectOutcome) + Send>>) {
        if done.is_some()
            && !self
                .partitions
                .leaders
                .confirmed_within(CONTROL, self.partitions.config.quorum_lost_after)
        {
            // A node that is partitioned from the majority may have stale routes, so it must not acknowledge.
            if let Some(done) = done {
                done(DirectOutcome::Unknown);
            }
            return;
        }
        let routed = self.control.state(|state| {
            let others = state.members().len() > 1;
            let routed = messages.into_iter().filter(|_| others).map(|message| {
                let targets = self.targets(state, &message);
                (message, targets)
            });
            routed.filter(|(_, targets)| !targets.is_empty()).collect()
        });
        self.links.send(routed, done);
    }

    /// The other nodes that receive a message, each with whether its non-shared subscribers do.
    fn targets(&self, state: &ControlState, message: &Direct) -> Targets {
        let ours = self.node;
        let mut targets = Targets::new();
        if message.plain {
            let nodes = state.routes().nodes_for(&message.message.topic);
            targets.extend(
                nodes
                    .into_iter()
                    .filter(|node| *node != ours && state.is_serving(*node))
                    .map(|node| (node, true)),
            );
        }
        for share in message.shares.iter().filter(|share| share.node != ours) {
            if targets.iter().all(|(node, _)| *node != share.node) {
                targets.push((share.node, false));
            }
        }
        targets
    }

    /// Looks up the routes of a topic, for a cache. Read the generation of the [changes](Self::changes) first.
    pub fn routes_of(&self, topic: &TopicName) -> TopicRoutes {
        self.control.state(|state| {
            let mut shares = Some(Vec::new());
            state.routes().for_each_share(topic, |route| {
                if route.members().any(|(node, _)| node != self.node) {
                    shares = None;
                } else if let Some(shares) = &mut shares {
                    shares.push(route.shared_filter().clone());
                }
            });
            let nodes = state.routes().nodes_for(topic);
            let rules = state.qos0_rules();
            TopicRoutes {
                is_forwarded: nodes.iter().any(|node| *node != self.node)
                    || !state.sinks().sinks.is_empty(),
                stores_qos0: state.qos0_filters().any(|filter| filter.matches(topic)),
                qos0_rules: RuleSet::of(rules.filter(|it| it.filter.matches(topic))),
                local_shares: shares.map(Vec::into_boxed_slice),
            }
        })
    }

    /// Chooses a node for each share group that matches a message of the direct class, a reachable one if possible. Where the choice is this node, the caller delivers
    /// to a local member; it passes the other choices to [`forward`](Self::forward).
    pub fn choose_shares(&self, topic: &TopicName) -> SmallVec<[ShareTarget; 1]> {
        self.control.state(|state| {
            let mut chosen = SmallVec::new();
            state.routes().for_each_share(topic, |route| {
                let node = pick(route, topic, |node| self.is_reachable(state, node));
                if let Some(node) = node.or_else(|| pick(route, topic, |_| true)) {
                    chosen.push(ShareTarget {
                        filter: route.shared_filter().clone(),
                        node,
                        declined_by: Vec::new(),
                    });
                }
            });
            chosen
        })
    }

    /// Chooses another reachable node for a message that this node's members cannot take. Each node is tried once, so outdated routes cannot
    /// make a message circulate.
    ///
    /// The caller passes the result to [`forward`](Self::forward). Returns `None` if no node is left to try.
    pub fn redirect_share(&self, share: &ShareTarget, topic: &TopicName) -> Option<ShareTarget> {
        let mut chosen = None;
        self.control.state(|state| {
            let is_candidate = |node| {
                node != self.node
                    && !share.declined_by.contains(&node)
                    && self.is_reachable(state, node)
            };
            state.routes().for_each_share(topic, |route| {
                if *route.shared_filter() != share.filter {
                    return;
                }
                if route.is_in_order() {
                    chosen = pick(route, topic, is_candidate);
                } else {
                    let nodes = route.members().map(|(node, _)| node);
                    let nodes: Vec<_> = nodes.filter(|node| is_candidate(*node)).collect();
                    let turn = self.redirects.fetch_add(1, Ordering::Relaxed);
                    chosen = turn.checked_rem(nodes.len()).map(|at| nodes[at]);
                }
            });
        });
        Some(ShareTarget {
            node: chosen?,
            filter: share.filter.clone(),
            declined_by: [&share.declined_by[..], &[self.node]].concat(),
        })
    }

    /// Whether a share group keeps the direct messages of each topic on one member.
    pub fn is_in_order(&self, filter: &TopicFilter) -> bool {
        self.control
            .state(|state| state.routes().is_in_order(filter))
    }

    fn is_reachable(&self, state: &ControlState, node: NodeId) -> bool {
        node == self.node
            || state.members().get(&node).is_some_and(|member| {
                let incarnation = member.incarnation;
                state.is_serving(node)
                    && self
                        .members
                        .is_reachable(NodeIncarnation { node, incarnation })
            })
    }

    /// Tells which routes have changed, before any node learns that this one has applied the change.
    pub fn changes(&self) -> &Arc<FilterChanges> {
        self.control.changes()
    }

    /// Whether the operator has configured the direct class for QoS 1 and 2 messages to `topic`.
    pub fn is_direct(&self, topic: &TopicName) -> bool {
        let direct = self.filters.load();
        !direct.texts.is_empty() && direct.filters.any_match(topic)
    }

    /// Messages queued or unacknowledged on the links to other nodes.
    pub fn link_depths(&self) -> Vec<(NodeId, usize)> {
        self.links.depths()
    }

    /// The filters of the direct class. Their QoS 1 and 2 messages bypass the logs, and so history and sinks.
    pub fn filters(&self) -> Vec<TopicFilter> {
        let direct = self.filters.load();
        let texts = direct.texts.iter().map(String::as_str);
        texts.flat_map(TopicFilter::try_from).collect()
    }

    /// Serves a node that waits for the retained messages on the link to it.
    pub(crate) async fn serve_flush(
        &self,
        request: Request<proto::FlushRetainedRequest>,
    ) -> Result<proto::FlushRetainedReply, Status> {
        // A node makes one such call at a time, and cancels it on timeout.
        self.links.flush_retained(Peer::of(&request)?.node).await;
        Ok(proto::FlushRetainedReply {})
    }

    /// Follows the control state: updates the direct filters, and drops the links to nodes that are down or removed. Never returns.
    pub async fn follow_control(&self) {
        let mut applied = self.control.applied();
        loop {
            applied.mark_unchanged();
            let mut gone = Vec::from_iter(self.links.depths().into_iter().map(|(node, _)| node));
            let filters = self.control.state(|state| {
                gone.retain(|node| !state.is_up(*node));
                state.settings().direct_filters.clone()
            });
            if filters != self.filters.load().texts {
                self.filters.store(Arc::new(DirectFilters::new(filters)));
            }
            gone.into_iter().for_each(|node| self.links.forget(node));
            if applied.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}

/// The available node that gets a share group's next message: in turn, or the same for each topic.
fn pick(
    route: ShareRoute<'_, NodeId>,
    topic: &TopicName,
    is_available: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    if !route.is_in_order() {
        return route.pick(is_available);
    }
    let affinity = Affinity::of(topic);
    let available = route.members().filter(|(node, _)| is_available(*node));
    let best = available.max_by_key(|(node, members)| affinity.rank_of_node(node.0, *members));
    best.map(|(node, _)| node)
}

/// The filters whose QoS 1 and 2 messages use the direct class.
#[derive(Default)]
struct DirectFilters {
    /// The source strings of `filters`.
    texts: Vec<String>,
    filters: FilterMap<()>,
}

impl DirectFilters {
    fn new(texts: Vec<String>) -> Self {
        let mut filters = FilterMap::new();
        for filter in texts
            .iter()
            .filter_map(|text| TopicFilter::try_from(text.as_str()).ok())
        {
            // The list is short, and was validated when it was set.
            let _ = filters.insert(&filter, ());
        }
        Self { texts, filters }
    }
}
