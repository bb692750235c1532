//! The commands of the control group and their bytes.
//!
//! Rare commands are JSON, so that a log can be read by eye; changes of routes, of which there are millions, are binary.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use magpie_access::{Change, Changed};
use magpie_codec::TopicFilter;
use serde::{Deserialize, Serialize};

use super::member::{Member, Settings};
use super::raise::Raise;

use crate::wire::{
    finish, from_json, put_node, put_text, read_filter, read_node, read_u8, read_u32,
};
use crate::{ClusterId, DecodeError, Incarnation, NodeId, NodeIncarnation, PartitionId, Version};

/// A command of the control group's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ControlCommand {
    /// The first command of a cluster.
    Form {
        /// Its name, drawn by the node that forms it.
        cluster: ClusterId,
        /// What stays fixed, mostly.
        settings: Settings,
        /// The founding members.
        members: Vec<Member>,
        /// What all of them can read.
        version: Version,
    },
    /// A node wants to be a member.
    Join {
        /// The joining node, as it is to be recorded.
        member: Member,
        /// The member that is down, has the same address, and whose place it takes.
        replaces: Option<NodeId>,
        /// The newest version that it can read. Told only to a cluster that is past the first.
        newest: Version,
    },
    /// A member has started.
    Announce {
        /// The member in its new life.
        member: Member,
        /// The life before, as its data directory says; counter 0 if there was none.
        previous: Incarnation,
    },
    /// A member's life is over.
    MarkDown {
        /// The member that is meant.
        node: NodeId,
        /// Which life; a newer one is not touched.
        incarnation: Incarnation,
    },
    /// A member that is down leaves for good.
    Remove {
        /// The member that is meant.
        node: NodeId,
    },
    /// A member has reported another zone. From version 4 on.
    SetZone {
        /// The member that is meant.
        node: NodeId,
        /// `None` if it no longer has a zone.
        zone: Option<String>,
    },
    /// Where a partition's replicas are to be.
    SetReplicas {
        /// Partition that this is about.
        partition: PartitionId,
        /// The preferred leader first.
        replicas: Vec<NodeId>,
    },
    /// Partitions that have had a leader: nobody may found them any more.
    MarkFounded {
        /// Partitions that had one.
        partitions: Vec<PartitionId>,
    },
    /// The first or the last online subscriber of some filters on a node.
    Routes {
        /// The node that the subscribers are connected to.
        node: NodeId,
        /// Its life; of another life than the present one nothing is taken.
        incarnation: Incarnation,
        /// The changes, in order.
        changes: Vec<RouteChange>,
    },
    /// Replace the list of direct filters.
    SetDirect {
        /// The whole new list of Topic Filters.
        filters: Vec<String>,
    },
    /// Set or remove a history rule. From version 4 on.
    History(crate::HistoryChange),
    /// Change the sinks. Since version 4.
    Sinks(crate::SinkChange),
    /// Change users, rules or bans.
    Access(Change),
    /// Make every CONNECT read its user's topic memberships from now on. Since version 4.
    UseTopicMemberships,
    /// A backup was stored. Since version 4.
    RecordBackup {
        /// When it began, in milliseconds since the Unix epoch.
        started_ms: u64,
    },
    /// The first step to a newer version: every member makes its data directory refuse older binaries, and confirms. Repeated until all have.
    PrepareRaise(Raise),
    /// Cancel a raise of the version that has not taken effect.
    CancelRaise,
    /// The second step, which cannot be taken back.
    CommitRaise {
        /// As it was prepared.
        raise: Raise,
        /// Who has confirmed it: all members, or the raise does not count.
        confirmed: Vec<NodeId>,
    },
}

/// How many online subscribers a node now has for a filter: 1 stands for any number of plain ones, share groups count their members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteChange {
    /// Filter, `$share/...` included.
    pub filter: TopicFilter,
    /// 0: none left.
    pub members: u32,
}

/// Answer to a control command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlAnswer {
    /// Done, or done before.
    Done,
    /// Nothing changed, for a reason that the operator may read.
    Refused(String),
    /// The node's data directory was restored or copied: a newer life has announced itself.
    Fenced {
        /// The newest life of the node that the cluster knows.
        newest: Incarnation,
    },
    /// This life of the node was declared down; it has to take a new one.
    Down,
    /// This identity left the cluster, and can never come back.
    Left,
    /// Of the route changes those with these ordinals (0-based, ascending) do not fit into the table; the others are done.
    RoutesRefused {
        /// Never empty.
        ordinals: Vec<u32>,
    },
    /// What came of a change of users, rules or bans.
    Access(Changed),
    /// This version cannot read the command. Nobody is answered so: the replica stops.
    #[serde(skip)]
    Unreadable(DecodeError),
}

