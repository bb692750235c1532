//! Members and settings of a cluster.

use serde::{Deserialize, Serialize};

use crate::{Incarnation, NodeId, NodeIncarnation};

/// A node that belongs to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Identity, from the data directory.
    pub id: NodeId,
    /// The latest incarnation that has announced itself.
    pub incarnation: Incarnation,
    /// The name that operators see.
    pub name: String,
    /// `HOST:PORT` that other nodes dial.
    pub cluster_addr: String,
    /// `HOST:PORT` of the HTTP API, as the node listens on it.
    pub http_addr: String,
    /// `HOST:PORT` of MQTT over TCP, as the node listens on it.
    pub mqtt_addr: String,
    /// The state of that incarnation.
    pub state: MemberState,
}

impl Member {
    /// The node and its latest incarnation.
    pub const fn node_incarnation(&self) -> NodeIncarnation {
        NodeIncarnation {
            node: self.id,
            incarnation: self.incarnation,
        }
    }
}

/// Whether the control group regards a member's latest incarnation as alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// It has not been marked down. The node may still be unreachable.
    Up,
    /// It was marked down. The node can return only as a new incarnation.
    Down,
}

/// The cluster-wide settings that are chosen when the cluster forms.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Number of partitions, 1 to [`PARTITIONS_MAX`](crate::PARTITIONS_MAX). Only a restore changes it.
    pub partitions: u16,
    /// The number of replicas of each partition, if there are enough members.
    pub replication_factor: u8,
    /// Topic filters whose QoS 1 and 2 messages use the direct class.
    pub direct_filters: Vec<String>,
}

impl Settings {
    /// The allowed values of [`replication_factor`](Self::replication_factor).
    pub const REPLICATION_FACTORS: std::ops::RangeInclusive<u8> = 1..=7;
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            partitions: 8,
            replication_factor: 3,
            direct_filters: Vec::new(),
        }
    }
}
