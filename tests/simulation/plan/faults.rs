//! The faults of a plan, and the steps that observe the cluster with clients of their own.

use serde::{Deserialize, Serialize};

use super::Stage;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Fault {
    Stop(usize),
    Kill(usize),
    /// Kills the first node that reaches this fail point.
    KillAt(String),
    /// During the node's sync of this number from now on, or at once.
    PowerLoss {
        node: usize,
        in_sync: u32,
    },
    /// A power loss of all nodes, right after an acknowledgement.
    Blackout,
    Freeze(usize),
    StallDisk(usize),
    FillDisk {
        node: usize,
        free_mib: u64,
    },
    /// Damages the payload files that one node has, or gets within the duration. It is always the same node, so an intact copy remains.
    DamagePayloads,
    /// Damages those of each node, with the duration in between. Only for stored plans, which leave `history.verify_every` that time to repair.
    DamagePayloadsInTurn,
    Isolate(usize),
    Cut(usize, usize),
    CutOneWay(usize, usize),
    /// Delays the node's traffic with the other nodes by random times.
    Delay(usize),
    Filter(Filter),
    /// Kills the node whenever it has run for this long.
    CrashLoop {
        node: usize,
        every_ms: u64,
    },
    Slow(Slowness),
    /// The machine's clock jumps, and is corrected at the end. In a plan, it is always the same machine.
    WrongClock {
        node: usize,
        ahead_ms: i64,
    },
    /// The same on all machines, with the milliseconds that they are ahead.
    WrongClocks(i64),
    /// All machines sleep for a minute. It needs a plan without wrong clocks.
    Sleep,
    /// All nodes are down for the duration and 20 minutes, so the rest of the run is a hold. It
    /// occurs only once in a plan.
    LongStop,
    /// The sink's receiver and the service of the publish check fail.
    FailReceiver,
    Drain(usize),
    /// The operator begins a rebalance, and abandons it.
    Rebalance,
    AddNode,
    /// The operator changes the replication factor, and waits only for the answer.
    SetFactor(usize),
    /// This and the following ones wait until the cluster is healthy, and other faults then wait for them.
    RemoveNode(usize),
    /// As `Slow`, and checks what is promised if there is no other fault. A slowness of one node
    /// must last for more than 15 s, and only once in a plan.
    ObservedSlow(Slowness),
    /// Applies faults of one node together, and requires that the other nodes serve their clients.
    /// It waits for other faults to end, but not for the cluster to recover from them.
    Outcast {
        node: usize,
        faults: Vec<Self>,
    },
    /// Checks how the cluster heals after each stage, and ends with the return of all dead members.
    /// It needs [`REBUILD_AFTER`](super::REBUILD_AFTER), and a plan without distances.
    Healing(Vec<Stage>),
    /// One user queues more than [`HOLD_BYTES`](super::HOLD_BYTES) in the only partition. No other may lose a message.
    Hoard,
    /// Kills a node for the duration, and counts snapshots, releases and empty tail chunks. It needs
    /// four nodes, `cluster.log_hold`, and a plan without other steps.
    Costs,
    /// Changes the permissions of members of its own, kills their node for the duration, and checks
    /// the consequences. It needs [access](super::Plan::has_access), and occurs only once in a plan.
    Revocations,
    /// Devices with certificates reclaim their client ids, and a stolen key is banned. It needs
    /// [access](super::Plan::has_access) and [certificates](super::Plan::has_certificates).
    Fleet,
    /// Revokes the tokens of users of its own, also while all clocks are wrong and while a node is
    /// absent. It needs three nodes and [access](super::Plan::has_access), and occurs only once in
    /// a plan.
    Logouts,
    /// One user fills the [`SMALL_LIMITS`](super::SMALL_LIMITS) and a history quota. It occurs only once in a plan.
    Greed,
    /// One user fills the memory for replicated state. It needs three nodes, the tiny size
    /// `memory budget`, and a plan without devices or other steps. With several partitions, one
    /// borrows from the others.
    Ceiling,
    /// Idle clients fill one node's memory, which then also holds memory that no estimate explains,
    /// and dies. It needs three nodes [with a limit](super::Plan::has_memory_limit), and a plan without
    /// devices or other steps.
    Crowd,
    /// A user joins a chat while the node of its session is set aside and frozen. It needs three nodes and
    /// [access](super::Plan::has_access), and occurs only once in a plan.
    MissedJoin(usize),
    /// A pool of workers and a sink fail on some jobs, while nodes are killed. It occurs only once in a plan.
    Pool {
        in_order: bool,
    },
    /// A whole rebalance, in a plan without devices.
    ObservedRebalance,
    /// A traced user discards a queue.
    CleanStart,
    /// Ends connections for each cause, kills a node for the duration, and checks the events and the
    /// alarm about conflicts. It needs `cluster.connection_events`, and occurs only once in a plan.
    ConnectionEvents,
    /// Sends commands with receipts to meters, kills their nodes for the duration, and checks the receipts and the notices
    /// that they have caught up. It needs no limit on a session's queue, and occurs only once in a plan.
    Receipts,
    /// Compares timelines with the pages of their topics, broadcasts a post, and closes a channel while a node is killed for the
    /// duration. It needs [chats](super::Plan::has_chats), and occurs only once in a plan.
    Channels,
    /// An operator reads from a partitioned node what the others have changed. It needs three nodes.
    StaleReads,
    /// A client answers or clears the retained messages of a client on another node.
    RetainedAnswers,
    /// Erases a stored, retained QoS 0 message, and two members of which only one has written.
    Erasures,
    /// Members of an ordered `$queue/` receive QoS 0 messages that are published on all nodes.
    OrderedQueue,
    /// Nodes discard a last message, refuse an oversized one, and refuse a `$queue/` filter. It needs
    /// [access](super::Plan::has_access), and occurs only once in a plan.
    Refusals,
    /// Members join and are erased, while nodes lose power at this fail point. It needs a short
    /// `cluster.erase_within`.
    MembershipFiles(String),
    /// Deletes the files in these directories of all running nodes. They are stopped at once, or
    /// else lose power later.
    DeleteFiles {
        directories: Vec<String>,
        stops: bool,
    },
    /// For one start, the node's log is an older copy, or else lacks its newest segments.
    ShortenLog {
        node: usize,
        is_older: bool,
    },
    /// Adds a node, which dies for good this many milliseconds after it has started.
    LoseNewNode(u64),
    /// The node gets an empty disk.
    ReplaceNode(usize),
    /// All nodes lack the files of this directory for the duration. Only for stored plans, because
    /// files that return after an erasure would fail the check of the disks.
    MoveFilesAway(String),
    /// The spare machine starts on a snapshot of this running node.
    CloneNode(usize),
    /// All nodes start without their volumes.
    Unmount,
    /// The node's disk goes back by the duration.
    RollBack(usize),
    /// The same while a second node is down. The two go on while the third is offline, which
    /// `restarts` or is only cut off.
    RollBackMajority {
        node: usize,
        restarts: bool,
    },
    /// Takes a backup, loses the cluster after the duration, and restores it.
    Restore {
        sources: Sources,
        doubles_partitions: bool,
        /// With a backup alone: history is filled in while the cluster serves, and while other faults strike.
        #[serde(default)]
        is_state_only: bool,
        /// The new replication factor. A plan that changes the factor needs it, because the backup may be older.
        #[serde(default)]
        factor: Option<usize>,
    },
}

