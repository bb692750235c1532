//! The commands of the control group's Raft log, and their encoding.
//!
//! Route changes are frequent, so they are binary. All other commands are JSON, in which released names of variants and fields must not change.

mod version;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use magpie_access::{Change, Changed};
use magpie_codec::TopicFilter;
use serde::{Deserialize, Serialize};

pub use version::Requirement;

use super::member::{Member, Settings};
use super::raise::Raise;
use super::service::Service;
use super::shared_settings::SharedSettings;
use crate::wire::{Wire, finish, from_json, layout, read, read_u8};
use crate::{ClusterId, DecodeError, Incarnation, NodeId, PartitionId, Version};

/// A command of the control group's log. Each is idempotent. [`version`](Self::version) gives the data format that it needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlCommand {
    /// Creates the cluster. It is the first command.
    Form {
        /// The cluster's id, which the forming node chooses at random.
        cluster: ClusterId,
        /// The settings that all nodes share.
        settings: Settings,
        /// The founding members.
        members: Vec<Member>,
        /// The newest data format that all of them can read.
        #[serde(default, skip_serializing_if = "Version::is_first")]
        version: Version,
    },
    /// Adds a member.
    Join {
        /// The joining node.
        member: Member,
        /// The member that it replaces, which is down and has the same address.
        replaces: Option<NodeId>,
        /// The newest data format that the node can read. It is left out while the cluster writes format 1.
        #[serde(default, skip_serializing_if = "Version::is_first")]
        newest: Version,
    },
    /// Records that a member has started.
    Announce {
        /// The member, with its new incarnation and addresses.
        member: Member,
        /// The previous incarnation according to its data directory; the counter is 0 if there was none.
        previous: Incarnation,
    },
    /// Ends an incarnation of a member.
    #[serde(rename = "Down")]
    MarkDown {
        /// The member's id.
        node: NodeId,
        /// The incarnation to end. A newer one is not affected.
        incarnation: Incarnation,
    },
    /// Permanently removes a member that is down.
    Remove {
        /// The member's id.
        node: NodeId,
    },
    /// Records whether a member has reported that it is a standby.
    SetStandby {
        /// The member's id.
        node: NodeId,
        /// Its role.
        is_standby: bool,
    },
    /// Records the zone that a member has reported.
    SetZone {
        /// The member's id.
        node: NodeId,
        /// `None` if it no longer has a zone.
        zone: Option<String>,
    },
    /// Records the memory that a member offers for replicated state.
    SetBudget {
        /// The member's id.
        node: NodeId,
        /// `None` if it has no limit.
        offer: Option<super::MemoryOffer>,
    },
    /// Records the memory that partitions use, so that they can lend each other what is free.
    ReportMemory {
        /// The bytes of each partition.
        uses: Vec<(PartitionId, u64)>,
    },
    /// Sets the nodes that should hold a partition's replicas.
    #[serde(rename = "Place")]
    SetReplicas {
        /// The partition to place.
        partition: PartitionId,
        /// The nodes, with the preferred leader first.
        replicas: Vec<NodeId>,
    },
    /// Sets the number of replicas of each partition.
    SetReplicationFactor {
        /// The command is refused unless this is among the [allowed](Settings::REPLICATION_FACTORS) values.
        factor: u8,
    },
    /// Records that partitions have had a leader, so that no node initializes their Raft groups again.
    #[serde(rename = "Founded")]
    MarkFounded {
        /// The partitions that have had a leader.
        partitions: Vec<PartitionId>,
    },
    /// Makes the requests that need these partitions fail at once, because they have no majority.
    MarkUnavailable {
        /// The partitions. One that has never had a leader is ignored.
        partitions: Vec<PartitionId>,
    },
    /// Drains marks, or removes them if they are drained.
    LiftUnavailable {
        /// The partitions, each with the index of its mark. Any other mark is not affected.
        marks: Vec<(PartitionId, u64)>,
        /// The command is refused unless these include all members that are up.
        confirmed: Vec<(NodeId, Incarnation)>,
    },
    /// Updates the filters for which a node has connected subscribers.
    #[serde(skip)]
    Routes {
        /// The node that the subscribers are connected to.
        node: NodeId,
        /// The node's incarnation. The command is refused unless it is the current one. The routes of a node that is down or
        /// removed may be withdrawn with any incarnation.
        incarnation: Incarnation,
        /// The changes, in order.
        changes: Vec<RouteChange>,
    },
    /// Replaces the filters whose QoS 1 and 2 messages use the direct class.
    SetDirect {
        /// The whole new list of Topic Filters.
        filters: Vec<String>,
    },
    /// Replaces the cluster-wide settings. It is refused unless it has the next revision.
    SetSharedSettings(SharedSettings),
    /// Sets or removes a history rule.
    History(crate::HistoryChange),
    /// Adds, changes or removes a sink.
    Sinks(crate::SinkChange),
    /// Changes users, ACL rules, bans or API keys.
    Access(Change),
    /// Makes every CONNECT read its user's topic memberships from now on.
    UseTopicMemberships,
    /// Takes a member out of service, or returns it.
    SetService {
        /// The member.
        node: NodeId,
        /// The command is refused unless this incarnation is up.
        incarnation: Incarnation,
        /// The new state, with the revision that it replaces. Any other revision refuses it.
        service: Service,
    },
    /// Records the random id of a backup whose partitions are pinned.
    BeginBackup {
        /// An incremental backup continues only one whose id the cluster knows.
        id: String,
    },
    /// Records that a backup was stored.
    RecordBackup {
        /// The time at which the backup began, in Unix milliseconds.
        started_ms: u64,
        /// Whether it also replaces a later time, which a wrong clock has left.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_correction: bool,
    },
    /// Begins an upgrade of the data format: each member marks its data directory, which locks out older releases, and then confirms.
    PrepareRaise(Raise),
    /// Cancels a prepared upgrade.
    CancelRaise,
    /// Completes a prepared upgrade. This cannot be undone.
    #[serde(rename = "Raise")]
    CommitRaise {
        /// The upgrade, which must equal the prepared one.
        raise: Raise,
        /// The nodes that have confirmed it. The command is refused unless these are exactly the members.
        confirmed: Vec<NodeId>,
    },
}