/// The commands that are JSON in the log.
#[derive(Serialize, Deserialize)]
enum JsonCommand {
    Form {
        cluster: ClusterId,
        settings: Settings,
        members: Vec<Member>,
        #[serde(default, skip_serializing_if = "Version::is_first")]
        version: Version,
    },
    Join {
        member: Member,
        replaces: Option<NodeId>,
        #[serde(default, skip_serializing_if = "Version::is_first")]
        newest: Version,
    },
    Announce {
        member: Member,
        previous: Incarnation,
    },
    #[serde(rename = "Down")]
    MarkDown {
        node: NodeId,
        incarnation: Incarnation,
    },
    Remove {
        node: NodeId,
    },
    SetZone {
        node: NodeId,
        zone: Option<String>,
    },
    #[serde(rename = "Place")]
    SetReplicas {
        partition: PartitionId,
        replicas: Vec<NodeId>,
    },
    #[serde(rename = "Founded")]
    MarkFounded {
        partitions: Vec<PartitionId>,
    },
    SetDirect {
        filters: Vec<String>,
    },
    Access(Change),
    UseTopicMemberships,
    RecordBackup {
        started_ms: u64,
    },
    Sinks(crate::SinkChange),
    History(crate::HistoryChange),
    PrepareRaise(Raise),
    CancelRaise,
    #[serde(rename = "Raise")]
    CommitRaise {
        raise: Raise,
        confirmed: Vec<NodeId>,
    },
}

const JSON: u8 = 1;
const ROUTES: u8 = 2;

impl ControlCommand {
    /// The command's bytes, as they stand in the log.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        let json = match self.clone() {
            Self::Routes {
                node,
                incarnation,
                changes,
            } => {
                out.put_u8(ROUTES);
                put_node(&mut out, NodeIncarnation { node, incarnation });
                out.put_u32_le(u32::try_from(changes.len()).expect("bounded by the batch"));
                for RouteChange { filter, members } in &changes {
                    put_text(&mut out, filter.as_str());
                    out.put_u32_le(*members);
                }
                return out.freeze();
            }
            Self::Form {
                cluster,
                settings,
                members,
                version,
            } => JsonCommand::Form {
                cluster,
                settings,
                members,
                version,
            },
            Self::Join {
                member,
                replaces,
                newest,
            } => JsonCommand::Join {
                member,
                replaces,
                newest,
            },
            Self::Announce { member, previous } => JsonCommand::Announce { member, previous },
            Self::MarkDown { node, incarnation } => JsonCommand::MarkDown { node, incarnation },
            Self::Remove { node } => JsonCommand::Remove { node },
            Self::SetZone { node, zone } => JsonCommand::SetZone { node, zone },
            Self::SetReplicas {
                partition,
                replicas,
            } => JsonCommand::SetReplicas {
                partition,
                replicas,
            },
            Self::MarkFounded { partitions } => JsonCommand::MarkFounded { partitions },
            Self::SetDirect { filters } => JsonCommand::SetDirect { filters },
            Self::History(change) => JsonCommand::History(change),
            Self::Sinks(change) => JsonCommand::Sinks(change),
            Self::Access(change) => JsonCommand::Access(change),
            Self::RecordBackup { started_ms } => JsonCommand::RecordBackup { started_ms },
            Self::PrepareRaise(raise) => JsonCommand::PrepareRaise(raise),
            Self::UseTopicMemberships => JsonCommand::UseTopicMemberships,
            Self::CancelRaise => JsonCommand::CancelRaise,
            Self::CommitRaise { raise, confirmed } => JsonCommand::CommitRaise { raise, confirmed },
        };
        out.put_u8(JSON);
        serde_json::to_writer((&mut out).writer(), &json)
            .expect("plain data always has a JSON form");
        out.freeze()
    }

    /// The reverse of [`encode`](Self::encode).
    ///
    /// # Errors
    /// Bytes that no version up to this one writes.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let buf = &mut bytes.clone();
        match read_u8(buf, "command kind")? {
            JSON => {
                let json: JsonCommand = from_json(buf.chunk(), "control command")?;
                Ok(Self::from(json))
            }
            ROUTES => {
                let NodeIncarnation { node, incarnation } = read_node(buf, "node")?;
                let mut changes = Vec::new();
                for _ in 0..read_u32(buf, "route changes")? {
                    let filter = read_filter(buf, "route")?;
                    changes.push(RouteChange {
                        filter,
                        members: read_u32(buf, "route members")?,
                    });
                }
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

impl From<JsonCommand> for ControlCommand {
    fn from(json: JsonCommand) -> Self {
        match json {
            JsonCommand::Form {
                cluster,
                settings,
                members,
                version,
            } => Self::Form {
                cluster,
                settings,
                members,
                version,
            },
            JsonCommand::Join {
                member,
                replaces,
                newest,
            } => Self::Join {
                member,
                replaces,
                newest,
            },
            JsonCommand::Announce { member, previous } => Self::Announce { member, previous },
            JsonCommand::MarkDown { node, incarnation } => Self::MarkDown { node, incarnation },
            JsonCommand::Remove { node } => Self::Remove { node },
            JsonCommand::SetZone { node, zone } => Self::SetZone { node, zone },
            JsonCommand::SetReplicas {
                partition,
                replicas,
            } => Self::SetReplicas {
                partition,
                replicas,
            },
            JsonCommand::MarkFounded { partitions } => Self::MarkFounded { partitions },
            JsonCommand::SetDirect { filters } => Self::SetDirect { filters },
            JsonCommand::History(change) => Self::History(change),
            JsonCommand::Sinks(change) => Self::Sinks(change),
            JsonCommand::Access(change) => Self::Access(change),
            JsonCommand::RecordBackup { started_ms } => Self::RecordBackup { started_ms },
            JsonCommand::PrepareRaise(raise) => Self::PrepareRaise(raise),
            JsonCommand::UseTopicMemberships => Self::UseTopicMemberships,
            JsonCommand::CancelRaise => Self::CancelRaise,
            JsonCommand::CommitRaise { raise, confirmed } => Self::CommitRaise { raise, confirmed },
        }
    }
}