impl Fault {
    /// The promise: how long this fault of one node may disturb the clients of the others.
    pub(crate) fn harmless_after_ms(&self) -> u64 {
        match self {
            // It takes three restarts to make a loop.
            Self::CrashLoop { every_ms, .. } => 3 * every_ms + 15_000,
            Self::Outcast { faults, .. } => {
                (faults.iter().map(Self::harmless_after_ms).max()).unwrap_or_default()
            }
            _ => 15_000,
        }
    }
}

/// A firewall rule or a bad tunnel. It applies to some connections between `node` and other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct Filter {
    pub(crate) node: usize,
    /// `None` for all other nodes.
    pub(crate) peer: Option<usize>,
    /// The side that has opened the connection.
    pub(crate) dialler: Side,
    /// The side whose writes are affected.
    pub(crate) sender: Side,
    pub(crate) effect: Effect,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Side {
    Node,
    Peer,
    Either,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Effect {
    /// Nothing arrives, and no connection can be opened.
    Drop,
    /// A write of more bytes does not arrive, and holds up all that follows it.
    DropAbove(usize),
    /// Each connection carries this many bytes a second.
    Rate(u32),
}

/// Links are those between nodes. Clients reach every node as usual.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Slowness {
    Disk(usize),
    HungDisk(usize),
    Links(usize),
    HungLinks(usize),
    FlappingLinks(usize),
    AllDisks,
    AllLinks,
    /// All links carry nothing.
    StalledLinks,
    /// All nodes are frozen.
    StalledProcesses,
}

impl Slowness {
    /// The sick node; `None` if all are affected alike.
    pub(crate) const fn node(self) -> Option<usize> {
        match self {
            Self::Disk(node)
            | Self::HungDisk(node)
            | Self::Links(node)
            | Self::HungLinks(node)
            | Self::FlappingLinks(node) => Some(node),
            Self::AllDisks | Self::AllLinks | Self::StalledLinks | Self::StalledProcesses => None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Sources {
    Backup,
    BackupAndSurvivor,
    /// Nothing is lost, so sessions are resumed.
    AllDirectories,
    /// The directory of the [standby](super::Plan::has_standby), which is cut off for the fault's duration before.
    Standby,
}

impl Sources {
    pub(crate) const fn has_backup(self) -> bool {
        matches!(self, Self::Backup | Self::BackupAndSurvivor)
    }
}