/// The new number of a node's connected subscribers for one filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteChange {
    /// The Topic Filter, which may be shared.
    pub filter: TopicFilter,
    /// The number of members of a share group, or 1 for any number of other subscribers. 0 removes the route.
    /// The number of members may have the flag [`IN_ORDER`](magpie_router::IN_ORDER).
    pub members: u32,
}

/// The result of a control command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlAnswer {
    /// The command has taken effect, now or earlier.
    Done,
    /// The command had no effect. The reason is meant for the operator.
    Refused(String),
    /// A newer incarnation of the node has announced itself, so this one runs on a restored or copied data directory.
    Fenced {
        /// The newest incarnation of the node that the cluster knows.
        newest: Incarnation,
    },
    /// This incarnation was declared down. The node must restart with a new one.
    Down,
    /// This node id was removed from the cluster, and can never rejoin.
    Left,
    /// Some route changes did not fit into the table. The others have taken effect.
    RoutesRefused {
        /// The ordinals of the refused changes, from 0 and ascending; never empty.
        ordinals: Vec<u32>,
    },
    /// The result of a change to users, ACL rules, bans or API keys.
    Access(Changed),
    /// This release cannot decode the command. The replica stops, so no proposer receives this result.
    #[serde(skip)]
    Unreadable(DecodeError),
}

const JSON: u8 = 1;
const ROUTES: u8 = 2;

layout! { struct RouteChange { filter, members } }

impl ControlCommand {
    /// Encodes the command as a log entry.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        if let Self::Routes {
            node,
            incarnation,
            changes,
        } = self
        {
            out.put_u8(ROUTES);
            node.put(&mut out);
            incarnation.put(&mut out);
            changes.put(&mut out);
        } else {
            out.put_u8(JSON);
            serde_json::to_writer((&mut out).writer(), self)
                .expect("plain data always has a JSON form");
        }
        out.freeze()
    }

    /// Decodes a log entry.
    ///
    /// # Errors
    /// The bytes are invalid, or of a newer data format.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let buf = &mut bytes.clone();
        match read_u8(buf, "command kind")? {
            JSON => from_json(buf.chunk(), "control command"),
            ROUTES => {
                let (node, incarnation) = read(buf, "node")?;
                let changes = read(buf, "route changes")?;
                finish(buf, "control command")?;
                Ok(Self::Routes {
                    node,
                    incarnation,
                    changes,
                })
            }
            _ => Err(DecodeError::new("command kind", "unknown")),
        }
    }
}
