//! Load statistics, which nodes exchange in ping replies for operators to see. Placement and routing do not use them.
//!
//! The HTTP API serializes [`Load`], whose doc comments are part of the OpenAPI document.

use std::sync::Arc;
use std::time::{Duration, Instant};

use magpie_state::NodeId;
use magpie_state::control::MemberState;
use magpie_state::partition::PartitionState;
use magpie_task::OpaqueArc;
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Members;
use crate::group::ControlGroup;
use crate::proto;
use crate::this_node::ThisNode;

/// Older load reports are ignored.
const OLD_AFTER: Duration = Duration::from_secs(10);

/// The load of a node. Messages are counted since it started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Load {
    /// Seconds since it started.
    pub uptime_s: u64,
    /// Connected clients.
    pub clients: u64,
    /// The subscriptions of those clients.
    pub subscriptions: u64,
    /// PUBLISH packets from clients.
    pub messages_received: u64,
    /// PUBLISH packets to clients.
    pub messages_sent: u64,
    /// Dropped deliveries.
    pub messages_dropped: u64,
    /// Offline sessions in the partitions that it leads.
    pub sessions_waiting: u64,
    /// Retained messages in the partitions that it leads.
    pub retained: u64,
    /// Payload bytes of the received messages.
    #[serde(skip)]
    pub bytes_received: u64,
    /// Payload bytes of the sent messages.
    #[serde(skip)]
    pub bytes_sent: u64,
}

/// The load that a member last reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeLoad {
    /// The member that reported this load.
    pub node: NodeId,
    /// The member's name.
    pub name: String,
    /// Whether it is the local node.
    pub is_this: bool,
    /// The member's load.
    pub load: Load,
}

/// This node's load, as the broker last reported it.
pub(crate) struct OwnLoad {
    load: Mutex<Load>,
    started: Instant,
}

impl Default for OwnLoad {
    fn default() -> Self {
        Self {
            load: Mutex::default(),
            started: Instant::now(),
        }
    }
}

/// The load of this node and of the other members. Cheap to clone.
#[derive(Clone)]
pub struct Loads {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) control: ControlGroup,
    pub(crate) members: Members,
    pub(crate) load: Arc<OwnLoad>,
}

impl Loads {
    pub(crate) fn new(members: &Members) -> Self {
        Self {
            node: members.node.clone(),
            control: members.control.clone(),
            members: members.clone(),
            load: Arc::default(),
        }
    }

    /// Stores the broker's load report. It counts the retained messages here and not for each ping,
    /// because that visits all expired ones while a jump of the clocks is held.
    pub fn report(&self, mut load: Load) {
        let now_ms = self.node.groups.clock().later_ms();
        load.retained = self.sum_of_led(|state| {
            let retained = state.retained();
            retained.count() - retained.count_expired(now_ms)
        });
        *self.load.load.lock() = load;
    }

    /// This node's load, including the partitions that it leads.
    pub(crate) fn own_load(&self) -> Load {
        let own = &self.load;
        let mut load = *own.load.lock();
        load.uptime_s = own.started.elapsed().as_secs();
        load.sessions_waiting += self.sum_of_led(|state| {
            let sessions = state.sessions();
            sessions.count().saturating_sub(sessions.attached_count())
        });
        load
    }

    fn sum_of_led(&self, count: impl Fn(&PartitionState) -> usize) -> u64 {
        let groups = self.node.groups.partitions().into_iter();
        let led = groups.filter(|(_, group)| group.is_leader());
        led.map(|(_, group)| group.with_state(&count) as u64).sum()
    }

    /// The loads of the members that are up and responded recently, this node first.
    pub fn all(&self) -> Vec<NodeLoad> {
        let members = self.control.state(|state| {
            let up = state.members().values();
            let up = up.filter(|member| member.state == MemberState::Up);
            up.map(|member| (member.node_incarnation(), member.name.clone()))
                .collect::<Vec<_>>()
        });
        let mut loads: Vec<NodeLoad> = members
            .into_iter()
            .filter_map(|(id, name)| {
                let is_this = id.node == self.node.id();
                let load = if is_this {
                    Some(self.own_load())
                } else {
                    self.members.peers.load_of(id, OLD_AFTER)
                };
                load.map(|load| NodeLoad {
                    node: id.node,
                    name,
                    is_this,
                    load,
                })
            })
            .collect();
        loads.sort_by_key(|load| (!load.is_this, load.node));
        loads
    }
}

impl From<Load> for proto::Load {
    fn from(load: Load) -> Self {
        Self {
            uptime_s: load.uptime_s,
            clients: load.clients,
            subscriptions: load.subscriptions,
            messages_received: load.messages_received,
            bytes_received: load.bytes_received,
            messages_sent: load.messages_sent,
            bytes_sent: load.bytes_sent,
            messages_dropped: load.messages_dropped,
            sessions_waiting: load.sessions_waiting,
            retained: load.retained,
        }
    }
}

impl From<proto::Load> for Load {
    fn from(load: proto::Load) -> Self {
        Self {
            uptime_s: load.uptime_s,
            clients: load.clients,
            subscriptions: load.subscriptions,
            messages_received: load.messages_received,
            bytes_received: load.bytes_received,
            messages_sent: load.messages_sent,
            bytes_sent: load.bytes_sent,
            messages_dropped: load.messages_dropped,
            sessions_waiting: load.sessions_waiting,
            retained: load.retained,
        }
    }
}
