//! Selects the target nodes of a direct-class message from the route table, and queues it on the links to them.
//!
//! This is the step between the broker's publish path and [`link`](super::link). It knows which nodes have subscribers, but not which
//! clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use magpie_codec::TopicName;
use magpie_state::control::ControlState;
use magpie_state::{NodeId, NodeIncarnation, Version};
use smallvec::SmallVec;

use crate::control::ControlPlane;
use crate::direct::link::{Links, Targets};
use crate::interface::group_ids::CONTROL;
use crate::partitions::leaders::Leaders;
use crate::{Direct, DirectOutcome, ShareTarget, TopicRoutes};

/// Routes messages of the direct class to other nodes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Forwarder {
    pub(crate) node: NodeId,
    pub(crate) control: ControlPlane,
    pub(crate) leaders: Leaders,
    pub(crate) links: Links,
    /// After this long without a confirmed control leader, the route table may be stale.
    pub(crate) quorum_lost_after: Duration,
    /// Counts redirects. They take turns of their own, because advancing a group's round robin would skip nodes.
    pub(crate) redirects: Arc<AtomicUsize>,
}

impl Forwarder {
    /// Sends messages, in order, to the other nodes that have a subscriber or the chosen member of a share group. Calls `done` when all of
    /// those nodes have received them, or the outcome is unknown.
    pub(crate) fn forward(
        &self,
        messages: Vec<Direct>,
        done: Option<Box<dyn FnOnce(DirectOutcome) + Send>>,
    ) {
        if done.is_some()
            && !self
                .leaders
                .confirmed_within(CONTROL, self.quorum_lost_after)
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
                    .filter(|node| *node != ours && state.is_up(*node))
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

    pub(crate) fn routes_of(&self, topic: &TopicName) -> TopicRoutes {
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
            TopicRoutes {
                is_forwarded: nodes.iter().any(|node| *node != self.node)
                    || !state.sinks().sinks.is_empty(),
                local_shares: shares.map(Vec::into_boxed_slice),
            }
        })
    }

    /// Chooses a node for each share group that matches `topic`, a reachable one if possible.
    pub(crate) fn choose_shares(&self, topic: &TopicName) -> SmallVec<[ShareTarget; 1]> {
        self.control.state(|state| {
            let mut chosen = SmallVec::new();
            state.routes().for_each_share(topic, |route| {
                let node = route.pick(|node| self.is_reachable(state, node));
                if let Some(node) = node.or_else(|| route.pick(|_| true)) {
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
    pub(crate) fn redirect_share(
        &self,
        share: &ShareTarget,
        topic: &TopicName,
    ) -> Option<ShareTarget> {
        if !self.control.allows(Version::FOURTH) {
            return None;
        }
        let mut chosen = None;
        self.control.state(|state| {
            let is_candidate = |node| {
                node != self.node
                    && !share.declined_by.contains(&node)
                    && self.is_reachable(state, node)
            };
            state.routes().for_each_share(topic, |route| {
                if *route.shared_filter() == share.filter {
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

    fn is_reachable(&self, state: &ControlState, node: NodeId) -> bool {
        node == self.node
            || state.members().get(&node).is_some_and(|member| {
                let incarnation = member.incarnation;
                self.control
                    .is_reachable(NodeIncarnation { node, incarnation })
            })
    }
}
